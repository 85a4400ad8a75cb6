//! Where the bundle goes: standard output, or a private file that gets its name only when it is complete.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::failure::{Code, Failure};

/// Dropping it removes the temporary file.
pub(super) enum Destination {
    Stdout,
    File { temporary: NamedTempFile, path: PathBuf, replace: bool },
}

impl Destination {
    /// Also returns the file to write to.
    pub(super) fn open(path: &Path, replace: bool) -> Result<(Self, File), Failure> {
        let refuse = |message: String| Err(Failure::new(Code::Failed, message));
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                return refuse("standard output is a terminal; redirect it, or name a file".to_owned());
            }
            let stdout = io::stdout().as_fd().try_clone_to_owned();
            return Ok((Self::Stdout, stdout.map_err(Failure::while_("cannot write to standard output"))?.into()));
        }
        match path.symlink_metadata() {
            Ok(found) if !found.is_file() => {
                return refuse(format!(
                    "{} is not a regular file; name a file, or `-` for standard output",
                    path.display()
                ));
            }
            Ok(_) if !replace => return Err(exists(path)),
            _ => {}
        }
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        // Its mode is 0600.
        let created = tempfile::Builder::new().prefix(".cairn-support-").tempfile_in(dir);
        match created.and_then(|temporary| Ok((temporary.as_file().try_clone()?, temporary))) {
            Ok((file, temporary)) => Ok((Self::File { temporary, path: path.to_owned(), replace }, file)),
            Err(error) => {
                refuse(format!("cannot create a file in {}: {}; choose another place", dir.display(), error.kind()))
            }
        }
    }

    /// Returns the size of the file, if it is one.
    pub(super) fn finish(self) -> Result<Option<u64>, Failure> {
        let Self::File { temporary, path, replace } = self else { return Ok(None) };
        let rename = || {
            temporary.as_file().sync_all()?;
            let file = if replace { temporary.persist(&path)? } else { temporary.persist_noclobber(&path)? };
            io::Result::Ok(Some(file.metadata()?.len()))
        };
        rename().map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(&path),
            _ => Failure::new(Code::Failed, format!("cannot write {}: {error}", path.display())),
        })
    }
}

fn exists(path: &Path) -> Failure {
    Failure::new(Code::Failed, format!("{} exists; choose another name, or replace it with --force", path.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_file_is_replaced_only_on_request_and_nothing_else_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b.tar.gz");
        let refused = |path: &Path, replace| Destination::open(path, replace).err().unwrap().message;
        let (overtaken, _) = Destination::open(&path, false).unwrap();
        std::fs::write(&path, "other").unwrap();
        assert!(overtaken.finish().unwrap_err().message.contains("--force"));
        assert!(refused(&path, false).contains("--force"));
        assert!(refused(dir.path(), true).contains("not a regular file"));
        assert!(refused(&dir.path().join("no/b"), true).contains("cannot create"));
        drop(Destination::open(&path, true).unwrap());
        assert_eq!(std::fs::read(&path).unwrap(), b"other");
        let (destination, mut file) = Destination::open(&path, true).unwrap();
        file.write_all(b"new").unwrap();
        assert_eq!(destination.finish().unwrap(), Some(3));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
