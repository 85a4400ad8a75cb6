//! Exports belong to one cluster and to one directory. Needs root, like the daemon.

use std::fs::File;
use std::os::unix::fs::FileExt;

use cairn_proto::attach::{ExportRequest, ListRequest};

use crate::support::{FileSource, Place, holder, sh};

async fn export(place: &Place, read_only: bool) -> String {
    let request = ExportRequest { volume: 7, read_only, ..ExportRequest::default() };
    place.client().await.export(request).await.unwrap().into_inner().exported.unwrap().device
}

fn start(cluster: &str) -> Place {
    let mut place = Place::new();
    FileSource::create(&place.path("volumes"), 7, 16 << 20);
    std::fs::write(place.path("volumes/cluster"), cluster).unwrap();
    place.start("keeper");
    place.start("attach");
    place
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_is_not_continued_in_another_cluster() {
    let mut place = start("first");
    let old = File::options().write(true).open(export(&place, false).await).unwrap();
    place.kill("attach");
    // The same volume number and generation exist there.
    std::fs::write(place.path("volumes/cluster"), "second").unwrap();
    place.start("attach");
    assert_eq!(place.settled_state().await, "fenced");
    assert!(old.write_all_at(&[1; 4096], 0).and_then(|()| old.sync_all()).is_err());
    assert_eq!(holder(&place.path("volumes"), 7), 1);

    let mut block = [9; 4096];
    File::open(export(&place, true).await).unwrap().read_exact_at(&mut block, 0).unwrap();
    assert_eq!(block, [0; 4096]);
    assert!(!place.path("volumes/7.detached").exists(), "an attachment of the new cluster was ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_directory_does_not_fence_the_running_original() {
    let original = start("first");
    let device = export(&original, false).await;
    let mut copy = Place::new();
    let (from, to) = (original.dir.path().display(), copy.dir.path().display());
    sh(&format!("cp -a {from}/attach {to}/ && rmdir {to}/volumes && ln -s {from}/volumes {to}/volumes"));
    copy.start("keeper");
    copy.start("attach");
    assert!(copy.client().await.list(ListRequest {}).await.unwrap().into_inner().exports.is_empty());
    assert!(!original.path("volumes/7.detached").exists());
    sh(&format!("dd if=/dev/zero of={device} bs=4096 count=1 oflag=direct status=none"));
}
