//! Reads a key file or a mounted Secret, and adds a key to a key file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

use crate::KeyError;
use crate::entries::{self, Entries, MAX_BYTES};
use crate::secret::{self, WrappingKeys};

const HEADER: &str = "# Wrapping keys of encrypted Cairn volumes. Keep a copy: without them the data cannot be read.\n";

pub(crate) fn origin(path: &Path) -> String {
    format!("key file {}", path.display())
}

fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> KeyError {
    move |error| KeyError::Io { action, path: path.to_owned(), error }
}

/// Reads at most one byte more than [`MAX_BYTES`].
pub(crate) fn read_bounded(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let file = File::open(path)?;
    // With its final capacity where the length is known, so that no copy is left in freed memory.
    let len = usize::try_from(file.metadata()?.len()).unwrap_or(MAX_BYTES).clamp(4096, MAX_BYTES);
    let mut bytes = Zeroizing::new(Vec::with_capacity(len + 1));
    file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn read(path: &Path) -> Result<Entries, KeyError> {
    if !path.is_dir() {
        let bytes = read_bounded(path).map_err(failed("read", path))?;
        return Entries::parse(&bytes).map_err(|problem| KeyError::invalid(&origin(path), problem));
    }
    // The kubelet updates a mounted Secret by pointing `..data` at a new directory, and then deletes the old one.
    let current = || fs::read_link(path.join("..data")).map_or_else(|_| path.to_owned(), |target| path.join(target));
    loop {
        let directory = current();
        let entries = read_directory(&directory, &origin(path));
        if current() == directory {
            return entries;
        }
    }
}

fn read_directory(directory: &Path, origin: &str) -> Result<Entries, KeyError> {
    let mut entries = Entries::default();
    for file in fs::read_dir(directory).map_err(failed("read", directory))? {
        let file = file.map_err(failed("read", directory))?;
        let (path, name) = (file.path(), file.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || !path.is_file() {
            continue;
        }
        let bytes = read_bounded(&path).map_err(failed("read", &path))?;
        let value =
            entries::text(&bytes).map_err(|problem| KeyError::invalid(origin, format!("`{name}`: {problem}")))?;
        entries.insert(&name, value).map_err(|problem| KeyError::invalid(origin, problem))?;
    }
    Ok(entries)
}

/// Appends a random `key-N` with the next number to a key file, and returns N. A missing file is created with mode 0600.
/// The new key becomes the current one, unless the file has a `current` entry.
///
/// The file is replaced atomically, and is on disk when this returns. Concurrent calls each add their key.
///
/// # Errors
/// [`KeyError`] if the file is not a valid key file, or cannot be written. It is then unchanged.
pub fn add_key(path: &Path) -> Result<u32, KeyError> {
    let invalid = |problem: String| KeyError::invalid(&origin(path), problem);
    // A symbolic link stays one.
    let target = if path.is_symlink() { fs::canonicalize(path) } else { std::path::absolute(path) };
    let target = target.map_err(failed("find", path))?;
    let is_other = target.metadata().is_ok_and(|found| !found.is_file());
    let (Some(parent), Some(name), false) = (target.parent(), target.file_name(), is_other) else {
        return Err(invalid("it is not a regular file; give the path of a file".to_owned()));
    };
    // The lock is on the directory, because the file is replaced.
    let directory = File::open(parent).map_err(failed("open the directory of", path))?;
    directory.lock().map_err(failed("lock the directory of", path))?;
    let old = match read_bounded(&target) {
        Err(error) if error.kind() == ErrorKind::NotFound => Zeroizing::new(HEADER.as_bytes().to_vec()),
        read => read.map_err(failed("read", path))?,
    };
    let highest = Entries::parse(&old).map_err(invalid)?.keys().map(|(version, _)| version).max().unwrap_or(0);
    let version = highest.checked_add(1).ok_or_else(|| invalid(format!("no key can follow `key-{highest}`")))?;

    let key = Zeroizing::new(STANDARD.encode(secret::random::<{ secret::KEY_LEN }>()?.as_slice()));
    let newline: &[u8] = if old.windows(2).any(|pair| pair == b"\r\n") { b"\r\n" } else { b"\n" };
    let separator: &[u8] = if old.is_empty() || old.ends_with(b"\n") { b"" } else { newline };
    let new =
        Zeroizing::new([&old[..], separator, format!("key-{version}=").as_bytes(), key.as_bytes(), newline].concat());
    Entries::parse(&new).and_then(|entries| WrappingKeys::parse(&entries)).map_err(invalid)?;

    let temporary = parent.join(format!(".{}.new", name.to_string_lossy()));
    let replaced = replace(&target, &temporary, &new).and_then(|()| directory.sync_all());
    if replaced.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    replaced.map(|()| version).map_err(failed("write", path))
}

fn replace(target: &Path, temporary: &Path, content: &[u8]) -> io::Result<()> {
    // An interrupted call may have left it.
    let _ = fs::remove_file(temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary)?;
    if let Ok(old) = target.metadata() {
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())?;
    }
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, target)
}
