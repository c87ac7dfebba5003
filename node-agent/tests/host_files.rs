//! Tests the HostFiles service over gRPC. The file operations themselves are tested in depth in `bellwether-volume`.

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent::files::FilesService;
use bellwether_claim::DiskLock;
use bellwether_proto::v1;
use bellwether_proto::v1::host_files_client::HostFilesClient;
use bellwether_proto::v1::host_files_server::HostFilesServer;
use bellwether_types::ClusterId;
use futures::{StreamExt, TryStreamExt, future, stream};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Server};
use tonic::{Code, Status};

const MIB: u64 = 1 << 20;

struct Host {
    dir: tempfile::TempDir,
    client: HostFilesClient<Channel>,
}

impl Host {
    /// A service with the default storage in the directory `default`.
    async fn new() -> Self {
        let cluster = ClusterId::from_uuid(uuid::Uuid::from_u128(1));
        let dir = tempfile::tempdir().unwrap();
        for name in ["default/claims", "default/state", "empty"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        fs::write(dir.path().join("default/cluster.id"), format!("{cluster}\n")).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let service = HostFilesServer::new(FilesService::for_cluster(cluster));
        let incoming = TcpListenerStream::new(listener);
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
        let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
        Self { dir, client: HostFilesClient::new(channel) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn storage(&self, name: &str) -> v1::StorageRef {
        v1::StorageRef { path: self.text(name), marker: String::new() }
    }

    fn file(&self, name: &str) -> v1::FileRef {
        let path = self.text(&format!("default/{name}"));
        v1::FileRef { storage: Some(self.storage("default")), path }
    }

    fn header(&self, name: &str, bytes: u64) -> v1::WriteFileFrame {
        v1::WriteFileFrame { file: Some(self.file(name)), bytes, ..Default::default() }
    }

    async fn create(&self, file: v1::FileRef, source: &str) -> Result<u64, Status> {
        let request =
            v1::CreateFileRequest { file: Some(file), source: source.into(), ..Default::default() };
        let replies = self.client.clone().create_file(request).await?.into_inner();
        let last = replies.try_collect::<Vec<_>>().await?.pop().unwrap();
        assert!(last.done);
        Ok(last.total_bytes)
    }
}

fn frame(offset: u64, data: &[u8]) -> v1::WriteFileFrame {
    let data =
        v1::DataFrame { offset, data: data.into(), last: data.is_empty(), ..Default::default() };
    v1::WriteFileFrame { data: Some(data), ..Default::default() }
}

#[track_caller]
fn assert_fails<T: Debug>(result: Result<T, Status>, code: Code, words: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == code && status.message().contains(words), "{status}");
}

async fn until_exists(path: &Path, expected: bool) {
    let polled = async {
        while path.exists() != expected {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), polled).await.unwrap();
}

#[tokio::test]
async fn a_disk_is_uploaded_copied_grown_replaced_downloaded_and_removed() {
    let host = Host::new().await;
    let mut client = host.client.clone();
    let frames = [host.header("images/a", 2 * MIB), frame(MIB, &[7; 4096]), frame(0, &[])];
    client.write_file(stream::iter(frames)).await.unwrap();
    let image = host.text("default/images/a");
    assert_eq!(host.create(host.file("disks/new"), &image).await.unwrap(), 2 * MIB);
    assert_eq!(host.create(host.file("disks/b"), "").await.unwrap(), 0);
    let grow = v1::GrowFileRequest {
        file: Some(host.file("disks/new")),
        bytes: 4 * MIB,
        ..Default::default()
    };
    client.grow_file(grow).await.unwrap();
    let (from, to) = (host.text("default/disks/new"), host.text("default/disks/b"));
    client.replace_file(v1::ReplaceFileRequest { from, to }).await.unwrap();

    let frames = client.read_file(host.file("disks/b")).await.unwrap().into_inner();
    let frames = frames.try_collect::<Vec<_>>().await.unwrap();
    let (total_bytes, version) = (4 * MIB, frames[0].version.clone());
    let expected = [
        v1::DataFrame {
            offset: MIB,
            data: vec![7; 4096],
            total_bytes,
            last: false,
            version: version.clone(),
            ..Default::default()
        },
        v1::DataFrame {
            offset: total_bytes,
            data: vec![],
            total_bytes,
            last: true,
            version,
            ..Default::default()
        },
    ];
    assert_eq!(frames, expected);
    client.remove_file(host.file("disks/b")).await.unwrap();
    let mut frames = client.read_file(host.file("disks/b")).await.unwrap().into_inner();
    assert_fails(frames.message().await, Code::NotFound, "disks/b");
}

#[tokio::test]
async fn only_a_mounted_storage_of_this_cluster_is_used() {
    let host = Host::new().await;
    let mut client = host.client.clone();
    let marked = client.mark_storage(host.storage("empty")).await.unwrap().into_inner();
    let space = client.check_storage(marked.clone()).await.unwrap().into_inner();
    assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
    let file = v1::FileRef { storage: Some(marked), path: host.text("empty/seeds/a") };
    let files = [("user-data".into(), b"#cloud-config\n".into())].into();
    let seed = v1::CreateSeedRequest { file: Some(file.clone()), files, copy_from: String::new() };
    assert_eq!(client.create_seed(seed).await.unwrap().into_inner().total_bytes, MIB);

    let outside = v1::FileRef { path: host.text("default/a"), ..file.clone() };
    assert_fails(host.create(outside, "").await, Code::InvalidArgument, "not below the storage");
    fs::remove_file(host.path("empty/.bellwether-storage")).unwrap();
    assert_fails(client.remove_file(file).await, Code::FailedPrecondition, "is not mounted");
    assert!(host.path("empty/seeds/a").exists());

    let other = ClusterId::from_uuid(uuid::Uuid::from_u128(2));
    fs::write(host.path("default/cluster.id"), format!("{other}\n")).unwrap();
    let marked = client.mark_storage(host.storage("default")).await;
    assert_fails(marked, Code::FailedPrecondition, "another cluster");
    assert_fails(
        host.create(host.file("a"), "").await,
        Code::FailedPrecondition,
        "does not belong",
    );
}

#[tokio::test]
async fn the_copy_of_the_default_storage_passes_the_check() {
    let host = Host::new().await;
    let mut client = host.client.clone();
    assert_fails(client.check_storage(host.storage("empty")).await, Code::FailedPrecondition, "");
    let request = v1::CopyStorageRequest {
        from: host.text("default"),
        to: host.text("empty"),
        ..Default::default()
    };
    // A failure of attempt 0 leaves nothing, not even the reservation.
    let once = v1::CopyStorageRequest { key: "move".into(), ..request.clone() };
    client.begin_storage_copy(once.clone()).await.unwrap();
    std::os::unix::fs::symlink("loop", host.path("default/loop")).unwrap();
    let replies = client.copy_storage(once).await.unwrap().into_inner();
    assert!(replies.try_collect::<Vec<_>>().await.unwrap_err().message().contains("forms a loop"));
    assert_eq!(fs::read_dir(host.path("empty")).unwrap().count(), 0);
    fs::remove_file(host.path("default/loop")).unwrap();

    let replies = client.copy_storage(request).await.unwrap().into_inner();
    assert!(replies.try_collect::<Vec<_>>().await.unwrap().pop().unwrap().done);
    client.check_storage(host.storage("empty")).await.unwrap();
}

#[tokio::test]
async fn a_faulty_or_cancelled_upload_leaves_nothing() {
    let host = Host::new().await;
    let mut client = host.client.clone();
    let (header, data, last) = (host.header("a", MIB), frame(0, b"data"), frame(0, &[]));
    let (disk, part) = (host.path("default/a"), host.path("default/a.part"));
    for (frames, words) in [
        (vec![&data], "must begin with its file"),
        (vec![&header, &data], "interrupted"),
        (vec![&header, &header], "each must have data"),
        (vec![&header, &last, &data], "after its last frame"),
    ] {
        let frames = stream::iter(frames.into_iter().cloned().collect::<Vec<_>>());
        assert_fails(client.write_file(frames).await, Code::InvalidArgument, words);
        assert!(!disk.exists() && !part.exists(), "{words}");
    }
    let disordered = stream::iter([header.clone(), data.clone(), data.clone()]);
    let written = client.write_file(disordered.chain(stream::pending())).await;
    assert_fails(written, Code::InvalidArgument, "out of order");

    let (frames, abort) = stream::abortable(stream::iter([header, data]).chain(stream::pending()));
    tokio::select! {
        written = client.write_file(frames) => panic!("{written:?}"),
        () = until_exists(&part, true) => abort.abort(),
    }
    until_exists(&part, false).await;
    assert!(!disk.exists());
}

#[tokio::test]
async fn resumable_upload_continues_and_is_unchanged_once_complete() {
    let host = Host::new().await;
    let header = |offset| v1::WriteFileFrame { resumable: true, offset, ..host.header("a", 8) };
    let write = async |frames: Vec<_>| host.client.clone().write_file(stream::iter(frames)).await;
    let stored = async || {
        host.client.clone().get_resume_offset(host.file("a")).await.unwrap().into_inner().bytes
    };
    assert_eq!(stored().await, 0);
    let written = write(vec![header(0), frame(0, b"abcd")]).await;
    assert_fails(written, Code::InvalidArgument, "interrupted");
    assert_fails(write(vec![header(5)]).await, Code::FailedPrecondition, "only 4 bytes");
    let plain = v1::WriteFileFrame { resumable: false, ..header(4) };
    assert_fails(write(vec![plain]).await, Code::InvalidArgument, "only a resumable upload");
    assert_eq!(stored().await, 4);
    write(vec![header(4), frame(4, b"efgh"), frame(0, &[])]).await.unwrap();
    assert_eq!(stored().await, 8);

    write(vec![header(0), frame(0, b"other"), frame(0, &[])]).await.unwrap();
    let file = Some(host.file("a"));
    let request = v1::CreateFileRequest { file, resumable: true, ..Default::default() };
    let replies = host.client.clone().create_file(request).await.unwrap().into_inner();
    assert_eq!(replies.try_collect::<Vec<_>>().await.unwrap().pop().unwrap().total_bytes, 8);
    assert_eq!(fs::read(host.path("default/a")).unwrap(), b"abcdefgh");
}

async fn first_frame(host: &Host, offset: u64, version: &str) -> v1::DataFrame {
    let request =
        v1::ReadFileRequest { file: Some(host.file("a")), offset, version: version.into() };
    let frames = host.client.clone().read_file_from(request).await.unwrap().into_inner();
    frames.try_collect::<Vec<_>>().await.unwrap().remove(0)
}

#[tokio::test]
async fn a_download_continues_only_while_the_file_is_unchanged() {
    let host = Host::new().await;
    let (disk, other) = (host.path("default/a"), host.path("default/b"));
    fs::write(&disk, "abcd").unwrap();
    let whole = first_frame(&host, 2, "").await;
    assert_eq!((whole.offset, &whole.data[..]), (0, &b"abcd"[..]));
    let rest = first_frame(&host, 2, &whole.version).await;
    assert_eq!((rest.offset, &rest.data[..], &rest.version), (2, &b"cd"[..], &whole.version));
    assert!(first_frame(&host, u64::MAX, &whole.version).await.last);

    fs::write(&other, "wxyz").unwrap();
    fs::rename(&other, &disk).unwrap();
    let replaced = first_frame(&host, 2, &whole.version).await;
    assert_eq!((replaced.offset, &replaced.data[..]), (0, &b"wxyz"[..]));
    assert_ne!(replaced.version, whole.version);
}

#[tokio::test]
async fn a_cancelled_download_releases_the_disk() {
    let host = Host::new().await;
    let (mut client, disk) = (host.client.clone(), host.path("default/a"));
    // The disk is larger than all buffers between the server and the client together.
    fs::write(&disk, vec![1; 32 * MIB as usize]).unwrap();
    let mut frames = client.read_file(host.file("a")).await.unwrap().into_inner();
    frames.message().await.unwrap();
    let file = DiskLock::open(&disk, false, 0).unwrap();
    assert!(DiskLock::acquire(&file, &disk, false, None).is_err());
    drop(frames);
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    let start_vm = move || DiskLock::acquire_within(&file, &disk, false, None, deadline);
    tokio::task::spawn_blocking(start_vm).await.unwrap().unwrap();
}

/// The test uses a FIFO, because opening one blocks as a hung mount does.
#[test]
fn a_hung_storage_times_out_and_holds_one_thread() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(2).enable_all().build().unwrap();
    // Dropping the runtime would wait for the blocked thread.
    std::mem::ManuallyDrop::new(runtime).block_on(async {
        let host = Host::new().await;
        let fifo = host.path("empty/cluster.id");
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        let check = async |name| host.client.clone().check_storage(host.storage(name)).await;
        let file = v1::FileRef { storage: Some(host.storage("empty")), path: host.text("empty/a") };
        let request = v1::CreateFileRequest { file: Some(file), bytes: MIB, ..Default::default() };
        let replies = host.client.clone().create_file(request).await.unwrap().into_inner();
        let checks = future::join_all(["empty"; 4].map(check));
        let (checks, mut replies) = tokio::join!(checks, replies.collect::<Vec<_>>());
        for result in checks {
            assert_fails(result, Code::FailedPrecondition, "did not answer within 5 s");
        }
        assert_fails(replies.pop().unwrap(), Code::FailedPrecondition, "did not answer");
        assert!(replies.len() >= 5, "progress continues while the work is blocked");
        check("default").await.unwrap();
    });
}
