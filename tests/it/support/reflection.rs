//! The API's descriptors, for tests that cover every RPC or field.

use prost::Message as _;
use prost::encoding::{bytes, int64};
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto};
use std::sync::LazyLock;

static FILES: LazyLock<Vec<FileDescriptorProto>> = LazyLock::new(|| {
    let set = include_bytes!(concat!(env!("OUT_DIR"), "/claimlock_descriptor.bin"));
    let mut files = FileDescriptorSet::decode(&set[..]).unwrap().file;
    files.retain(|file| file.package() == "claimlock.v1");
    files
});

pub fn methods() -> impl Iterator<Item = &'static MethodDescriptorProto> {
    let services = FILES.iter().flat_map(|file| &file.service);
    services.flat_map(|service| &service.method)
}

/// A message of the API, by its short or qualified name.
pub fn message(name: &str) -> Option<&'static DescriptorProto> {
    let name = name.trim_start_matches(".claimlock.v1.");
    let mut messages = FILES.iter().flat_map(|file| &file.message_type);
    messages.find(|message| message.name() == name)
}

/// The value of a field, as on the wire.
#[derive(Debug, Clone)]
pub enum Value {
    Varint(i64),
    /// A string, bytes or an encoded message.
    Bytes(Vec<u8>),
    Repeated(Vec<Value>),
}

impl Value {
    pub fn encode(&self, message_name: &str, field: &str) -> Vec<u8> {
        let fields = &message(message_name).unwrap().field;
        let tag = fields
            .iter()
            .find(|one| one.name() == field)
            .unwrap()
            .number() as u32;
        let mut buffer = Vec::new();
        match self {
            Self::Varint(value) => int64::encode(tag, value, &mut buffer),
            Self::Bytes(value) => bytes::encode(tag, value, &mut buffer),
            Self::Repeated(values) => {
                buffer.extend(
                    values
                        .iter()
                        .flat_map(|one| one.encode(message_name, field)),
                );
            }
        }
        buffer
    }
}

macro_rules! conversions {
    ($($value:ident: $type:ty => $converted:expr,)*) => {$(
        impl From<$type> for Value {
            fn from($value: $type) -> Self {
                $converted
            }
        }
    )*};
}

conversions! {
    value: i64 => Self::Varint(value),
    value: &str => Self::Bytes(value.into()),
    value: String => Self::Bytes(value.into()),
    value: Vec<u8> => Self::Bytes(value),
    value: prost_types::Duration => Self::Bytes(value.encode_to_vec()),
}
