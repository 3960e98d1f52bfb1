//! Compiles Claimlock's contract, and as much of the others' as is called.

#![expect(clippy::disallowed_macros, reason = "Cargo reads the output")]

use std::error::Error;

const CONTRACT: &str = "../../../proto";
const OTHERS: &str = "proto";

fn main() -> Result<(), Box<dyn Error>> {
    for folder in [CONTRACT, OTHERS] {
        println!("cargo::rerun-if-changed={folder}");
    }
    let files = [
        "claimlock/v1/coordination.proto",
        "collector.proto",
        "lease.proto",
        "lock.proto",
    ];
    let descriptors = protox::compile(files, [CONTRACT, OTHERS])?;
    tonic_prost_build::configure()
        .bytes(".")
        .generate_default_stubs(true)
        .compile_fds(descriptors)?;
    Ok(())
}
