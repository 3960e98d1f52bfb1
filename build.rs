//! Compiles the protobuf files without `protoc` (server code, reflection descriptors and the Rust
//! client's code), embeds the migrations and preprocesses the Lua scripts to save startup time.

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

#[path = "src/store/preprocess.rs"]
mod preprocess;

const FILES: [&str; 2] = [
    "claimlock/v1/coordination.proto",
    "claimlock/v1/admin.proto",
];

/// The shared prelude of each script family.
const FAMILIES: [(&str, &[&str]); 2] = [
    (
        "claim",
        &[
            include_str!("lua/shared/base.lua"),
            include_str!("lua/shared/claim.lua"),
        ],
    ),
    (
        "lock",
        &[
            include_str!("lua/shared/base.lua"),
            include_str!("lua/shared/lock.lua"),
            include_str!("lua/shared/queue.lua"),
        ],
    ),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=src/rpc/handlers/health.proto");
    // Watch the directories, because the compiler's dependency tracking misses new files.
    println!("cargo::rerun-if-changed=migrations");
    println!("cargo::rerun-if-changed=lua");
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
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .compile_fds(descriptors)?;
    compile_health(&out)?;
    fs::write(out.join("migrations.rs"), list_migrations()?)?;
    build_scripts(&out.join("lua"))
}

/// The standard health service. It is not in `proto/`, from which the clients are generated.
fn compile_health(out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(["health.proto"], ["src/rpc/handlers"])?;
    fs::write(
        out.join("health_descriptor.bin"),
        descriptors.encode_to_vec(),
    )?;
    tonic_prost_build::configure()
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

/// Builds every script with each family's prelude. src/store/scripts.rs selects the right one.
fn build_scripts(out: &Path) -> Result<(), Box<dyn Error>> {
    for (family, shared) in FAMILIES {
        let out = out.join(family);
        fs::create_dir_all(&out)?;
        for script in fs::read_dir("lua")? {
            let script = script?.path();
            if let Some(name) = script.file_name().filter(|_| script.is_file()) {
                let text = assemble(shared, &fs::read_to_string(&script)?);
                fs::write(out.join(name), text)?;
            }
        }
    }
    Ok(())
}

/// Inserts the prelude after the shebang, which must remain the first line.
fn assemble(shared: &[&str], body: &str) -> String {
    let (shebang, body) = match body.split_once('\n') {
        Some((first, rest)) if first.starts_with("#!") => (Some(first), rest),
        _ => (None, body),
    };
    let parts: Vec<&str> = shebang
        .into_iter()
        .chain(shared.iter().copied())
        .chain([body])
        .collect();
    preprocess::wrap_for_batching(&preprocess::optimize_script(&parts.join("\n")))
}
