//! Compiles every `.proto` under `proto/` with protox (no system protoc) and generates messages, clients and
//! servers with tonic-prost-build.

use std::path::{Path, PathBuf};

/// Packages whose messages may carry secrets.
const SENSITIVE_PACKAGES: [&str; 7] =
    ["csi.v1", "reclaimspace", "fence", "volumegroup", "encryptionkeyrotation", "cairn.attach.v1", "cairn.meta.v1"];
/// Names of the fields that hold them.
const SECRET_FIELDS: [&str; 5] = ["secrets", "data_key", "data_keys", "private_key", "token"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    let mut files = Vec::new();
    collect(&root, &mut files)?;
    files.sort();
    println!("cargo:rerun-if-changed={}", root.display());
    for file in &files {
        println!("cargo:rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [&root])?;
    let sensitive = sensitive_messages(&descriptors);
    write_redacted(&sensitive)?;
    // Ordered maps: our messages are also Raft commands and stored records, which must encode the same everywhere.
    let config = tonic_prost_build::configure().bytes(".").btree_map(".cairn.meta.v1");
    config.skip_debug(&sensitive).compile_fds(descriptors)?;
    Ok(())
}

/// The messages that carry secrets, as `.package.Message`: one of [`SECRET_FIELDS`], or mount flags, which the CSI
/// specification calls sensitive. Found by field, so that a message added later cannot be forgotten.
fn sensitive_messages(descriptors: &prost_types::FileDescriptorSet) -> Vec<String> {
    let spoken = descriptors.file.iter().filter(|file| SENSITIVE_PACKAGES.contains(&file.package()));
    spoken
        .flat_map(|file| file.message_type.iter().map(move |message| (file.package(), message)))
        .filter(|(_, message)| message.field.iter().any(|field| SECRET_FIELDS.contains(&field.name())))
        .map(|(package, message)| format!(".{package}.{}", message.name()))
        .chain([".csi.v1.VolumeCapability.MountVolume".to_owned()])
        .collect()
}

/// Writes one file per package with a `Debug` impl for each of these messages that prints only the message name.
fn write_redacted(messages: &[String]) -> std::io::Result<()> {
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR for build scripts"));
    for package in SENSITIVE_PACKAGES {
        let names = messages.iter().filter_map(|message| message.strip_prefix(&format!(".{package}.")));
        let code: String = names
            .map(|name| name.replace("VolumeCapability.", "volume_capability::"))
            .map(|name| {
                format!(
                    "impl ::core::fmt::Debug for {name} {{\n    fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> \
                     ::core::fmt::Result {{\n        f.write_str(\"{name} {{ redacted }}\")\n    }}\n}}\n"
                )
            })
            .collect();
        std::fs::write(out.join(format!("{package}.redacted.rs")), code)?;
    }
    Ok(())
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|e| e == "proto") {
            files.push(path);
        }
    }
    Ok(())
}
