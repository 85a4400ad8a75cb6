//! Backs up the metadata service. Its backup file is stored like a volume, in a family of its own.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairn_backup_core::{Family, Geometry, Source};
use cairn_proto::backups::backup_id;
use cairn_proto::meta::BackupInfo;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};

use crate::Error;
use crate::volumes::Batch;

const SCRATCH_PREFIX: &str = ".cairn-metadata-";

/// The file has the orchestrator's Secrets, and a worker that was killed may have left it.
pub(crate) fn remove_leftovers(scratch: &Path) {
    for entry in std::fs::read_dir(scratch).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX) {
            drop(std::fs::remove_dir_all(entry.path()));
        }
    }
}

/// The file was just written, so it is read from the page cache.
struct FileSource(File, u64);

impl Source for FileSource {
    fn size(&self) -> u64 {
        self.1
    }

    fn extents(&self, range: Range<u64>, _: bool) -> BoxFuture<'_, Result<Vec<Range<u64>>, cairn_backup_core::Error>> {
        ready(Ok(vec![range])).boxed()
    }

    fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, cairn_backup_core::Error>> {
        let mut data = vec![0; (range.end - range.start) as usize];
        let read = self.0.read_exact_at(&mut data, range.start).map(|()| data.into());
        ready(
            read.map_err(|error| cairn_backup_core::Error::Source(format!("cannot read the metadata's file: {error}"))),
        )
        .boxed()
    }
}

impl Batch<'_> {
    pub(crate) fn metadata_family(&self) -> String {
        format!("{}/metadata", self.run.session.cluster())
    }

    async fn write_file(&self) -> Result<FileSource, Error> {
        let (worker, private) = (&self.run.session.worker, std::fs::Permissions::from_mode(0o700));
        let failed = || Error::while_(format!("cannot write to {}", worker.config.scratch.display()));
        let directory =
            tempfile::Builder::new().prefix(SCRATCH_PREFIX).permissions(private).tempdir_in(&worker.config.scratch);
        let directory = directory.map_err(failed())?;
        let path = directory.path().join("metadata");
        (worker.config.write_metadata)(worker.meta.clone(), path.clone()).await.map_err(Error::Other)?;
        File::open(path).and_then(|file| file.metadata().map(|found| FileSource(file, found.len()))).map_err(failed())
    }

    pub(crate) async fn back_up_metadata(&self) -> Result<(), Error> {
        let (run, session, name) = (self.run, &*self.run.session, self.metadata_family());
        let (bucket, id) = (self.bucket.clone()?, backup_id(run.job.id, 0));
        let _locked = session.lock_family(&name).await;
        let mut family = Family::open_or_create(Arc::new(bucket), &name, Geometry::default(), session).await?;
        if family.backup(&id).is_some() {
            family.publish(session).await?;
        } else {
            let (created_at_s, source) = (cairn_identity::now_s(), self.write_file().await?);
            run.total_bytes.fetch_add(source.size(), Ordering::Relaxed);
            let draft = family.upload(&source, None, &run.progress).await?;
            let info = BackupInfo {
                id: id.clone(),
                cluster: session.cluster(),
                created_at_s,
                policy: run.job.policy.clone(),
                ..Default::default()
            };
            family.commit(draft, info, Bytes::new(), session).await?;
        }
        session.record(&family).await?;
        run.note_backup(id);
        Ok(())
    }
}
