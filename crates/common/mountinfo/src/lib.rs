//! Reads the kernel's mount table, `/proc/PID/mountinfo` (proc_pid_mountinfo(5)).
//!
//! The table is parsed as bytes, because a path need not be UTF-8.

#![forbid(unsafe_code)]

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of a mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// Where it is mounted.
    pub point: PathBuf,
    /// What was mounted: a device, for filesystems on one.
    pub source: PathBuf,
    /// The filesystem type, such as `ext4`.
    pub filesystem: String,
    /// This mount, or the whole filesystem, takes no writes.
    pub read_only: bool,
    /// The mount is read-write, but the kernel made the filesystem read-only after an error.
    pub forced_read_only: bool,
}

/// Reads the mounts of this process's namespace, in the order of mounting.
///
/// # Errors
/// If `/proc/self/mountinfo` cannot be read.
pub fn read() -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read("/proc/self/mountinfo")?))
}

/// Parses the contents of a mountinfo file. Malformed lines are skipped.
#[must_use]
pub fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|&byte| byte == b'\n').filter_map(parse_line).collect()
}

/// A line is `id parent major:minor root point options [optional...] - type source super-options`.
fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|&byte| byte == b' ');
    let (point, options) = (fields.nth(4)?, fields.next()?);
    fields.find(|field| *field == b"-")?;
    let (filesystem, source, super_options) = (fields.next()?, fields.next()?, fields.next().unwrap_or_default());
    let has = |options: &[u8], word: &str| options.split(|&byte| byte == b',').any(|option| option == word.as_bytes());
    let (mount_ro, super_ro) = (has(options, "ro"), has(super_options, "ro"));
    // A read-only mount sets both flags. An error sets only that of the superblock, or on newer kernels one of these.
    let stopped = has(super_options, "emergency_ro") || has(super_options, "shutdown");
    Some(Mount {
        point: unescape(point),
        source: unescape(source),
        filesystem: String::from_utf8_lossy(filesystem).into_owned(),
        read_only: mount_ro || super_ro,
        forced_read_only: (super_ro && !mount_ro) || stopped,
    })
}

/// The kernel writes space, tab, newline and backslash as a backslash and three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());
    loop {
        let (byte, rest) = match field {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', rest @ ..] => {
                ((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(path).into(),
        };
        path.push(byte);
        field = rest;
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use super::*;

    #[test]
    fn a_line_of_the_table_is_read_whole() {
        let line = "98 29 7:3 / /pods/a\\040b rw,noatime shared:5 master:2 - ext4 /dev/loop3 ro,errors=continue";
        let expected = Mount {
            point: "/pods/a b".into(),
            source: "/dev/loop3".into(),
            filesystem: "ext4".into(),
            read_only: true,
            forced_read_only: true,
        };
        assert_eq!(parse_line(line.as_bytes()), Some(expected));
        let forced = |options: &str, of_super: &str| {
            let line = format!("98 29 7:3 / /pods/a {options} shared:5 - ext4 /dev/loop3 {of_super}");
            parse_line(line.as_bytes()).unwrap().forced_read_only
        };
        assert!(!forced("rw", "rw,errors=remount-ro") && !forced("ro", "rw"), "published read-only");
        assert!(!forced("ro", "ro"), "attached read-only");
        assert!(forced("rw", "ro") && forced("rw", "rw,emergency_ro") && forced("ro", "rw,shutdown"));
        assert_eq!(parse_line(b"nonsense"), None);
    }

    #[test]
    fn a_line_is_read_though_a_name_has_a_space() {
        let mount = parse_line(br"36 35 98:0 / /mnt/a\040b rw,noatime shared:1 - ext4 /dev/loop0 rw").unwrap();
        assert_eq!(mount.point, Path::new("/mnt/a b"));
        assert_eq!(mount.source, Path::new("/dev/loop0"));
    }

    #[test]
    fn escaped_names_are_read() {
        let table = b"22 1 0:20 / /a\\040b rw - tmpfs tmpfs rw\n23 1 0:21 / /c rw - ext4 /dev/x rw\n";
        let points: Vec<_> = parse(table).into_iter().map(|mount| mount.point).collect();
        assert_eq!(points, [PathBuf::from("/a b"), PathBuf::from("/c")]);
        assert_eq!(unescape(br"\011\012\134040\777\04"), Path::new("\t\n\\040\\777\\04"));
    }

    #[test]
    fn a_path_that_is_not_utf8_keeps_its_bytes() {
        let mounts = parse(b"22 1 0:20 / /a\xff rw - tmpfs  rw\n23 1 0:21 / /c rw - ext4 /dev/x rw\n");
        assert_eq!(mounts.len(), 2);
        assert_eq!(mounts[0].point.as_os_str().as_bytes(), b"/a\xff");
        assert_eq!(mounts[0].source, Path::new(""));
    }

    #[test]
    fn the_table_of_this_process_has_proc() {
        assert!(read().unwrap().iter().any(|mount| mount.point == Path::new("/proc") && mount.filesystem == "proc"));
    }
}
