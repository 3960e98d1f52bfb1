//! The Helm chart's values, and the Secret that they refer to.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::Init;
use super::certificate::parse_host;
use super::files::{Directory, Files};
use claimlock_common::settings::{expand_config_dir, variable};

pub(in crate::cli) const SECRET_FILE: &str = "kubernetes/secret.json";
const SECRET: &str = "claimlock";
/// Where pods find the files that `config` and the URLs name.
const MOUNT_PATH: &str = "/run/secrets/deployment";

pub(super) fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    match (1..=63).contains(&text.len())
        && text.chars().all(is_valid)
        && text.trim_matches('-') == text
    {
        true => Ok(text.to_owned()),
        false => Err("expected up to 63 lowercase letters, digits and inner hyphens"),
    }
}

/// The clients' address. The cluster IP would send them to a failed node for longer than a lease.
pub(super) fn headless_service(namespace: &str) -> String {
    format!("claimlock-headless.{namespace}.svc")
}

/// Every DNS name of the chart's two Services, in a cluster with the default domain.
pub(in crate::cli) fn service_names(namespace: &str) -> Vec<String> {
    let names = ["claimlock", "claimlock-headless"].map(|service| {
        [
            service.to_owned(),
            format!("{service}.{namespace}"),
            format!("{service}.{namespace}.svc"),
            format!("{service}.{namespace}.svc.cluster.local"),
        ]
    });
    // A namespace may be a number, which cannot end a DNS name.
    let names = names.as_flattened().iter();
    names.filter_map(|name| parse_host(name).ok()).collect()
}

/// Returns the user's remaining steps.
pub(super) fn add(
    init: &Init,
    namespace: &str,
    server: Directory,
    files: &mut Files,
) -> Vec<String> {
    let mut values = json!({
        "fullnameOverride": "claimlock",
        "replicas": 2,
        "metrics": {"serviceMonitor": {"enabled": true}, "alerts": {"enabled": true}},
        "extraVolumes": [{"name": "deployment", "projected": {"defaultMode": 0o440, "sources": [{"secret": {"name": SECRET}}]}}],
        "extraVolumeMounts": [{"name": "deployment", "mountPath": MOUNT_PATH, "readOnly": true}],
    });
    let mut variables = Vec::new();
    for (setting, value) in &server.settings {
        let text = expand_config_dir(setting, value.as_str().unwrap_or_default(), MOUNT_PATH);
        let file = json!({"name": SECRET, "key": text.rsplit('/').next()});
        match setting.as_str() {
            "redis-url-file" => values["redis"]["urlSecret"] = file,
            "redis-password-file" => values["redis"]["passwordSecret"] = file,
            "redis-ca-file" => values["redis"]["caSecret"] = file,
            // The chart's clientCertSecret has the same keys as the server's certificate.
            "redis-cert-file" | "redis-key-file" => {
                variables.push(json!({"name": variable(setting), "value": text}))
            }
            "credentials-file" => values["auth"]["credentialsSecret"] = file,
            "sealing-keys-file" => values["encryption"]["keysSecret"] = file,
            "tls-cert-file" | "tls-key-file" => values["tls"]["certSecret"]["name"] = SECRET.into(),
            "ledger-url" => values["ledger"]["url"] = text.into(),
            _ if value.is_str() => values["config"][setting] = text.into(),
            _ => values["config"][setting] = json!(value),
        }
    }
    values["extraEnv"] = variables.into();
    let data =
        (server.files.0.iter()).map(|(name, content)| (name, BASE64_STANDARD.encode(content)));
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": SECRET, "namespace": namespace},
        "data": Value::from_iter(data),
    });
    files.add(SECRET_FILE, format!("{secret:#}\n"));
    files.add(
        "kubernetes/values.yaml",
        yaml(&values, 0).trim_start().to_owned() + "\n",
    );
    vec![
        // `create`, because `apply` would replace another deployment's encryption key.
        format!(
            "Create the Secret, and install the chart with your registry's image:\n     \
             kubectl create namespace {namespace}\n     \
             kubectl create -f {}\n     \
             helm install claimlock deploy/helm/claimlock -n {namespace} -f {} --set image.repository=IMAGE",
            init.path(SECRET_FILE),
            init.path("kubernetes/values.yaml")
        ),
        "The alerts need the Prometheus Operator. In values.yaml, give them and the serviceMonitor the\n   \
         labels that your Prometheus selects. Page someone for severity=critical."
            .to_owned(),
    ]
}

/// Writes objects as blocks, and all other values as JSON, which YAML includes.
fn yaml(value: &Value, indent: usize) -> String {
    let Value::Object(fields) = value else {
        return format!(" {value}");
    };
    let lines = fields
        .iter()
        .map(|(key, value)| format!("\n{:indent$}{key}:{}", "", yaml(value, indent + 2)));
    lines.collect()
}
