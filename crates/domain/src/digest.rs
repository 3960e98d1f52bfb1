//! The SHA-256 digests that every claim needs. They use `ring`, because `sha2` is much slower on
//! processors without SHA instructions.

use ring::digest::{Context, SHA256};

/// Hashes parts, each prefixed with its length, so that different lists never have the same input.
pub(super) struct PartHasher(Context);

impl PartHasher {
    pub(super) const OUTPUT_BYTES: usize = 32;

    pub(super) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub(super) fn add(&mut self, part: &[u8]) {
        self.add_with(part.len() as u64, |hash| hash.update(part));
    }

    /// `write` must write `len` bytes.
    pub(super) fn add_with(&mut self, len: u64, write: impl FnOnce(&mut Context)) {
        self.0.update(&len.to_be_bytes());
        write(&mut self.0);
    }

    pub(super) fn finish(self) -> [u8; Self::OUTPUT_BYTES] {
        let digest = self.0.finish();
        digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}
