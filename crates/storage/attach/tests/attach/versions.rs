//! A daemon that meets state or a keeper of another version stops, and leaves everything to the build that can use it.
//! Needs root, like the daemon.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use cairn_attach::keeper::{KeeperClient, Kept};
use cairn_proto::attach::ExportRequest;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};

use crate::support::{FileSource, Mounted, Place, holder, sh};

#[tokio::test(flavor = "multi_thread")]
async fn a_keeper_note_of_another_version_leaves_the_mounted_device_to_the_right_build() {
    // Dropped after `place`: unmounting a device that only the keeper holds would wait for ever.
    let mounted;
    let mut place = Place::new();
    FileSource::create(&place.path("volumes"), 7, 16 << 20);
    place.start("keeper");
    place.start("attach");
    let request = ExportRequest { volume: 7, exporter: "fuse-loop".into(), ..ExportRequest::default() };
    let export = async |place: &Place| {
        place.client().await.export(request.clone()).await.unwrap().into_inner().exported.unwrap().device
    };
    let device = export(&place).await;
    sh(&format!("mkfs.ext4 -q {device}"));
    mounted = Mounted::new(&device, place.path("mnt"));
    place.stop("attach");

    let keeper = KeeperClient::new(&place.path("keeper.sock"));
    let put = |kept: &Kept| keeper.put(kept.clone(), keeper.fetch(&kept.name).unwrap().unwrap().1).unwrap();
    let original = keeper.list().unwrap().remove(0);
    let newer = Kept { metadata: br#"{"version":9,"connection":"something new"}"#.to_vec(), ..original.clone() };
    put(&newer);
    let records = || std::fs::read(place.path("attach/exports.json")).unwrap();
    let before = records();
    let error = place.failed_start();
    assert!(error.contains("vol-7 has format version 9, and this build supports version 1; run the newer"), "{error}");
    assert_eq!(keeper.list().unwrap(), [newer]);
    assert_eq!((records(), holder(&place.path("volumes"), 7)), (before, 1));

    put(&original);
    place.start("attach");
    assert_eq!(export(&place).await, device);
    let mut file = std::fs::File::create(mounted.0.join("file")).unwrap();
    file.write_all(b"written").and_then(|()| file.sync_all()).expect("the filesystem saw no error");
    drop((file, mounted));
}

#[test]
fn an_exports_file_of_another_version_stops_the_daemon_and_stays() {
    let place = Place::new();
    let (file, newer) = (place.path("attach/exports.json"), r#"{"version": 9, "exports": "something new"}"#);
    std::fs::create_dir(place.path("attach")).unwrap();
    std::fs::write(&file, newer).unwrap();
    let error = place.failed_start();
    let expected = "exports.json has format version 9, and this build supports version 1; run the newer";
    assert!(error.contains(expected), "{error}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), newer);
}

#[test]
fn a_keeper_of_another_version_stops_the_daemon_and_is_only_asked_for_its_list() {
    let place = Place::new();
    let listener = rustix::net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
    rustix::net::bind(&listener, &SocketAddrUnix::new(place.path("keeper.sock")).unwrap()).unwrap();
    rustix::net::listen(&listener, 1).unwrap();
    let keeper = std::thread::spawn(move || {
        let mut peer = UnixStream::from(rustix::net::accept(&listener).unwrap());
        let mut request = [0; 64];
        let len = peer.read(&mut request).unwrap();
        peer.write_all(&[9, 0, 6]).unwrap();
        request[..len].to_vec()
    });
    let error = place.failed_start();
    std::fs::remove_file(place.path("keeper.sock")).unwrap();
    assert!(error.contains("version 9") && error.contains("version 1"), "{error}");
    assert!(error.contains("the release that started the keeper") && !error.contains("running?"), "{error}");
    assert_eq!(keeper.join().unwrap(), [1, 0, 4]);
    assert!(!place.path("attach/exports.json").exists());
}
