//! Writes ustar archives in memory, for image layers and image layouts.
//!
//! Only what images need: directories, files, symbolic links. Owner is root and every time is zero, so that equal
//! contents give equal digests.

use tar::{Builder, EntryType, Header};

/// An archive being written.
pub(crate) struct Archive {
    builder: Builder<Vec<u8>>,
}

impl Default for Archive {
    fn default() -> Self {
        Self { builder: Builder::new(Vec::new()) }
    }
}

impl Archive {
    pub(crate) fn directory(&mut self, name: &str, mode: u32) {
        self.append(Header::new_ustar(), EntryType::Directory, name, mode, &[]);
    }

    pub(crate) fn file(&mut self, name: &str, mode: u32, contents: &[u8]) {
        self.append(Header::new_ustar(), EntryType::Regular, name, mode, contents);
    }

    pub(crate) fn symlink(&mut self, name: &str, target: &str) {
        let mut header = Header::new_ustar();
        header.set_link_name(target).expect("link targets are short");
        self.append(header, EntryType::Symlink, name, 0o777, &[]);
    }

    /// The finished archive, with the two zero blocks that end it.
    pub(crate) fn finish(self) -> Vec<u8> {
        self.builder.into_inner().expect("writing to memory does not fail")
    }

    fn append(&mut self, mut header: Header, kind: EntryType, name: &str, mode: u32, contents: &[u8]) {
        header.set_path(name).expect("archive names are short and relative");
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(contents.len() as u64);
        header.set_mtime(0);
        header.set_uid(0);
        header.set_gid(0);
        header.set_username("root").and_then(|()| header.set_groupname("root")).expect("ustar has owner names");
        header.set_cksum();
        // `tar` writes seven digits and a NUL. Cairn 0.1.0 wrote six digits, a NUL and a space; keeping that form keeps
        // the digests of the images, so that an upgrade does not replace them under running containers.
        let checksum = &mut header.as_old_mut().cksum;
        checksum.rotate_left(1);
        checksum[7] = b' ';
        self.builder.append(&header, contents).expect("writing to memory does not fail");
    }
}

#[cfg(test)]
mod tests {
    use super::Archive;
    use std::process::Command;

    #[test]
    fn tar_reads_what_was_written() {
        let mut archive = Archive::default();
        archive.directory("tmp", 0o1777);
        archive.file("bin/tool", 0o755, &[7u8; 1300]);
        archive.symlink("bin/sh", "tool");
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("a.tar");
        std::fs::write(&path, archive.finish()).expect("written");
        let output =
            Command::new("tar").args(["-xpf"]).arg(&path).arg("-C").arg(dir.path()).output().expect("tar runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(std::fs::read(dir.path().join("bin/sh")).expect("the link resolves"), [7u8; 1300]);
        use std::os::unix::fs::PermissionsExt as _;
        let mode = std::fs::metadata(dir.path().join("tmp")).expect("made").permissions().mode();
        assert_eq!(mode & 0o7777, 0o1777);
    }
}
