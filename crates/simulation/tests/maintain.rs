//! A rolling maintenance survives the loss of the leader at any moment.

use bellwether_simulation::script::Script;

#[test]
fn a_maintenance_survives_a_leader_crash_at_every_step() {
    // The first host's turn takes less than these 14 s.
    for at_ms in (10_600..24_000).step_by(1_000) {
        let text = format!(
            "storage nfs ownership
             vm web on n1
             vm db on n2
             vm mail on n3
             at 10s bell cluster maintain --run upgrade --reboot
             at {at_ms}ms kill leader for 2s
             until 70s
             expect log maintenance is done
             expect web keeps its memory
             expect db keeps its memory
             expect mail keeps its memory
             expect web runs on n1
             expect db runs on n2
             expect mail runs on n3"
        );
        let played = Script::parse(&text).unwrap().play();
        assert!(
            played.held(),
            "leader killed at {at_ms} ms: {:?} {:?}",
            played.broken,
            played.unmet
        );
    }
}
