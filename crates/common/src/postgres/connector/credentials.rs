//! The password and certificates of a connection. Files are re-read for each connection, so they
//! can be rotated without a restart.

use super::super::tls::{self, Tls, TlsError};
use crate::postgres::connection_string::{ConnectionString, PASSWORD_FILE};
use crate::text_file;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The credentials for one connection.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) tls: Tls,
    password: Option<Vec<u8>>,
    /// The content of libpq's password file.
    passfile: String,
}

impl Credentials {
    /// The password for a host, port, database and user.
    pub(super) fn password(&self, key: [&str; 4]) -> Option<Vec<u8>> {
        (self.password.clone()).or_else(|| find_password(&self.passfile, key).map(Vec::from))
    }
}

/// Where the credentials come from.
pub(super) struct CredentialSource {
    tls: tls::Settings,
    password_file: Option<PathBuf>,
    passfile: Option<PathBuf>,
    /// Used for any file that has become unreadable, as it may be during a rotation.
    last: Mutex<Credentials>,
    /// Keeps a slow reload from overwriting the result of a later one.
    reloading: Mutex<()>,
}

impl CredentialSource {
    /// `password` overrides the one in `parameters`.
    pub(super) fn new(
        parameters: &ConnectionString,
        password: Option<&str>,
        tls: tls::Settings,
    ) -> Result<Self, TlsError> {
        let password = (password.map(str::as_bytes)).or(parameters.get_bytes("password"));
        Ok(Self {
            last: Mutex::new(Credentials {
                tls: tls.load()?,
                password: password.map(Vec::from),
                passfile: String::new(),
            }),
            reloading: Mutex::default(),
            tls,
            password_file: parameters.get(PASSWORD_FILE).map(PathBuf::from),
            passfile: (parameters.get("passfile").map(PathBuf::from))
                .filter(|_| password.is_none()),
        })
    }

    pub(super) async fn load(self: &Arc<Self>) -> Credentials {
        if self.password_file.is_some() || self.passfile.is_some() || self.tls.has_files() {
            let source = self.clone();
            // Fails only at shutdown.
            let _ = tokio::task::spawn_blocking(move || source.reload()).await;
        }
        self.last.lock().expect("mutex poisoned").clone()
    }

    fn reload(&self) {
        let _reloading = self.reloading.lock().expect("mutex poisoned");
        let password = self.password_file.as_deref();
        let password = password.and_then(|path| read(path, text_file::read_secret));
        let passfile = self.passfile.as_deref();
        let passfile = passfile.and_then(|path| read(path, text_file::read_to_string));
        let tls = self.tls.has_files().then(|| self.tls.load());
        let mut last = self.last.lock().expect("mutex poisoned");
        if let Some(password) = password.filter(|text| !text.is_empty()) {
            last.password = Some(password.into_bytes());
        }
        if let Some(passfile) = passfile.filter(|text| !text.is_empty()) {
            last.passfile = passfile;
        }
        match tls {
            Some(Ok(tls)) => last.tls = tls,
            Some(Err(error)) => tracing::debug!(%error, "cannot reload ledger certificates"),
            None => {}
        }
    }
}

/// Returns `None` if the file is unreadable.
fn read<'a, T>(path: &'a Path, reader: impl FnOnce(&'a Path) -> io::Result<T>) -> Option<T> {
    // A pipe can be read only once, and opening it again would block.
    if path.exists() && !path.is_file() {
        return None;
    }
    reader(path)
        .inspect_err(|error| tracing::debug!(?path, %error, "cannot read ledger password file"))
        .ok()
}

/// The password of the first matching `host:port:database:user:password` line.
fn find_password(passfile: &str, key: [&str; 4]) -> Option<String> {
    passfile
        .lines()
        .filter(|line| !line.starts_with('#'))
        .find_map(|line| {
            let mut rest = line;
            for wanted in key {
                let is_wildcard = rest.starts_with("*:");
                let (field, after) = take_field(rest);
                rest = after.filter(|_| is_wildcard || field == wanted)?;
            }
            Some(take_field(rest).0)
        })
}

/// Reads up to the first unescaped colon. Also returns the text after the colon, if there is one.
fn take_field(line: &str) -> (String, Option<&str>) {
    let mut field = String::new();
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            ':' => return (field, Some(chars.as_str())),
            '\\' => field.push(chars.next().unwrap_or(c)),
            _ => field.push(c),
        }
    }
    (field, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_passfile_line_wins() {
        for (passfile, expected) in [
            ("\\:\\:1:5432:d:u:a\\:b\\\\:c\r\n", Some("a:b\\")),
            ("#*:*:*:*:a\n*:1:*:*:b\n*:*:d:*:c\n*:*:*:*:d", Some("c")),
            ("\\*:*:*:*:a", None),
            ("*:*:*:u", None),
        ] {
            let found = find_password(passfile, ["::1", "5432", "d", "u"]);
            assert_eq!(found.as_deref(), expected, "{passfile}");
        }
    }
}
