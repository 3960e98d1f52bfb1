//! Reads every file of settings, keys and secrets, whichever editor or shell saved it.

use std::io;
use std::path::Path;

pub use claimlock_client::internal::text_file::{
    MAX_FILE, NotText, decode, read, read_at_most, read_to_string,
};

/// Reads a secret without its trailing line breaks. Spaces can be part of a password.
pub fn read_secret(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read_to_string(path)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}
