use bellwether_guest_logic::bench::{
    DiskJob, FRAME_BYTES_MAX, FRAME_BYTES_MIN, HOST_MAC, Job, NET_HEADER_BYTES, headers,
};

#[test]
fn jobs_are_parsed() {
    let disk = DiskJob { writes: true, is_random: true, bytes: 4096, depth: 32, ms: 200 };
    assert_eq!(Job::parse("random-write 4096 32 200"), Some(Job::Disk(disk)));
    let sequential = DiskJob { writes: false, is_random: false, ..disk };
    assert_eq!(Job::parse(" read 4096 32 200 "), Some(Job::Disk(sequential)));
    assert_eq!(Job::parse("send 60 5"), Some(Job::Send { frame_bytes: 60, ms: 5 }));
}

#[test]
fn jobs_that_exceed_the_buffers_are_refused() {
    for line in [
        "read 512 1 1",
        "read 0 1 1",
        "read 4096 65 1",
        "write 1048576 9 1",
        "write 2097152 1 1",
        "send 59 1",
        "send 65536 1",
        "flush",
        "flush 1 1",
        "",
    ] {
        assert_eq!(Job::parse(line), None, "{line}");
    }
}

#[test]
fn frames_have_a_valid_ip_header_and_only_long_ones_are_segmented() {
    for (frame_bytes, gso_type) in [(FRAME_BYTES_MIN, 0), (1502, 0), (FRAME_BYTES_MAX, 1)] {
        let all = headers([2, 0, 0, 0, 0, 0xff], HOST_MAC, frame_bytes);
        assert_eq!(all[1], gso_type);
        let ip = &all[NET_HEADER_BYTES + 14..][..20];
        let words: Vec<u64> =
            ip.chunks(2).map(|it| u16::from_be_bytes([it[0], it[1]]).into()).collect();
        assert_eq!(words[1], frame_bytes - 14);
        assert_eq!(words.iter().sum::<u64>() % 0xffff, 0);
    }
}
