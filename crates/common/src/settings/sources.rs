//! Merges the sources of settings, parses values, and records where each one came from.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use super::setting::Setting;
use super::{EffectiveSetting, Origin, SettingsError, values};
use crate::text_file;

/// An unparsed value. It has no `Debug` because it may be a secret.
#[derive(Clone)]
pub struct RawValue {
    pub text: String,
    pub origin: Origin,
}

/// Unparsed values by setting name.
pub type RawValues = HashMap<&'static str, RawValue>;

pub struct Secret {
    pub text: String,
    /// The file that it was read from.
    pub path: Option<String>,
    /// Its source, as an error names it.
    location: String,
    origin: Origin,
}

#[derive(Default)]
pub struct Sources {
    values: RawValues,
    /// The settings read so far, for `claimlock config`.
    pub effective: Vec<EffectiveSetting>,
}

impl Sources {
    /// `flags`, which include the environment, override `file`.
    pub fn new(flags: &RawValues, file: &RawValues) -> Self {
        let mut values = file.clone();
        values.extend(flags.clone());
        Self {
            values,
            effective: Vec::new(),
        }
    }

    /// Replaces a setting's default with one that depends on the machine.
    pub fn set_default(&mut self, setting: &Setting, text: String) {
        let origin = Origin::Default;
        self.values
            .entry(setting.name)
            .or_insert(RawValue { text, origin });
    }

    pub fn origin(&self, setting: &Setting) -> Origin {
        let value = self.values.get(setting.name);
        value.map_or(Origin::Default, |value| value.origin.clone())
    }

    fn text(&self, setting: &Setting) -> Result<Option<String>, SettingsError> {
        let value = self.values.get(setting.name);
        match value.map(|value| setting.trim(&value.text)) {
            Some("") => Err(self.invalid(setting, "is empty; omit the setting to use its default")),
            Some(text) => Ok(Some(text.to_owned())),
            None => Ok(setting.default.map(str::to_owned)),
        }
    }

