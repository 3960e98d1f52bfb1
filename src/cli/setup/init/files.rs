//! A deployment's files, in memory and on disk.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use claimlock_common::settings::{CONFIG_DIR, SettingsError, expand_config_dir, variable};
use claimlock_ctl::Error;

/// Contents by relative path.
#[derive(Default)]
pub(super) struct Files(pub(super) BTreeMap<String, Vec<u8>>);

impl Files {
    pub(super) fn add(&mut self, name: &str, content: impl Into<Vec<u8>>) {
        self.0.insert(name.to_owned(), content.into());
    }

    pub(super) fn add_directory(&mut self, directory: &str, files: Self) {
        for (name, content) in files.0 {
            self.add(&format!("{directory}/{name}"), content);
        }
    }

    /// Writes all files or none, to a new or empty directory.
    pub(super) fn write(&self, root: &Path) -> Result<(), Error> {
        if fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(Error::Settings(SettingsError::new(format!(
                "{} is not empty. A new deployment needs a new directory; to change an existing \
                 one, edit its files",
                root.display()
            ))));
        }
        for (written, (name, content)) in self.0.iter().enumerate() {
            if let Err(error) = create(&root.join(name), content, mode(name)) {
                for name in self.0.keys().take(written) {
                    drop(fs::remove_file(root.join(name)));
                }
                for (directory, _) in self.0.keys().filter_map(|name| name.split_once('/')) {
                    drop(fs::remove_dir(root.join(directory)));
                }
                return Err(error);
            }
        }
        Ok(())
    }
}

pub(in crate::cli) fn mode(name: &str) -> u32 {
    match name {
        "install.sh" => 0o700,
        // These have no secrets, and Prometheus's user must be able to read a copy.
        _ if name.starts_with("prometheus/") => 0o644,
        _ => 0o600,
    }
}

/// Creates a file and its private directory. Fails if the file exists.
pub(in crate::cli) fn create(path: &Path, content: &[u8], mode: u32) -> Result<(), Error> {
    let write = || -> io::Result<()> {
        let directory = path.parent().unwrap_or(path);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path)?;
        let written = file.write_all(content).and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(fs::remove_file(path)))
    };
    write().map_err(|source| Error::File {
        file: path.to_owned(),
        source,
    })
}

pub(in crate::cli) fn read(path: impl AsRef<Path>) -> Result<Vec<u8>, SettingsError> {
    let path = path.as_ref();
    claimlock_common::text_file::read(path)
        .map_err(|why| SettingsError::new(format!("cannot read {}: {why}", path.display())))
}

/// The settings of a server or client, and the files beside them that they name.
#[derive(Default)]
pub(super) struct Directory {
    pub(super) settings: toml::Table,
    pub(super) files: Files,
}

impl Directory {
    pub(super) fn set(&mut self, setting: &str, value: impl Into<toml::Value>) {
        self.settings.insert(setting.to_owned(), value.into());
    }

    /// Returns the path by which a setting refers to the file.
    pub(super) fn add_file(&mut self, name: &str, content: impl Into<Vec<u8>>) -> String {
        self.files.add(name, content);
        format!("{CONFIG_DIR}/{name}")
    }

    pub(super) fn set_file(&mut self, setting: &str, name: &str, content: impl Into<Vec<u8>>) {
        let path = self.add_file(name, content);
        self.set(setting, path);
    }

    /// The settings as variables, for files that are in `directory`.
    pub(super) fn environment(&self, directory: &str) -> String {
        let lines = self.settings.iter().map(|(name, value)| {
            // A shell needs quotes around this URL, whereas `env` and Docker would keep them.
            if name == "steps-database-url" {
                let path = shell_word(&format!("{directory}/claimlock.toml"));
                return format!("{}={path}\n", variable("config"));
            }
            let value = expand_config_dir(name, value.as_str().unwrap_or_default(), directory);
            format!("{}={}\n", variable(name), shell_word(&value))
        });
        lines.collect()
    }
}

/// Quotes only if necessary, because Docker's `--env-file` keeps quotes. `shlex` would also quote
/// the commas in a list of endpoints, and the brackets of an IPv6 address.
pub(in crate::cli) fn shell_word(text: &str) -> String {
    match text
        .chars()
        .all(|c| c.is_alphanumeric() || "_-./:,@%+[]".contains(c))
    {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
