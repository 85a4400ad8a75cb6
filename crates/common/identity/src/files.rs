//! Private files that are replaced atomically and durably.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::IdentityError;

/// The largest file that is read, in bytes.
const MAX_FILE_LEN: u64 = 64 << 10;

fn failed(path: &Path) -> impl Fn(std::io::Error) -> IdentityError {
    |cause| IdentityError::File { path: path.to_owned(), cause }
}

/// `None` if the file does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, IdentityError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(failed(path))?,
    };
    std::io::read_to_string(std::io::Read::take(file, MAX_FILE_LEN)).map(Some).map_err(failed(path))
}

pub(crate) fn read_required(path: &Path) -> Result<String, IdentityError> {
    read(path)?.ok_or_else(|| failed(path)(ErrorKind::NotFound.into()))
}

/// The lock of a directory that several processes share. It is released when this is dropped.
pub(crate) struct Locked<'a> {
    dir: &'a Path,
    handle: File,
}

/// Creates the directory with mode 0700 if need be, and locks it.
pub(crate) fn lock(dir: &Path) -> Result<Locked<'_>, IdentityError> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed(dir))?;
    let handle = File::open(dir).map_err(failed(dir))?;
    handle.lock().map_err(failed(dir))?;
    Ok(Locked { dir, handle })
}

impl Locked<'_> {
    /// Replaces a file, with mode 0600, unless it has this text already.
    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), IdentityError> {
        let (path, temporary) = (self.dir.join(name), self.dir.join(format!(".{name}.new")));
        if read(&path).is_ok_and(|old| old.as_deref() == Some(text)) {
            return Ok(());
        }
        let replace = || {
            let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            std::fs::rename(&temporary, &path)?;
            self.handle.sync_all()
        };
        replace().map_err(failed(&path))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<(), IdentityError> {
        let path = self.dir.join(name);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.handle.sync_all()).map_err(failed(&path)),
        }
    }
}