    /// Reads a setting that may be unset.
    pub fn optional<T>(
        &mut self,
        setting: &Setting,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, SettingsError> {
        let text = self.text(setting)?;
        let value = text.as_deref().map(parse).transpose();
        let value = value.map_err(|problem| self.invalid(setting, &problem))?;
        let shown = text.ok_or_else(|| unset(setting));
        self.record(setting.name, shown, self.origin(setting));
        Ok(value)
    }

    /// Reads a setting that has a default.
    pub fn get<T>(
        &mut self,
        setting: &Setting,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<T, SettingsError> {
        let value = self.optional(setting, parse)?;
        Ok(value.expect("the setting has a default"))
    }

    pub fn switch(&mut self, setting: &Setting) -> Result<bool, SettingsError> {
        self.get(setting, values::boolean)
    }

    pub fn count(&mut self, setting: &Setting) -> Result<u32, SettingsError> {
        self.get(setting, |text| setting.count(text))
    }

    pub fn duration(&mut self, setting: &Setting) -> Result<Duration, SettingsError> {
        self.get(setting, |text| setting.duration(text))
    }

    pub fn size(&mut self, setting: &Setting) -> Result<usize, SettingsError> {
        self.get(setting, |text| setting.size(text))
    }

    /// Reads a secret that is set inline or in a file, and records only its source.
    pub fn secret(
        &mut self,
        inline: &Setting,
        file: &Setting,
    ) -> Result<Option<Secret>, SettingsError> {
        let secret = self.find_secret(inline, file)?;
        let shown = match &secret {
            None => unset(inline),
            Some(secret) if secret.path.is_some() => format!("read from {}", file.name),
            Some(secret) => format!("hidden, from {}", secret.location),
        };
        let origin = secret.as_ref().map(|secret| secret.origin.clone());
        self.record(inline.name, Err(shown), origin.unwrap_or(Origin::Default));
        self.optional(file, values::path)?;
        Ok(secret)
    }

    /// Reads a URL that is set inline or in a file. `T`'s `Display` must redact the password,
    /// and the errors of `parse` must not quote it.
    pub fn url<T: fmt::Display>(
        &mut self,
        inline: &Setting,
        file: &Setting,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, SettingsError> {
        let url = match self.find_secret(inline, file)? {
            None => {
                self.record(inline.name, Err(unset(inline)), Origin::Default);
                None
            }
            Some(secret) => {
                let url = parse(&secret.text).map_err(|problem| {
                    invalid_at(inline.name, &secret.location, "").with_hint(&problem)
                })?;
                let shown = match secret.path {
                    None => Ok(url.to_string()),
                    Some(_) => Err(format!("{url}, read from {}", file.name)),
                };
                self.record(inline.name, shown, secret.origin);
                Some(url)
            }
        };
        self.optional(file, values::path)?;
        Ok(url)
    }

    fn find_secret(
        &self,
        inline: &Setting,
        file: &Setting,
    ) -> Result<Option<Secret>, SettingsError> {
        let location = |setting: &Setting| self.origin(setting).describe(setting.name);
        match (self.text(inline)?, self.text(file)?) {
            (Some(_), Some(_)) => Err(SettingsError::new(format!(
                "{} (from {}) and {} (from {}) are both set; remove one",
                inline.name,
                location(inline),
                file.name,
                location(file),
            ))),
            (Some(text), None) => Ok(Some(Secret {
                text,
                path: None,
                location: location(inline),
                origin: self.origin(inline),
            })),
            (None, Some(path)) => Ok(Some(Secret {
                text: read_secret(inline, &path).map_err(|problem| self.invalid(file, &problem))?,
                location: format!("file {path}, named by {}", location(file)),
                path: Some(path),
                origin: self.origin(file),
            })),
            (None, None) => Ok(None),
        }
    }

    pub fn record(
        &mut self,
        name: impl Into<Cow<'static, str>>,
        value: Result<String, String>,
        origin: Origin,
    ) {
        self.effective.push(EffectiveSetting {
            name: name.into(),
            value,
            origin,
        });
    }

    pub fn invalid(&self, setting: &Setting, problem: &str) -> SettingsError {
        invalid(setting.name, &self.origin(setting), problem)
    }

    /// Rejects `setting` if it is set and `other` is not.
    pub fn require(&self, setting: &Setting, other: &Setting) -> Result<(), SettingsError> {
        if self.values.contains_key(setting.name) && !self.values.contains_key(other.name) {
            return Err(self.invalid(setting, &format!("requires {}", other.name)));
        }
        Ok(())
    }

    /// An error for two valid values that cannot be combined. It quotes both, so not for secrets.
    pub fn conflict(&self, first: &Setting, second: &Setting, problem: &str) -> SettingsError {
        let describe = |setting: &Setting| {
            let text = self.text(setting).ok().flatten().unwrap_or_default();
            let location = self.origin(setting).describe(setting.name);
            format!("{} ({text:?} from {location})", setting.name)
        };
        SettingsError::new(format!(
            "{} and {}: {problem}",
            describe(first),
            describe(second)
        ))
    }
}

fn unset(setting: &Setting) -> String {
    match setting.if_unset {
        Some(effect) => format!("not set ({effect})"),
        None => "not set".to_owned(),
    }
}

pub fn invalid(name: &str, origin: &Origin, problem: &str) -> SettingsError {
    invalid_at(name, &origin.describe(name), problem)
}

fn invalid_at(name: &str, location: &str, problem: &str) -> SettingsError {
    SettingsError::new(format!("{name} (from {location}): {problem}"))
}

/// Reads the value of `setting` from a file.
fn read_secret(setting: &Setting, path: &str) -> Result<String, String> {
    let text =
        text_file::read_secret(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    match setting.trim(&text) {
        "" => Err(format!("{path} is empty")),
        secret => Ok(secret.to_owned()),
    }
}
