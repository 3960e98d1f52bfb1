//! Credentials files and bearer tokens.

use claimlock::testing::Config;
use claimlock::testing::{CredentialEntry, Digest};
use std::path::PathBuf;
use tempfile::TempDir;
use tonic::Request;

/// The token of the credential with this name.
pub fn token_of(name: &str) -> String {
    format!("clk_{name}-of-a-test")
}

/// A request with an optional bearer token.
pub fn with_bearer<T>(token: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        let header = format!("Bearer {token}").parse().unwrap();
        request.metadata_mut().insert("authorization", header);
    }
    request
}

/// A `[[credential]]` table.
pub fn credential(name: &str, tenants: &[&str], roles: &[&str]) -> String {
    expiring(name, tenants, roles, None)
}

pub fn expiring(name: &str, tenants: &[&str], roles: &[&str], expires: Option<&str>) -> String {
    let owned = |words: &[&str]| -> Vec<String> { words.iter().map(ToString::to_string).collect() };
    let table = CredentialEntry {
        name,
        digest: Digest::of(token_of(name).as_bytes()),
        tenants: &owned(tenants),
        roles: &owned(roles),
        expires: expires.map(|date| date.parse().unwrap()),
    };
    table.to_string()
}

/// A credentials file; deleted on drop.
#[derive(Debug)]
pub struct CredentialsFile(TempDir);

impl CredentialsFile {
    pub fn new(tables: &[String]) -> Self {
        let file = Self(TempDir::new().unwrap());
        file.write(&tables.join("\n"));
        file
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("credentials.toml")
    }

    /// Replaces the file atomically.
    pub fn write(&self, text: &str) {
        let new = self.0.path().join("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(new, self.path()).unwrap();
    }

    pub fn settings(&self) -> Config {
        Config {
            credentials_file: Some(self.path()),
            ..Config::default()
        }
    }
}
