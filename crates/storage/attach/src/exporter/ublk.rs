//! Exports a volume through the kernel's ublk driver, the shortest path from the block layer to this process.
//!
//! It needs no keeper: when this process exits, requests wait in the driver, and a successor finds the device by its label. A
//! device cannot be resized, which is why the other exporters are preferred.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cairn_types::VolumeId;

use super::mark::Mark;
use super::{
    CLOSE_TIMEOUT, Endpoint, Export, ExportError, ExportSpec, ExportState, Exporter, KernelDevice, Removal, blocking,
    check_unclaimed, free, with_cluster_timeout,
};
use crate::device::SharedDevice;
use crate::ublk::{self, Queue, Shape, UblkDevice};
use crate::{loop_device, mounts, numbered};

/// The exporter's name in requests and records.
pub const NAME: &str = "ublk";

/// Exports volumes as `/dev/ublkbN`.
#[derive(Clone, Debug)]
pub struct Ublk(Mark);

impl Ublk {
    pub(crate) fn new(mark: Mark) -> Self {
        Self(mark)
    }

    /// This node's devices, with their labels.
    async fn devices(&self) -> Result<Vec<(UblkDevice, u64)>, ExportError> {
        let mark = self.0.clone();
        blocking(move || {
            let mut found = ublk::devices().map_err(ExportError::system("listing ublk devices"))?;
            let is_ours = mark.ownership()?;
            found.retain(|(device, label)| {
                mark.labelled(*label).is_some_and(|volume| is_ours(volume, &device.path(), None))
            });
            Ok(found)
        })
        .await
    }

    async fn devices_of(&self, volume: VolumeId) -> Result<Vec<(UblkDevice, u64)>, ExportError> {
        let mut found = self.devices().await?;
        found.retain(|(_, label)| self.0.labelled(*label) == Some(volume));
        Ok(found)
    }
}

#[async_trait]
impl Exporter for Ublk {
    fn name(&self) -> &'static str {
        NAME
    }

    fn makes_block_device(&self) -> bool {
        true
    }

    fn probe(&self) -> Result<(), ExportError> {
        ublk::probe().map_err(unavailable)
    }

    async fn export(&self, spec: &ExportSpec, served: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
        let too_large =
            || unavailable(format!("the id of {} is too large for a ublk label; choose another exporter", spec.volume));
        let label = self.0.label(spec.volume).ok_or_else(too_large)?;
        let shape = Shape { size: served.size(), sector_size: spec.sector_size, read_only: spec.read_only };
        let made = ask("making a ublk device", move || {
            let device = UblkDevice::add(label)?;
            let queue = Queue::serve(device, Arc::clone(&served)).and_then(|queue| device.start(shape).map(|()| queue));
            let queue = queue.inspect_err(|_| drop(device.delete(label)))?;
            Ok(UblkExport { device, label, size: shape.size, served, queue })
        });
        Ok(Box::new(made.await?))
    }

    async fn resume(
        &self,
        spec: &ExportSpec,
        at: &Endpoint,
        served: SharedDevice,
    ) -> Result<Box<dyn Export>, ExportError> {
        let nothing = |reason: &str| ExportError::NothingToResume { volume: spec.volume, reason: reason.to_owned() };
        let mut left = self.devices_of(spec.volume).await?.into_iter();
        let left = left.find(|(device, _)| Endpoint::Device(device.path()) == *at);
        let (device, label) = left.ok_or_else(|| nothing("its ublk device is gone"))?;
        let shape = ask("inspecting the ublk device", move || device.shape()).await?;
        let shape = shape.filter(|shape| shape.read_only == spec.read_only);
        let size =
            shape.ok_or_else(|| nothing("its ublk device was stopped, or created with different settings"))?.size;
        let recovered = ask("recovering the ublk device", move || {
            device.begin_recovery()?;
            let queue = Queue::serve(device, Arc::clone(&served))?;
            device.end_recovery()?;
            Ok(UblkExport { device, label, size, served, queue })
        });
        Ok(Box::new(recovered.await?))
    }

    async fn check_idle(&self, volume: VolumeId) -> Result<(), ExportError> {
        check_unclaimed(self.devices_of(volume).await?.iter().map(|(device, _)| device.path()).collect()).await
    }

    async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError> {
        for (device, label) in self.devices_of(volume).await? {
            delete(device, label).await?;
        }
        Ok(())
    }

    async fn tear_down(&self, volume: VolumeId) -> Result<(), ExportError> {
        for (device, label) in self.devices_of(volume).await? {
            delete(device, label).await?;
            blocking(move || mounts::unmount_all(&device.path())).await?;
        }
        Ok(())
    }

    async fn remains(&self) -> Result<Vec<VolumeId>, ExportError> {
        // If the driver is not accessible, its devices are not ours, and must not prevent a start.
        if blocking(|| Ok(ublk::probe().is_err())).await? {
            return Ok(Vec::new());
        }
        Ok(self.devices().await?.iter().filter_map(|(_, label)| self.0.labelled(*label)).collect())
    }
}

