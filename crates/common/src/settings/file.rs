//! Reads settings from the TOML configuration file.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, PoisonError};

use percent_encoding::utf8_percent_encode;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::setting::{Setting, Topic, settings};
use super::sources::{RawValue, RawValues, invalid};
use super::{Origin, SettingsError, client, steps};
use crate::settings::URL_VALUE;
use crate::text_file;

pub const CONFIG: Setting = Setting::new(
    "config",
    "PATH",
    "TOML configuration file. Keys are flag names without the leading dashes, and client settings \
     go in the [client] table. Paths are relative to the working directory, or to the file if \
     they start with `$CONFIG_DIR/`",
);

pub const FILE: Topic = Topic {
    heading: "File",
    settings: &[CONFIG],
};

/// The keys of the `[client]` table.
pub(crate) const CLIENT_TABLE: &[Topic] = &[client::TOPIC, steps::TOPIC];

/// The keys that the server reads.
#[derive(Clone, Copy)]
pub struct ServerLayout {
    /// Those outside any table.
    pub settings: &'static [Topic],
    /// Those of each `[tenants.NAME]` table.
    pub tenant: &'static [Topic],
}

/// Stands for the configuration file's directory, so that it can be moved with the files it names.
pub const CONFIG_DIR: &str = "$CONFIG_DIR";

/// Replaces [`CONFIG_DIR`] at the start of a path, which may be a URL's parameter.
pub fn expand_config_dir(setting: &str, text: &str, directory: &str) -> String {
    match (
        setting.rsplit('-').next(),
        text.strip_prefix(&format!("{CONFIG_DIR}/")),
    ) {
        (Some("file" | "dir"), Some(rest)) => format!("{directory}/{rest}"),
        (Some("url"), _) if text.contains("://") => {
            let directory = utf8_percent_encode(directory, URL_VALUE);
            text.replace(&format!("={CONFIG_DIR}/"), &format!("={directory}/"))
        }
        _ => text.to_owned(),
    }
}

#[derive(Default)]
pub struct ConfigFile {
    pub path: String,
    pub server: RawValues,
    pub client: RawValues,
    pub tenants: BTreeMap<String, RawValues>,
}

/// A byte offset in the file, and a message. It never quotes a value, which may be a secret.
type ParseError = (usize, String);

impl ConfigFile {
    /// Reads the file that `--config` names. Without one, the result is empty.
    /// Without a `layout`, it reads only the `[client]` table.
    pub fn read(flags: &RawValues, layout: Option<ServerLayout>) -> Result<Self, SettingsError> {
        let name = CONFIG.name;
        let Some(RawValue { text, origin }) = flags.get(name) else {
            return Ok(Self::default());
        };
        let path = CONFIG.trim(text);
        let text = read_once(path)
            .map_err(|error| invalid(name, origin, &format!("cannot read {path:?}: {error}")))?;
        Self::parse(path, &text, layout).map_err(|(offset, message)| {
            let before = text.bytes().take(offset);
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            SettingsError::new(format!("file {path}, line {line}: {message}"))
        })
    }

    fn parse(path: &str, text: &str, layout: Option<ServerLayout>) -> Result<Self, ParseError> {
        let root = DeTable::parse(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            (offset, error.message().to_owned())
        })?;
        let root = root.get_ref();
        let mut file = Self {
            path: path.to_owned(),
            ..Self::default()
        };
        if let Some(client) = root.get("client") {
            file.client = values(path, table(client)?, CLIENT_TABLE, &[])?;
        }
        let Some(layout) = layout else {
            return Ok(file);
        };
        file.server = values(path, root, layout.settings, &["tenants", "client"])?;
        if let Some(all) = root.get("tenants") {
            for (name, tenant) in table(all)? {
                let values = values(path, table(tenant)?, layout.tenant, &[])?;
                file.tenants.insert(name.get_ref().to_string(), values);
            }
        }
        Ok(file)
    }
}

/// A command loads its settings in several places. A pipe, as in `--config <(sops -d file)`, would
/// be empty the second time, and the command would then use the default server and tenant.
fn read_once(path: &str) -> io::Result<String> {
    static TEXTS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
    if !texts.contains_key(path) {
        texts.insert(path.to_owned(), text_file::read_to_string(path)?);
    }
    Ok(texts[path].clone())
}

fn table<'a>(value: &'a Spanned<DeValue<'_>>) -> Result<&'a DeTable<'a>, ParseError> {
    let table = value.get_ref().as_table();
    table.ok_or_else(|| (value.span().start, "expected a table".to_owned()))
}

/// The values of `table`, whose keys must be settings of `topics` or one of `subtables`.
fn values(
    path: &str,
    table: &DeTable<'_>,
    topics: &[Topic],
    subtables: &[&'static str],
) -> Result<RawValues, ParseError> {
    let names = || settings(topics).map(|setting| setting.name);
    let mut values = RawValues::new();
    let mut directory = std::fs::canonicalize(path).unwrap_or_else(|_| path.into());
    directory.pop();
    for (key, value) in table {
        let (offset, key) = (key.span().start, &**key.get_ref());
        if subtables.contains(&key) {
            continue;
        }
        let setting = settings(topics).find(|setting| setting.name == key);
        let setting = setting.ok_or_else(|| {
            let known: Vec<_> = names().chain(subtables.iter().copied()).collect();
            let known = known.join("`, `");
            (
                offset,
                format!("unknown field `{key}`, expected one of `{known}`"),
            )
        })?;
        let name = setting.name;
        let text = match value.get_ref() {
            DeValue::Array(items) if setting.repeatable => {
                let items: Option<Vec<_>> = items.iter().map(|i| scalar(i.get_ref())).collect();
                items.map(|items| items.join(","))
            }
            value => scalar(value),
        };
        let text =
            text.ok_or_else(|| (offset, format!("{name}: expected a string or a number")))?;
        let text = expand_config_dir(name, &text, &directory.to_string_lossy());
        let origin = Origin::File(path.into());
        values.insert(name, RawValue { text, origin });
    }
    Ok(values)
}

/// Accepts any scalar type. The setting's own parser validates the text later.
fn scalar(value: &DeValue<'_>) -> Option<String> {
    Some(match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .ok()?
            .to_string(),
        DeValue::Float(number) => number.as_str().parse::<f64>().ok()?.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        _ => return None,
    })
}
