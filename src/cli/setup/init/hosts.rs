//! The files for instances on Linux hosts, and for their Prometheus.

use serde_json::json;

use super::Init;
use super::certificate::{Certificate, LOCAL_NAME};
use super::files::{Directory, Files};

const ALERTS: &str = include_str!("../../../../deploy/observability/alerts.yaml");
const INSTALL: &str = include_str!("install.sh");
const RELOAD: &str = include_str!("reload.sh");

/// The scripts by path. `instances` are the API's addresses, separated by spaces.
pub(in crate::cli) fn scripts(instances: &str) -> [(&'static str, String); 2] {
    [
        ("install.sh", INSTALL.replace("ADDRESSES", instances)),
        ("prometheus/reload.sh", RELOAD.to_owned()),
    ]
}

/// Returns the user's remaining steps.
pub(super) fn add(
    init: &Init,
    certificate: &Certificate,
    mut server: Directory,
    files: &mut Files,
) -> Vec<String> {
    let has_ipv6 = init.hosts.iter().any(|host| host.contains(':'));
    let any = if has_ipv6 { "[::]" } else { "0.0.0.0" };
    let (port, http_port) = (init.port, init.http_port);
    let mut client = Directory::default();
    client.set(
        "endpoint",
        match certificate.is_private() {
            true => format!("https://{LOCAL_NAME}:{port}"),
            false => init.endpoint(),
        },
    );
    if let Some(ca) = &certificate.ca {
        client.set_file("ca-file", "ca.crt", ca.clone());
    }
    let configuration = format!(
        r#"# The same on every instance. docs/configuration.md has all settings.
strict = true  # refuse all unsafe settings
grpc-addr = "{any}:{port}"
http-addr = "{any}:{http_port}"  # health and metrics, without TLS or authentication
drain-delay = "10s"  # keep serving after SIGTERM until a load balancer has noticed
drain-grace = "30s"  # exit within this time
max-connection-age = "10m"  # make clients reconnect, so that they reach new instances

{}
# For claimlock health and claimlock doctor. Server settings go above this table.
[client]
{}"#,
        server.settings, client.settings
    );
    server.files.add("claimlock.toml", configuration);
    files.add_directory("server", server.files);
    let addresses = Vec::from_iter(init.addresses(port)).join(" ");
    for (name, script) in scripts(&addresses) {
        files.add(name, script);
    }

    let targets = json!(Vec::from_iter(init.addresses(http_port)));
    let job = format!(
        "# Add each entry to the list of the same name in your prometheus.yml. Do not append this file:
# Prometheus rejects a repeated key. The rules need this job name.
rule_files:
  - claimlock-alerts.yaml
scrape_configs:
  - job_name: claimlock
    scrape_interval: 15s
    static_configs:
      - targets: {targets}
"
    );
    files.add("prometheus/claimlock-job.yaml", job);
    files.add("prometheus/claimlock-alerts.yaml", ALERTS);
    vec![
        format!(
            "Install and start the instances, over SSH:\n     {} claimlock_*.deb\n   \
             Or copy {} to each host, and run claimlock serve --config server/claimlock.toml.\n   \
             Open port {port} to applications and operators, and {http_port} only to monitoring.",
            init.path("install.sh"),
            init.path("server/")
        ),
        format!(
            "Copy {} next to your prometheus.yml, and add the entries of\n   \
             claimlock-job.yaml to that file's lists. Then load and check them:\n     \
             ssh root@PROMETHEUS_HOST sh <{}\n   \
             Page someone for severity=critical.",
            init.path("prometheus/claimlock-alerts.yaml"),
            init.path("prometheus/reload.sh")
        ),
    ]
}