fn unavailable(reason: String) -> ExportError {
    ExportError::Unavailable { exporter: NAME, reason }
}

async fn ask<T: Send + 'static>(
    step: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ExportError> {
    blocking(move || work().map_err(ExportError::system(step))).await
}

async fn delete(device: UblkDevice, label: u64) -> Result<(), ExportError> {
    blocking(move || {
        let _views = loop_device::clear_views(&device.path())?;
        device.delete(label).map_err(ExportError::system("deleting the ublk device"))
    })
    .await
}

struct UblkExport {
    device: UblkDevice,
    label: u64,
    /// Bytes of the device.
    size: u64,
    served: SharedDevice,
    queue: Queue,
}

#[async_trait]
impl KernelDevice for UblkExport {
    fn path(&self) -> PathBuf {
        self.device.path()
    }

    fn is_ours(&self) -> io::Result<bool> {
        Ok(self.device.label()? == Some(self.label))
    }

    fn state(&self) -> ExportState {
        Export::state(self)
    }

    fn served(&self) -> &SharedDevice {
        &self.served
    }

    /// The driver does not report who has a device open. The writes of users that are not visible from here are flushed.
    async fn free_idle(&self) -> Result<bool, ExportError> {
        let path = self.device.path();
        let idle = with_cluster_timeout(ask("checking whether the device is in use", move || {
            let idle = numbered::ends_within(CLOSE_TIMEOUT, || Ok(!mounts::users(&path).is_empty()))?;
            std::fs::File::open(&path)?.sync_all().map(|()| idle)
        }));
        if idle.await? { self.free_by_force().await.map(|()| true) } else { Ok(false) }
    }

    async fn free_by_force(&self) -> Result<(), ExportError> {
        self.queue.fence();
        delete(self.device, self.label).await
    }
}

#[async_trait]
impl Export for UblkExport {
    fn endpoint(&self) -> Endpoint {
        Endpoint::Device(self.device.path())
    }

    fn state(&self) -> ExportState {
        ExportState::of(self.queue.is_fenced(), self.queue.has_ended())
    }

    fn fence(&self) {
        self.queue.fence();
    }

    async fn resize(&self) -> Result<u64, ExportError> {
        if self.served.size() == self.size { Ok(self.size) } else { Err(ExportError::FixedSize(self.device.path())) }
    }

    async fn remove(&self, removal: Removal) -> Result<(), ExportError> {
        free(self, removal).await?;
        self.queue.stop().await;
        Ok(())
    }

    /// The keeper has nothing of this export.
    async fn keep(&self) -> Result<(), ExportError> {
        Ok(())
    }

    /// The driver resends the in-flight requests to the successor.
    async fn leave(&self) {
        self.queue.stop().await;
    }
}
