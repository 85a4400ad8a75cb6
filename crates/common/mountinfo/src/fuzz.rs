//! Fuzz target for mount tables.

use std::os::unix::ffi::OsStrExt;

use cairn_fuzz::Target;

/// Escapes a path as the kernel does.
fn escape(path: &[u8]) -> Vec<u8> {
    let escape = |&byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![byte],
    };
    path.iter().flat_map(escape).collect()
}

#[test]
fn mountinfo() {
    let seeds = [
        "36 35 98:0 / /mnt/a\\040b rw,noatime shared:1 - ext4 /dev/loop0 rw,errors=continue\n",
        "37 35 0:5 /x /mnt ro - tmpfs  ro\n38 35 7:1 / /data rw - xfs /dev/loop1 ro,shutdown\n",
    ];
    Target::new("mountinfo", seeds).words(&["\\134", "\\400", "\\", " - ", "\n", ",ro"]).short_runs(2000).run(
        |input| {
            // Any bytes are a valid mount point.
            let line = [b"1 2 3:4 / ", &escape(input)[..], b" rw - ext4 /dev/loop0 rw\n"].concat();
            assert_eq!(crate::parse(&line)[0].point.as_os_str().as_bytes(), input);
            let mounts = crate::parse(input);
            assert!(mounts.len() <= input.split(|byte| *byte == b'\n').count());
            if mounts.is_empty() { Err("no mount".to_owned()) } else { Ok(()) }
        },
    );
}
