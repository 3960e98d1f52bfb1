//! Compiles the protobuf files without `protoc` (server code, reflection descriptors and the Rust
//! client's code) and embeds the migrations and the commit.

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

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=src/rpc/handlers/health.proto");
    // Watch the directory, because the compiler's dependency tracking misses new files.
    println!("cargo::rerun-if-changed=migrations");
    println!("cargo::rerun-if-env-changed=CLAIMLOCK_GENERATE");

    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    fs::write(
        out.join("claimlock_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;

    // `make generate` sets the variable to overwrite the client's committed code. Otherwise the
    // code goes to OUT_DIR for the drift test.
    let client = match std::env::var_os("CLAIMLOCK_GENERATE") {
        Some(_) => PathBuf::from("clients/rust/src/generated"),
        None => out.join("client"),
    };
    fs::create_dir_all(&client)?;
    fs::write(
        client.join("claimlock_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_server(false)
        .build_transport(false)
        .out_dir(client)
        .compile_fds(descriptors.clone())?;
    prost_build::Config::new()
        .bytes(["."])
        .service_generator(Box::new(Services))
        .compile_fds(descriptors)?;
    add_default_method(&out.join("claimlock.v1.rs"), "watch_lock")?;
    compile_health(&out)?;
    fs::write(out.join("migrations.rs"), list_migrations()?)?;
    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=CLAIMLOCK_BUILD_COMMIT={commit}");
    Ok(())
}

/// The source commit: from `CLAIMLOCK_COMMIT`, the checkout, or the file that `cargo package` adds.
fn commit() -> Option<String> {
    println!("cargo::rerun-if-env-changed=CLAIMLOCK_COMMIT");
    let given = std::env::var("CLAIMLOCK_COMMIT").unwrap_or_default();
    if !given.is_empty() {
        return Some(given);
    }
    // Git would otherwise report a repository that merely contains this directory.
    if !Path::new(".git").exists() {
        let info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
        return Some(info.split_once(r#""sha1": ""#)?.1.get(..12)?.to_owned());
    }
    let git = |arguments: &str| {
        let output = Command::new("git").args(arguments.split(' ')).output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let sources = "src lua migrations proto clients/rust/src build.rs Cargo.toml Cargo.lock";
    // A test build keeps its commit until a source changes, so that committing rebuilds nothing.
    let is_test_build = std::env::var_os("CARGO_FEATURE_FAULTS").is_some();
    let head = git("rev-parse --git-path logs/HEAD");
    let head = head.filter(|path| !is_test_build && Path::new(path).exists());
    for path in sources.split(' ').chain(head.as_deref()) {
        println!("cargo::rerun-if-changed={path}");
    }
    let changes = git(&format!("--no-optional-locks status --porcelain {sources}"))?;
    let suffix = if changes.is_empty() { "" } else { "-dirty" };
    Some(git("rev-parse --short=12 HEAD")? + suffix)
}

/// Generates the server's services. Their public traits have default methods, so that adding an RPC
/// does not break other implementations. With tonic's option, CoordinationService would lose its
/// released stream types, so its later RPCs use [`add_default_method`].
struct Services;

impl prost_build::ServiceGenerator for Services {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        tonic_prost_build::configure()
            .build_transport(false)
            .codec_path("crate::rpc::codec::SmallBufferCodec")
            .generate_default_stubs(service.name != "CoordinationService")
            .service_generator()
            .generate(service, code);
    }
}

/// Makes a method of a generated service trait return UNIMPLEMENTED by default.
fn add_default_method(file: &Path, name: &str) -> Result<(), Box<dyn Error>> {
    let mut code = fs::read_to_string(file)?;
    // The client's method has the same name, but is `pub`.
    let start = code.find(&format!("  async fn {name}("));
    let end = start.and_then(|start| Some(start + code[start..].find(';')?));
    let end = end.ok_or_else(|| format!("the generated traits have no method {name}"))?;
    let body = r#" { Err(tonic::Status::unimplemented("not implemented")) }"#;
    code.replace_range(end..=end, body);
    Ok(fs::write(file, code)?)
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
        .codec_path("crate::rpc::codec::SmallBufferCodec")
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
