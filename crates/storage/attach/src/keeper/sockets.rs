//! The paths of the keepers that share one socket path.
//!
//! Each keeper listens on `SOCKET.N`, where a later keeper has a higher N. `SOCKET` is a hard link to the socket of the keeper
//! in charge. So a keeper stays reachable after another has taken over, and when that one dies.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::socket::with_suffix;

pub(super) fn numbered(socket: &Path, number: u32) -> PathBuf {
    with_suffix(socket, &number.to_string())
}

/// The numbers of all keepers, dead or alive, the newest first.
pub(super) fn numbers(socket: &Path) -> io::Result<Vec<u32>> {
    let folder = socket.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let prefix = format!("{}.", socket.file_name().unwrap_or_default().to_string_lossy());
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name();
        numbers.extend(name.to_string_lossy().strip_prefix(&prefix).and_then(|number| number.parse::<u32>().ok()));
    }
    numbers.sort_unstable_by_key(|number| std::cmp::Reverse(*number));
    Ok(numbers)
}

/// Waits for the lock under which these paths are changed.
pub(super) fn lock(socket: &Path) -> io::Result<File> {
    let file = File::create(with_suffix(socket, "lock"))?;
    file.lock().map(|()| file)
}

pub(super) fn is_in_charge(socket: &Path, number: u32) -> bool {
    let inode = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    inode(socket).is_some_and(|found| Some(found) == inode(&numbered(socket, number)))
}

/// Atomic, because `attach` takes a missing socket to mean that its devices are lost.
pub(super) fn put_in_charge(socket: &Path, number: u32) -> io::Result<()> {
    let link = with_suffix(socket, "new");
    remove(&link)?;
    std::fs::hard_link(numbered(socket, number), &link)?;
    std::fs::rename(link, socket)
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
