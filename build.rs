//! Compiles the protobuf files without `protoc` (the services and reflection descriptors)
//! and embeds the migrations and the commit.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "build scripts communicate with Cargo through stdout and environment variables"
)]

use protox::prost::Message as _;
use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const FILES: [&str; 2] = [
    "claimlock/v1/coordination.proto",
    "claimlock/v1/admin.proto",
];
const CODEC: &str = "crate::rpc::codec::SmallBufferCodec";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=src/rpc/handlers/health.proto");
    // Watch the directory, because the compiler's dependency tracking misses new files.
    println!("cargo::rerun-if-changed=migrations");

    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    fs::write(
        out.join("claimlock_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;

    tonic_prost_build::configure()
        .extern_path(".claimlock.v1", "::claimlock_client::proto")
        .codec_path(CODEC)
        .build_client(false)
        .build_transport(false)
        .compile_fds(descriptors)?;
    compile_health(&out)?;
    fs::write(out.join("migrations.rs"), list_migrations()?)?;
    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    // `cargo run` passes this on to the server, which warns about unknown CLAIMLOCK_ variables.
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    Ok(())
}

/// The source commit: from `CLAIMLOCK_COMMIT` or the checkout.
fn commit() -> Option<String> {
    println!("cargo::rerun-if-env-changed=CLAIMLOCK_COMMIT");
    let given = std::env::var("CLAIMLOCK_COMMIT").unwrap_or_default();
    if !given.is_empty() {
        return Some(given);
    }
    // Git would otherwise report a repository that merely contains this directory.
    if !Path::new(".git").exists() {
        return None;
    }
    let git = |arguments: &str| {
        let output = Command::new("git").args(arguments.split(' ')).output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let sources =
        "src crates lua migrations proto clients/rust/src build.rs Cargo.toml Cargo.lock :!*.md";
    // Test builds and quick builds keep their commit until a source changes, so that committing rebuilds nothing.
    let keeps_commit = ["CARGO_FEATURE_FAULTS", "QUICK_BUILD"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    let head = git("rev-parse --git-path logs/HEAD").filter(|_| !keeps_commit);
    let files = git(&format!("ls-files {sources}"))?;
    let watched = files.lines().chain(head.as_deref());
    // Cargo treats a missing file as always changed.
    for path in watched.filter(|path| Path::new(path).exists()) {
        println!("cargo::rerun-if-changed={path}");
    }
    let changes = git(&format!("--no-optional-locks status --porcelain {sources}"))?;
    let suffix = if changes.is_empty() { "" } else { "-dirty" };
    Some(git("rev-parse --short=12 HEAD")? + suffix)
}

/// The standard health service, because that of tonic-health lacks List. It is not in `proto/`,
/// from which the clients are generated.
fn compile_health(out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(["health.proto"], ["src/rpc/handlers"])?;
    fs::write(
        out.join("health_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;
    tonic_prost_build::configure()
        .extern_path(
            ".grpc.health.v1.HealthCheckRequest",
            "::tonic_health::pb::HealthCheckRequest",
        )
        .extern_path(
            ".grpc.health.v1.HealthCheckResponse",
            "::tonic_health::pb::HealthCheckResponse",
        )
        .codec_path(CODEC)
        .build_client(false)
        .build_transport(false)
        .compile_fds(descriptors)?;
    Ok(())
}

/// The files of `migrations/` as a Rust slice, for src/ledger/migration.rs.
fn list_migrations() -> Result<String, Box<dyn Error>> {
    let mut entries = BTreeMap::new();
    for file in fs::read_dir("migrations")? {
        let file = file?;
        let file_name = file.file_name().to_string_lossy().into_owned();
        let Some(stem) = file_name
            .strip_suffix(".sql")
            .filter(|stem| !stem.starts_with('.'))
        else {
            continue;
        };
        let (version, name) = stem
            .strip_prefix('V')
            .and_then(|rest| rest.split_once("__"))
            .ok_or_else(|| format!("{file_name}: expected V<version>__<name>.sql"))?;
        let sql = fs::read_to_string(file.path())?;
        let entry = format!("Migration {{ version: {version}, name: {name:?}, sql: {sql:?} }},");
        if entries.insert(version.parse::<i32>()?, entry).is_some() {
            return Err(format!("two migrations have version {version}").into());
        }
    }
    Ok(format!("&[{}]", entries.into_values().collect::<String>()))
}
