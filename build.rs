//! Compiles the protobuf files without `protoc` (the services, reflection descriptors and the released
//! stubs) and embeds the migrations and the commit.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "build scripts communicate with Cargo through stdout and environment variables"
)]

use protox::prost::Message as _;
use quote::ToTokens as _;
use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const FILES: [&str; 2] = [
    "claimlock/v1/coordination.proto",
    "claimlock/v1/admin.proto",
];
const RELEASED: &str = "src/compat/contract.binpb";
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
        .extern_path(".claimlock.v1", "::claimlock_client::internal::proto")
        .codec_path(CODEC)
        .build_client(false)
        .build_transport(false)
        .compile_fds(descriptors)?;
    compile_released(&out.join("released"))?;
    compile_health(&out)?;
    fs::write(out.join("migrations.rs"), list_migrations()?)?;
    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    // `cargo run` passes this on to the server, which warns about unknown CLAIMLOCK_ variables.
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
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
    let sources = "src lua migrations proto clients/rust/src build.rs Cargo.toml Cargo.lock :!*.md";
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

/// Generates `claimlock::rpc::proto` as release 0.3.0 had it.
fn compile_released(out: &Path) -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={RELEASED}");
    fs::create_dir_all(out)?;
    let descriptors = tonic_prost_build::FileDescriptorSet::decode(&*fs::read(RELEASED)?)?;
    prost_build::Config::new()
        .bytes(["."])
        .out_dir(out)
        .service_generator(Box::new(ReleasedServices))
        .compile_fds(descriptors)?;
    Ok(())
}

/// In the released traits, `watch_lock` and the methods of AdminService have defaults. tonic's
/// option applies to a whole service, and would remove the stream types of CoordinationService.
struct ReleasedServices;

impl prost_build::ServiceGenerator for ReleasedServices {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        let mut generated = String::new();
        tonic_prost_build::configure()
            .build_transport(false)
            .codec_path(CODEC)
            .generate_default_stubs(service.name == "AdminService")
            .service_generator()
            .generate(service, &mut generated);
        let mut file = syn::parse_file(&generated).expect("tonic generates valid code");
        syn::visit_mut::visit_file_mut(self, &mut file);
        code.push_str(&file.to_token_stream().to_string());
    }
}

impl syn::visit_mut::VisitMut for ReleasedServices {
    fn visit_trait_item_fn_mut(&mut self, method: &mut syn::TraitItemFn) {
        if method.sig.ident == "watch_lock" {
            method.default = Some(syn::parse_quote!({
                Err(tonic::Status::unimplemented("not implemented"))
            }));
        }
    }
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
