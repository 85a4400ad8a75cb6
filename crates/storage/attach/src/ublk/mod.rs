//! The kernel's ublk driver, which hands a block device's requests to a process through io_uring.
//!
//! Devices are made with user recovery: when their server ends, requests wait, and the next server gets again what was not
//! answered. Data are copied by reading and writing the device's character node, so that the kernel never holds a
//! pointer into this process while a request is served. Source: `include/uapi/linux/ublk_cmd.h`.

mod control;
mod queue;

pub(crate) use control::{Shape, UblkDevice, devices, probe};
pub(crate) use queue::Queue;

/// Maximum in-flight requests per device.
const DEPTH: u16 = 128;
/// The unit of offsets and lengths, in bytes.
const SECTOR: u64 = 512;
