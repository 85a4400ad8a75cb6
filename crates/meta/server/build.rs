//! Compiles the RocksDB sources that `librocksdb-sys` ships, as a unity build, once per machine and optimisation level.
//!
//! `librocksdb-sys` compiles each of the 343 files separately, and most of that time goes into parsing and
//! instantiating the same headers again. It skips its own build when `ROCKSDB_LIB_DIR` is set. `.cargo/config.toml`
//! sets that variable to `unity`, which selects this script. With any other value, or none, this script does nothing.

use std::error::Error;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

/// Number of translation units. More units use more cores and less memory each, but repeat more work.
const UNITS: usize = 6;

/// The definitions that `librocksdb-sys` uses on 64-bit Linux.
const DEFINES: [&str; 10] = [
    "NDEBUG",
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "OS_LINUX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_RANGESYNC_PRESENT",
];

const LIBRARY: &str = "librocksdb.a";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    for name in ["ROCKSDB_LIB_DIR", "ROCKSDB_COMPILE", "CXX"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    let stock_build = env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if stock_build || env::var("ROCKSDB_LIB_DIR").as_deref() != Ok("unity") {
        return Ok(());
    }
    let sources = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let build = configure(&sources)?;
    let cached = cache_dir(&out).join(cache_key(&sources, &build)?);
    fs::create_dir_all(&cached).map_err(|error| format!("cannot create {}: {error}", cached.display()))?;
    // Another cargo, such as clippy or that of another checkout, may be compiling the same library.
    let lock = File::create(cached.join("lock"))?;
    lock.lock()?;
    if !cached.join(LIBRARY).exists() {
        compile(build, &sources, &cached)?;
    }
    // The build directory gets its own link, so the cache can be deleted at any time.
    let library = out.join(LIBRARY);
    remove_if_present(fs::remove_file(&library))?;
    fs::hard_link(cached.join(LIBRARY), &library).or_else(|_| fs::copy(cached.join(LIBRARY), &library).map(drop))?;
    println!("cargo::rustc-link-search=native={}", out.display());
    Ok(())
}

fn configure(sources: &Path) -> Result<cc::Build, Box<dyn Error>> {
    let mut build = cc::Build::new();
    // RocksDB's own release builds use -O2.
    let level = if env::var("PROFILE")? == "release" { 2 } else { 0 };
    build.cpp(true).std("c++20").opt_level(level).debug(false).warnings(false).cargo_metadata(false);
    // bindgen needs clang anyway, and clang compiles these sources in half the time of GCC.
    let native = env::var("HOST")? == env::var("TARGET")?;
    if native && env::var_os("CXX").is_none() && Command::new("clang++").arg("--version").output().is_ok() {
        build.compiler("clang++");
    }
    build.flag("-fno-strict-aliasing").flag("-include").flag("cstdint");
    build.includes(["rocksdb/include", "rocksdb", "."].map(|dir| sources.join(dir)));
    for name in DEFINES {
        build.define(name, None);
    }
    Ok(build)
}

/// Beside the build directories of `.cargo/config.toml`.
fn cache_dir(out: &Path) -> PathBuf {
    let writable = |dir: &PathBuf| fs::create_dir_all(dir).is_ok();
    let shared = env::var_os("CARGO_HOME").map(|home| Path::new(&home).join("build/cairn/rocksdb"));
    shared.filter(writable).unwrap_or_else(|| out.join("cache"))
}

/// Differs with the RocksDB version (which is in the path of the sources), the target, the compiler and its flags.
fn cache_key(sources: &Path, build: &cc::Build) -> Result<String, Box<dyn Error>> {
    let compiler = build.try_get_compiler()?;
    let version = compiler
        .to_command()
        .arg("--version")
        .output()
        .map_err(|error| format!("cannot run {}: {error}; install the package clang", compiler.path().display()))?;
    let mut hasher = DefaultHasher::new();
    (sources, env::var("TARGET")?, compiler.args(), version.stdout).hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
}

/// The library appears in `cached` only when it is complete.
fn compile(mut build: cc::Build, sources: &Path, cached: &Path) -> Result<(), Box<dyn Error>> {
    let work = cached.join("work");
    remove_if_present(fs::remove_dir_all(&work))?;
    fs::create_dir(&work)?;
    let list = fs::read_to_string(sources.join("rocksdb_lib_sources.txt"))?;
    // The crate ships a generated `build_version.cc` in place of this one.
    let files: Vec<&str> = list.split_whitespace().filter(|file| *file != "util/build_version.cc").collect();
    for (number, files) in files.chunks(files.len().div_ceil(UNITS)).enumerate() {
        let unit = work.join(format!("unit{number}.cc"));
        fs::write(&unit, files.iter().flat_map(|file| ["#include \"", file, "\"\n"]).collect::<String>())?;
        build.file(unit);
    }
    build.file(sources.join("build_version.cc")).out_dir(&work).try_compile("rocksdb")?;
    File::open(work.join(LIBRARY))?.sync_all()?;
    fs::rename(work.join(LIBRARY), cached.join(LIBRARY))?;
    Ok(fs::remove_dir_all(work)?)
}

fn remove_if_present(removal: io::Result<()>) -> io::Result<()> {
    removal.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
