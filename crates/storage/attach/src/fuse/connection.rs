//! Creates, opens and aborts FUSE connections. `session` serves them.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, openat, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen,
};

use super::abi;
use crate::exporter::ExportError;

/// The `/dev/fuse` descriptor of a connection and, until the file is opened, its detached mount.
#[derive(Debug)]
pub struct Connection {
    device: Arc<OwnedFd>,
    number: u32,
    mount: Option<OwnedFd>,
}

impl Connection {
    /// Opens `/dev/fuse` and creates a detached mount, which is in no mount table. The kernel sends its first request, which
    /// must be served before the mount can be used.
    ///
    /// # Errors
    /// When a system call fails; nothing is left behind then.
    pub fn make(source: &str) -> Result<Self, ExportError> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let device =
            rustix::fs::open("/dev/fuse", flags, Mode::empty()).map_err(ExportError::system("opening /dev/fuse"))?;
        let mount = detached_mount(&device, source).map_err(ExportError::system("making the FUSE mount"))?;
        // Without a request to the filesystem, which is not served yet.
        let root = statx(&mount, c"", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())
            .map_err(ExportError::system("inspecting the FUSE mount"))?;
        Ok(Self { device: Arc::new(device), number: root.stx_dev_minor, mount: Some(mount) })
    }

    /// A connection that was made by a predecessor.
    #[must_use]
    pub fn taken_over(device: OwnedFd, number: u32) -> Self {
        Self { device: Arc::new(device), number, mount: None }
    }

    /// The `/dev/fuse` descriptor, shared with the session.
    #[must_use]
    pub fn device(&self) -> &Arc<OwnedFd> {
        &self.device
    }

    /// The kernel's number of this connection.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Opens the one file and lets the mount go: the file alone holds it from here on. Blocks until the connection
    /// is served.
    ///
    /// # Errors
    /// When the kernel or the server rejects the open.
    pub fn open_file(&mut self, name: &str, read_only: bool) -> Result<OwnedFd, ExportError> {
        let mount = self.mount.take().expect("the file is opened once, by the maker");
        let access = if read_only { OFlags::RDONLY } else { OFlags::RDWR };
        openat(mount, name, access | OFlags::CLOEXEC | OFlags::LARGEFILE, Mode::empty())
            .map_err(ExportError::system("opening the volume's file"))
    }

    /// Whether the kernel has ended it.
    ///
    /// # Errors
    /// When the descriptor cannot be polled.
    pub fn has_ended(&self) -> rustix::io::Result<bool> {
        let mut device = [PollFd::new(&self.device, PollFlags::empty())];
        poll(&mut device, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        Ok(device[0].revents().contains(PollFlags::ERR))
    }

    /// Fails every request, in flight and to come. One that has ended is left alone: its number may be another's by
    /// now. Blocks: called from blocking threads only.
    ///
    /// # Errors
    /// When the kernel's control filesystem cannot be used.
    pub fn abort(&self) -> Result<(), ExportError> {
        let step = "aborting the FUSE connection";
        if self.has_ended().map_err(ExportError::system(step))? {
            return Ok(());
        }
        let control = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC).map_err(ExportError::system(step))?;
        fsconfig_create(&control).map_err(ExportError::system(step))?;
        let control = fsmount(&control, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
            .map_err(ExportError::system(step))?;
        let path = format!("{}/abort", self.number);
        match openat(control, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty()) {
            Ok(file) => rustix::io::write(file, b"1").map(drop).map_err(ExportError::system(step)),
            Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(error) => Err(ExportError::system(step)(error)),
        }
    }
}

/// Whether this kernel can resend requests that were read and never answered. Creates a temporary connection, because the
/// kernel reports this in its first request.
///
/// # Errors
/// When a system call fails.
pub fn can_resend() -> Result<bool, ExportError> {
    let connection = Connection::make("cairn-probe")?;
    let mut buffer = vec![0; abi::READ_BUFFER];
    let len = rustix::io::read(connection.device(), &mut buffer[..])
        .map_err(ExportError::system("reading the kernel's first FUSE request"))?;
    let first = abi::Request::decode(&buffer[..len]);
    Ok(matches!(first, Ok(abi::Request { op: abi::Op::Init { flags, .. }, .. }) if abi::can_resend(flags)))
}

fn detached_mount(device: &OwnedFd, source: &str) -> rustix::io::Result<OwnedFd> {
    use std::os::fd::AsRawFd;
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let context = context.as_fd();
    fsconfig_set_string(context, "source", source)?;
    fsconfig_set_string(context, "fd", device.as_raw_fd().to_string())?;
    fsconfig_set_string(context, "rootmode", "40000")?;
    fsconfig_set_string(context, "user_id", "0")?;
    fsconfig_set_string(context, "group_id", "0")?;
    // The loop driver's workers do their I/O with the kernel's own credentials.
    fsconfig_set_flag(context, "allow_other")?;
    fsconfig_create(context)?;
    let attributes =
        MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    fsmount(context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

#[cfg(test)]
mod tests {
    use super::Connection;

    #[test]
    fn aborting_what_has_ended_does_not_hit_who_has_its_number_now() {
        let mut ended = Connection::make("ended").unwrap();
        ended.mount = None;
        assert!(ended.has_ended().unwrap());
        // The lowest free number is taken next; other tests take some too.
        let others: Vec<_> = (0..8).map(|_| Connection::make("other").unwrap()).collect();
        ended.abort().unwrap();
        assert!(others.iter().all(|other| !other.has_ended().unwrap()));
        others[0].abort().unwrap();
        assert!(others[0].has_ended().unwrap());
    }

    #[test]
    fn the_kernel_says_what_it_can_in_its_first_request() {
        let version = rustix::system::uname().release().to_string_lossy().into_owned();
        let mut numbers = version.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        let version = (numbers.next().unwrap(), numbers.next().unwrap());
        assert_eq!(super::can_resend().unwrap(), version >= (6, 9), "Linux {version:?}");
    }
}
