//! Generates the current and the released messages from their descriptors. It needs no `protoc`.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "build scripts communicate with Cargo through stdout and environment variables"
)]

use prost::Message as _;
use std::error::Error;
use std::fs;
use std::path::PathBuf;
use tonic_prost_build::FileDescriptorSet;

fn main() -> Result<(), Box<dyn Error>> {
    for directory in ["generated", "compat"] {
        let descriptors = format!("src/{directory}/contract.binpb");
        println!("cargo::rerun-if-changed={descriptors}");
        let out = PathBuf::from(std::env::var("OUT_DIR")?).join(directory);
        fs::create_dir_all(&out)?;
        tonic_prost_build::configure()
            .bytes(".")
            .build_server(false)
            .build_transport(false)
            .out_dir(out)
            .compile_fds(FileDescriptorSet::decode(&*fs::read(descriptors)?)?)?;
    }
    Ok(())
}
