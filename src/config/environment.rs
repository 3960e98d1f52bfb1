//! Checks for unknown `CLAIMLOCK_` variables.

use claimlock_common::settings::{PREFIX, SettingsError, Warning};
use std::ffi::OsString;

/// Variables that clients read, or that `once` and `lock` set for a job. `serve` ignores them.
pub(crate) const CLIENT_VARIABLES: [&str; 17] = [
    "CLAIMLOCK_ENDPOINT",
    "CLAIMLOCK_TENANT",
    "CLAIMLOCK_CREDENTIAL",
    "CLAIMLOCK_CREDENTIAL_FILE",
    "CLAIMLOCK_CA_FILE",
    "CLAIMLOCK_CLIENT_CERT_FILE",
    "CLAIMLOCK_CLIENT_KEY_FILE",
    "CLAIMLOCK_CALL_TIMEOUT",
    "CLAIMLOCK_KEY",
    "CLAIMLOCK_SCOPE",
    "CLAIMLOCK_CHECKPOINT",
    "CLAIMLOCK_RESOURCE",
    "CLAIMLOCK_TOKEN",
    "CLAIMLOCK_FENCING_TOKEN",
    "CLAIMLOCK_FENCING_TOKENS",
    "CLAIMLOCK_ATTEMPT",
    "CLAIMLOCK_TAKEN_OVER",
];

pub(super) const UNKNOWN: &str =
    "unknown environment variables are ignored; claimlock serve --help lists the known ones";
pub(super) const MISSPELT: &str =
    "is not a setting, and has no effect; rename or remove the variable";
const KUBERNETES: &str = "Kubernetes service link variables are ignored; \
                          set enableServiceLinks: false in the pod spec to remove them";

/// Ignoring this variable could shorten the token retention, and a late retry would then run again.
pub(super) fn refuse_removed_variable() -> Result<(), SettingsError> {
    match std::env::var_os("CLAIMLOCK_MEMORY") {
        None => Ok(()),
        Some(_) => Err(SettingsError::new(
            "CLAIMLOCK_MEMORY is not a setting; rename it to CLAIMLOCK_TOKEN_RETENTION",
        )),
    }
}

/// Warns about variables that resemble one of `known`, and other unknown ones that start with
/// [`PREFIX`]. Values may be secrets and are omitted.
pub(super) fn unknown_variables(
    environment: impl Iterator<Item = (OsString, OsString)>,
    known: &[String],
) -> Vec<Warning> {
    let mut misspelt = Vec::new();
    let mut unknown = Vec::new();
    let mut injected = Vec::new();
    for (name, value) in environment {
        let name = name.to_string_lossy().into_owned();
        if known.contains(&name) || CLIENT_VARIABLES.contains(&&*name) {
            continue;
        }
        let has_prefix = name.starts_with(PREFIX);
        if has_prefix && is_injected_by_kubernetes(&name, &value.to_string_lossy()) {
            injected.push(name);
        } else if let Some(intended) = near_miss(&name, known) {
            misspelt.push(format!("{name} (did you mean {intended}?)"));
        } else if has_prefix {
            unknown.push(name);
        }
    }
    [
        (misspelt, MISSPELT),
        (unknown, UNKNOWN),
        (injected, KUBERNETES),
    ]
    .into_iter()
    .filter(|(variables, _)| !variables.is_empty())
    .map(|(mut variables, advice)| {
        variables.sort();
        Warning {
            about: variables,
            advice,
        }
    })
    .collect()
}

/// The closest of `known` that is at most two edits from `name`, ignoring case and a `_FILE` suffix.
fn near_miss<'a>(name: &str, known: &'a [String]) -> Option<&'a String> {
    const MAX_EDITS: usize = 2;
    let name = name.to_ascii_uppercase();
    let edits = |a: &str, b: &str| match a.len().abs_diff(b.len()) {
        0..=MAX_EDITS => strsim::osa_distance(a, b),
        difference => difference,
    };
    let stem = name.trim_end_matches("_FILE");
    let candidates = known
        .iter()
        .filter(|it| edits(&name, it).min(edits(stem, it.trim_end_matches("_FILE"))) <= MAX_EDITS);
    candidates.min_by_key(|it| edits(&name, it))
}

/// For a service named `claimlock` or `claimlock-…`, every pod of the namespace gets
/// `…_SERVICE_HOST`, `…_SERVICE_PORT[_NAME]`, `…_PORT=tcp://…` and `…_PORT_7420_TCP[_…]`.
fn is_injected_by_kubernetes(name: &str, value: &str) -> bool {
    let is_url = ["tcp://", "udp://", "sctp://"]
        .iter()
        .any(|scheme| value.starts_with(scheme));
    let names_a_port = name.split_once("_PORT_").is_some_and(|(_, rest)| {
        let (number, protocol) = rest.split_once('_').unwrap_or((rest, ""));
        number.parse::<u16>().is_ok()
            && ["TCP", "UDP", "SCTP"]
                .iter()
                .any(|known| protocol.starts_with(known))
    });
    name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
        || (name.ends_with("_PORT") && is_url)
        || names_a_port
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(variables: &[(&str, &str)]) -> Vec<Warning> {
        let environment = variables
            .iter()
            .map(|(name, value)| (name.into(), value.into()));
        unknown_variables(environment, &["CLAIMLOCK_GRPC_ADDR".to_owned()])
    }

    #[test]
    fn known_and_foreign_names_are_no_reason_to_warn() {
        let mut variables = vec![
            ("CLAIMLOCK_GRPC_ADDR", "x"),
            ("PATH", "/bin"),
            ("CLAIMLOCKER", "x"),
        ];
        variables.extend(CLIENT_VARIABLES.iter().map(|name| (*name, "x")));
        assert_eq!(warnings(&variables), []);
    }

    #[test]
    fn unknown_variable_hides_its_value() {
        let found = warnings(&[
            ("CLAIMLOCK_REDIS_PASSWORD", "secret"),
            ("CLAIMLOCK_A", "tcp://x"),
        ]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].about, ["CLAIMLOCK_A", "CLAIMLOCK_REDIS_PASSWORD"]);
        assert!(!found[0].to_string().contains("secret"));
    }

    #[test]
    fn kubernetes_variables_share_one_warning() {
        let injected = [
            ("CLAIMLOCK_GRPC_PORT", "tcp://10.0.0.1:7420"),
            ("CLAIMLOCK_PORT", "tcp://10.0.0.1:7420"),
            ("CLAIMLOCK_PORT_7420_TCP", "tcp://10.0.0.1:7420"),
            ("CLAIMLOCK_PORT_7420_TCP_ADDR", "10.0.0.1"),
            ("CLAIMLOCK_PORT_7420_TCP_PORT", "7420"),
            ("CLAIMLOCK_PORT_7420_TCP_PROTO", "tcp"),
            ("CLAIMLOCK_SERVICE_HOST", "10.0.0.1"),
            ("CLAIMLOCK_SERVICE_PORT", "7420"),
            ("CLAIMLOCK_SERVICE_PORT_GRPC", "7420"),
        ];
        let found = warnings(&injected);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].about.len(), injected.len(), "{found:?}");
        assert!(found[0].advice.contains("enableServiceLinks"));
        assert_eq!(warnings(&[("CLAIMLOCK_PORT", "7420")])[0].advice, UNKNOWN);
    }
}
