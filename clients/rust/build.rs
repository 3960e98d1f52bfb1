//! Generates the messages from their descriptors. It needs no `protoc`.

#![allow(
    clippy::disallowed_macros,
    reason = "build scripts communicate with Cargo through stdout"
)]

use prost::Message as _;
use std::error::Error;
use std::fs;
use tonic_prost_build::FileDescriptorSet;

fn main() -> Result<(), Box<dyn Error>> {
    let descriptors = "src/generated/contract.binpb";
    println!("cargo::rerun-if-changed={descriptors}");
    tonic_prost_build::configure()
        .bytes(".")
        .build_server(false)
        .build_transport(false)
        .compile_fds(FileDescriptorSet::decode(&*fs::read(descriptors)?)?)?;
    Ok(())
}
