//! Per-tenant overrides: the `[tenants.NAME]` tables of the configuration file.

use super::{Config, limits, quotas};
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::{RawValue, RawValues, Sources, invalid};
use claimlock_common::settings::{Origin, SettingsError, values};
use claimlock_domain::duration::{Millis, Retention};
use claimlock_domain::limits::TenantRetention;
use claimlock_domain::name::Tenant;
use claimlock_domain::quota::Quota;

pub(super) const TOPICS: &[Topic] = &[TOPIC, quotas::TOPIC];

pub(super) const TOPIC: Topic = Topic {
    heading: "Tenant overrides",
    settings: &[
        REQUIRE_ENCRYPTION,
        MAX_RETENTION,
        MAX_RESPONSE_RETENTION,
        MAX_RESPONSE_BODY,
    ],
};

const REQUIRE_ENCRYPTION: Setting = Setting::switch(
    "require-sealing",
    "Refuse to start without encryption at rest",
);

const MAX_RETENTION: Setting = Setting::new(
    "max-retention",
    "DURATION",
    "Maximum key retention, at most the global limit",
)
.if_unset("the global limit");

const MAX_RESPONSE_RETENTION: Setting = Setting::new(
    "max-response-retention",
    "DURATION",
    "Maximum response retention, at most the global max-retention",
)
.if_unset("the key retention");

const MAX_RESPONSE_BODY: Setting = Setting::new(
    "max-response-body",
    "SIZE",
    "Maximum response body size, at most the global limit",
)
.if_unset("the global limit");

/// Validates one tenant's table against the global settings, and adds it to them.
pub(super) fn add(
    sources: &mut Sources,
    settings: &mut Config,
    path: &str,
    name: &str,
    values: &RawValues,
) -> Result<(), SettingsError> {
    let tenant = Tenant::parse(name.to_owned())
        .map_err(|error| invalid("tenants", &Origin::File(path.into()), &error.why))?;
    let mut table = TenantTable {
        name,
        values,
        sources,
    };
    table.get(&REQUIRE_ENCRYPTION, |text| {
        if values::boolean(text)? && !settings.encryptor.is_on() {
            return Err("encryption at rest is off; set sealing-keys-file".to_owned());
        }
        Ok(())
    })?;
    let retention = table.retention(settings)?;
    let quota = table.quota(settings)?;
    settings.tenants.insert(tenant.clone(), retention);
    settings.quotas.tenants.insert(tenant, quota);
    Ok(())
}

struct TenantTable<'a> {
    name: &'a str,
    values: &'a RawValues,
    sources: &'a mut Sources,
}

impl TenantTable<'_> {
    fn retention(&mut self, global: &Config) -> Result<TenantRetention, SettingsError> {
        let parse = |text: &str| {
            let retention = limits::MAX_RETENTION.duration(text)?;
            if retention > global.max_retention {
                let max = humantime::format_duration(global.max_retention);
                return Err(format!("{text:?} exceeds the global max-retention, {max}"));
            }
            Ok(Retention::largest(Millis::rounded_up(retention)))
        };
        Ok(TenantRetention {
            key: self.get(&MAX_RETENTION, parse)?,
            response: self.get(&MAX_RESPONSE_RETENTION, parse)?,
        })
    }

    fn quota(&mut self, global: &Config) -> Result<Quota, SettingsError> {
        let mut quota = global.quotas.for_all.clone();
        for (setting, field) in quotas::counts(&mut quota) {
            if let Some(limit) = self.get(&setting, |text| setting.count(text))? {
                *field = (limit > 0).then_some(limit);
            }
        }
        for (setting, field) in quotas::durations(&mut quota) {
            if let Some(limit) = self.get(&setting, |text| setting.duration(text))? {
                *field = limit;
            }
        }
        let max = global.max_response_body;
        let parse = |text: &str| match limits::MAX_RESPONSE_BODY.size(text)? {
            size if size > max => Err(format!(
                "{text:?} exceeds the global max-response-body, {max} bytes"
            )),
            size => Ok(size),
        };
        quota.max_response_body = self.get(&MAX_RESPONSE_BODY, parse)?;
        Ok(quota)
    }

    fn get<T>(
        &mut self,
        setting: &Setting,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, SettingsError> {
        let Some(RawValue { text, origin }) = self.values.get(setting.name) else {
            return Ok(None);
        };
        // An unquoted dot would split the TOML key.
        let key = match self.name.contains('.') {
            true => format!("tenants.\"{}\".{}", self.name, setting.name),
            false => format!("tenants.{}.{}", self.name, setting.name),
        };
        let text = setting.trim(text);
        let value = parse(text).map_err(|problem| invalid(&key, origin, &problem))?;
        self.sources
            .record(key, Ok(text.to_owned()), origin.clone());
        Ok(Some(value))
    }
}
