//! The protobuf descriptors that are embedded in the server.

use prost::Message as _;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use prost_types::FileDescriptorSet;
use std::sync::LazyLock;

/// The services listed by reflection: the Claimlock API and the health service.
pub(super) const REFLECTED: [&[u8]; 2] = [
    include_bytes!(concat!(env!("OUT_DIR"), "/claimlock_descriptor.bin")),
    include_bytes!(concat!(env!("OUT_DIR"), "/health_descriptor.bin")),
];
/// All services, for per-method metrics.
pub(super) const DESCRIPTOR_SETS: [&[u8]; 4] = [
    REFLECTED[0],
    REFLECTED[1],
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];

/// All services and the error details.
pub(super) static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let sets = [
        &DESCRIPTOR_SETS.concat(),
        tonic_types::pb::FILE_DESCRIPTOR_SET,
    ];
    let mut pool = DescriptorPool::global();
    for set in sets {
        let added = pool.decode_file_descriptor_set(set);
        added.expect("generated descriptor sets are valid");
    }
    pool
});

pub(super) fn method_at(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = POOL.services().find(|each| each.full_name() == service)?;
    service.methods().find(|method| method.name() == name)
}

pub(super) fn is_unary(method: &MethodDescriptor) -> bool {
    !method.is_client_streaming() && !method.is_server_streaming()
}

/// The `google.rpc` types, which tools need to display error details, under their usual file names.
pub(super) fn error_details() -> FileDescriptorSet {
    let set = FileDescriptorSet::decode(tonic_types::pb::FILE_DESCRIPTOR_SET);
    let mut set = set.expect("generated descriptor sets are valid");
    for file in &mut set.file {
        if !file.name().contains('/') {
            file.name = Some(format!("google/rpc/{}", file.name()));
        }
    }
    set
}
