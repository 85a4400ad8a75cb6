//! Selects the exporter for a volume: the one that is named, or the first that this kernel supports.
//!
//! The kernel is probed each time, so that a newly loaded module is used at once. Probing may be slow, so it does not run on
//! threads that serve I/O.

use std::sync::Arc;

use crate::exporter::{ExportError, Exporter, blocking};

/// All exporters in order of preference, including those that this machine does not support.
pub(crate) struct Exporters(pub(crate) Vec<Arc<dyn Exporter>>);

/// Why no exporter can be selected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChoiceError {
    #[error("there is no exporter `{name}`; the ways to export a volume as a device are: {have}")]
    Unknown { name: String, have: String },
    #[error(
        "this machine cannot export a volume as a block device: {why}; `cairn volume attach --nbd` works without one"
    )]
    NoBlockDevice { why: String },
    #[error(transparent)]
    Unavailable(#[from] ExportError),
}

impl Exporters {
    /// The names of the exporters that this machine supports, in order of preference.
    pub(crate) async fn usable(&self) -> Vec<&'static str> {
        let mut usable = Vec::new();
        for exporter in &self.0 {
            usable.extend(probe(exporter).await.is_ok().then(|| exporter.name()));
        }
        usable
    }

    /// Looks an exporter up without probing it. For exports that exist already.
    pub(crate) fn named(&self, name: &str) -> Result<Arc<dyn Exporter>, ChoiceError> {
        self.0.iter().find(|exporter| exporter.name() == name).cloned().ok_or_else(|| {
            let have: Vec<_> = self.0.iter().map(|exporter| exporter.name()).collect();
            ChoiceError::Unknown { name: name.to_owned(), have: have.join(", ") }
        })
    }

    /// The one with this name. Without a name: the best that makes a block device, or the `present` one if it does.
    pub(crate) async fn choose(&self, name: &str, present: Option<&str>) -> Result<Arc<dyn Exporter>, ChoiceError> {
        if !name.is_empty() {
            let exporter = self.named(name)?;
            probe(&exporter).await?;
            return Ok(exporter);
        }
        let mut fitting: Vec<_> = self.0.iter().filter(|exporter| exporter.makes_block_device()).collect();
        fitting.sort_by_key(|exporter| present != Some(exporter.name()));
        for exporter in &fitting {
            if probe(exporter).await.is_ok() {
                return Ok(Arc::clone(exporter));
            }
        }
        // A module is loaded only where the kernel has no other way.
        let mut why = Vec::new();
        for exporter in fitting {
            let loading = exporter.clone();
            let loaded = blocking(move || {
                loading.load_driver();
                loading.probe()
            });
            match loaded.await {
                Ok(()) => return Ok(exporter.clone()),
                Err(error) => why.push(error.to_string()),
            }
        }
        Err(ChoiceError::NoBlockDevice { why: why.join("; ") })
    }
}

async fn probe(exporter: &Arc<dyn Exporter>) -> Result<(), ExportError> {
    let exporter = exporter.clone();
    blocking(move || exporter.probe()).await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use async_trait::async_trait;
    use cairn_types::VolumeId;

    use super::*;
    use crate::device::SharedDevice;
    use crate::exporter::{Endpoint, Export, ExportSpec};

    const LOADABLE: &str = "its module can be loaded";

    /// One that is only ever chosen.
    struct Named {
        name: &'static str,
        block: bool,
        lacks: Option<&'static str>,
        loaded: AtomicBool,
    }

    #[async_trait]
    impl Exporter for Named {
        fn name(&self) -> &'static str {
            self.name
        }

        fn makes_block_device(&self) -> bool {
            self.block
        }

        fn probe(&self) -> Result<(), ExportError> {
            let unavailable = |why: &str| ExportError::Unavailable { exporter: self.name, reason: why.to_owned() };
            let lacks = self.lacks.filter(|why| *why != LOADABLE || !self.loaded.load(Ordering::Relaxed));
            lacks.map_or(Ok(()), |why| Err(unavailable(why)))
        }

        fn load_driver(&self) {
            self.loaded.store(true, Ordering::Relaxed);
        }

        async fn export(&self, _: &ExportSpec, _: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
            unreachable!("it is only chosen")
        }

        async fn resume(&self, _: &ExportSpec, _: &Endpoint, _: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
            unreachable!("it is only chosen")
        }

        async fn sweep(&self, _: VolumeId) -> Result<(), ExportError> {
            Ok(())
        }

        async fn remains(&self) -> Result<Vec<VolumeId>, ExportError> {
            Ok(Vec::new())
        }
    }

    fn exporters(fuse: Option<&'static str>, nbd: Option<&'static str>) -> Exporters {
        Exporters(vec![
            Arc::new(Named { name: "fuse-loop", block: true, lacks: fuse, loaded: false.into() }),
            Arc::new(Named { name: "kernel-nbd", block: true, lacks: nbd, loaded: false.into() }),
            Arc::new(Named { name: "nbd-socket", block: false, lacks: None, loaded: false.into() }),
        ])
    }

    #[tokio::test]
    async fn the_first_that_the_kernel_can_do_is_taken() {
        let chosen = async |exporters: Exporters, name, present| exporters.choose(name, present).await.unwrap().name();
        assert_eq!(chosen(exporters(None, None), "", None).await, "fuse-loop");
        assert_eq!(chosen(exporters(Some("old"), None), "", None).await, "kernel-nbd");
        assert_eq!(chosen(exporters(None, None), "kernel-nbd", None).await, "kernel-nbd");
        assert_eq!(chosen(exporters(None, None), "", Some("kernel-nbd")).await, "kernel-nbd", "it is there already");
        assert_eq!(chosen(exporters(None, None), "", Some("nbd-socket")).await, "fuse-loop");
        assert_eq!(exporters(Some("old"), None).usable().await, ["kernel-nbd", "nbd-socket"]);
    }

    #[tokio::test]
    async fn a_driver_is_loaded_only_where_nothing_else_works() {
        for (fuse, usable) in [(None, "fuse-loop"), (Some("old"), "kernel-nbd")] {
            let exporters = exporters(fuse, Some(LOADABLE));
            assert_eq!(exporters.choose("", None).await.unwrap().name(), usable);
            assert_eq!(exporters.usable().await, [usable, "nbd-socket"]);
        }
    }

    #[tokio::test]
    async fn where_there_is_none_every_cause_is_named() {
        let refused = async |name| match exporters(Some("too old"), Some("not loaded")).choose(name, None).await {
            Err(why) => why.to_string(),
            Ok(exporter) => panic!("{} was chosen", exporter.name()),
        };
        let why = refused("").await;
        assert!(why.contains("too old") && why.contains("not loaded"), "{why}");
        assert!(refused("kernel-nbd").await.contains("not loaded"));
        assert!(refused("iscsi").await.contains("fuse-loop, kernel-nbd, nbd-socket"));
    }
}
