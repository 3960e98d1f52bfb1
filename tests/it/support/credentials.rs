//! Credentials of tests: a file of them, and calls that show one.

use claimlock::access::{CredentialEntry, Digest};
use claimlock::config::Settings;
use std::path::PathBuf;
use tempfile::TempDir;
use tonic::Request;

/// The token of the credential that is called so.
pub fn token_of(name: &str) -> String {
    format!("clk_{name}-of-a-test")
}

/// A call that shows a token, if there is one.
pub fn bearing<T>(token: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        let header = format!("Bearer {token}").parse().expect("plain text");
        request.metadata_mut().insert("authorization", header);
    }
    request
}

/// A table of the file.
pub fn credential(name: &str, tenants: &[&str], roles: &[&str]) -> String {
    until(name, tenants, roles, None)
}

/// The same of one that is good until a date.
pub fn until(name: &str, tenants: &[&str], roles: &[&str], expires: Option<&str>) -> String {
    let owned = |words: &[&str]| -> Vec<String> { words.iter().map(ToString::to_string).collect() };
    let table = CredentialEntry {
        name,
        digest: Digest::of(token_of(name).as_bytes()),
        tenants: &owned(tenants),
        roles: &owned(roles),
        expires: expires.map(|date| date.parse().expect("a date")),
    };
    table.to_string()
}

/// A file of credentials; gone with the value.
#[derive(Debug)]
pub struct CredentialsFile(TempDir);

impl CredentialsFile {
    pub fn new(tables: &[String]) -> Self {
        let file = Self(TempDir::new().expect("a temporary folder"));
        file.write(&tables.join("\n"));
        file
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("credentials.toml")
    }

    /// Puts another text in its place.
    pub fn write(&self, text: &str) {
        let new = self.0.path().join("new");
        std::fs::write(&new, text).expect("it can be written");
        std::fs::rename(new, self.path()).expect("it can be moved");
    }

    /// Settings that name it.
    pub fn settings(&self) -> Settings {
        Settings {
            credentials_file: Some(self.path()),
            ..Settings::default()
        }
    }
}
