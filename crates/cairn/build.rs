//! Gives the binary its commit and the example manifests, and has the linker pack its relocations.

use std::env::var;
use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=CAIRN_VERSION={} (commit {})", var("CARGO_PKG_VERSION")?, commit());
    list_examples()?;
    // Every process reads the whole relocation table at start and keeps it mapped; unpacked it has 4 MB. Packed
    // relocations (DT_RELR) need glibc 2.36.
    if var("HOST") == var("TARGET") && glibc() >= Some((2, 36)) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    Ok(())
}

/// `CAIRN_COMMIT` names the commit for a build that has no git directory.
fn commit() -> String {
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    let named = var("CAIRN_COMMIT").ok().filter(|commit| !commit.is_empty());
    named.or_else(git_head).unwrap_or_else(|| "unknown".to_owned())
}

fn git_head() -> Option<String> {
    // Sources that were unpacked inside another project's repository must not take its commit.
    stdout("git", &["ls-files", "--error-unmatch", "build.rs"])?;
    let branch = stdout("git", &["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let file = stdout("git", &["rev-parse", "--git-path", name])?;
        // Cargo would run this script in every build if a watched file were missing.
        if Path::new(&file).exists() {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    stdout("git", &["rev-parse", "--short=12", "HEAD"])
}

/// Writes `examples.rs`: an array of each manifest's name and text, sorted by name.
fn list_examples() -> Result<(), Box<dyn Error>> {
    const FOLDER: &str = "../../examples";
    println!("cargo::rerun-if-changed={FOLDER}");
    let mut names = Vec::new();
    for entry in fs::read_dir(FOLDER)? {
        names.extend(entry?.file_name().to_str().and_then(|file| file.strip_suffix(".yaml")).map(str::to_owned));
    }
    names.sort();
    let mut code = "[".to_owned();
    for name in names {
        write!(code, "({name:?}, {:?}),", fs::read_to_string(format!("{FOLDER}/{name}.yaml"))?)?;
    }
    Ok(fs::write(Path::new(&var("OUT_DIR")?).join("examples.rs"), code + "]")?)
}

fn glibc() -> Option<(u32, u32)> {
    let version = stdout("getconf", &["GNU_LIBC_VERSION"])?;
    let mut numbers = version.strip_prefix("glibc ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn stdout(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
