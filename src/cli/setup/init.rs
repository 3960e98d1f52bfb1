//! `claimlock init`. It builds the whole deployment in memory, so that bad input writes nothing.

pub(in crate::cli) mod certificate;
pub(in crate::cli) mod files;
pub(in crate::cli) mod hosts;
pub(in crate::cli) mod kubernetes;
mod stores;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;

use crate::access::{CredentialEntry, NewToken};
use crate::application::setup;
use crate::config::InitArgs;
use certificate::Certificate;
use claimlock_common::settings::SettingsError;
use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;
use files::{Directory, Files};

const HELP: &str = "\
Run it once for a new deployment, not on each host. It connects to nothing, prints no secret and \
overwrites no file. It ends by printing the remaining steps.

Examples:
  Two hosts, one Redis, and steps in the application's database:
    claimlock init deployment --redis-url \"$REDIS_URL\" \\
        --steps-database-url \"$DATABASE_URL\" \\
        --host claimlock-1.example.com --host claimlock-2.example.com

  The same with the Helm chart, in the namespace claimlock:
    claimlock init deployment --redis-url \"$REDIS_URL\" \\
        --steps-database-url \"$DATABASE_URL\" --kubernetes claimlock

Exit codes:
   0  success
   1  local error
   2  invalid flag or file, or the directory is not empty";

/// Write the configuration and secrets of a new deployment
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct Init {
    /// New or empty directory to write to
    directory: PathBuf,

    /// DNS name or IP address by which clients reach an instance; repeat it for each instance
    #[arg(long = "host", value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = certificate::parse_host, required_unless_present = "kubernetes")]
    hosts: Vec<String>,

    /// Write Helm values and a Secret for this namespace, instead of files for hosts
    #[arg(long, value_name = "NAMESPACE", value_parser = kubernetes::parse_namespace)]
    #[arg(conflicts_with_all = ["hosts", "port", "http_port"])]
    kubernetes: Option<String>,

    /// Port of the API
    #[arg(long, default_value_t = 7420, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,

    /// Port for health checks and metrics
    #[arg(long, value_name = "PORT", default_value_t = 7421)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    http_port: u16,

    #[command(flatten)]
    settings: InitArgs,

    /// CA certificates that verify --tls-cert-file [default: the system's]
    #[arg(long, value_name = "PATH", requires = "tls_cert_file")]
    ca_file: Option<PathBuf>,
}

impl Init {
    pub(in crate::cli) fn run(mut self) -> Result<ExitCode, Error> {
        let service = self.kubernetes.as_deref().map(kubernetes::headless_service);
        self.hosts.extend(service);
        self.validate()?;
        let settings = self.settings.load()?;
        let service_names = self.kubernetes.as_deref().map(kubernetes::service_names);
        let names = service_names.unwrap_or_else(|| self.hosts.clone());
        let certificate = match &settings.tls {
            Some(own) => Certificate::load(own, self.ca_file.as_deref(), &self.hosts)?,
            None => Certificate::create(&names)?,
        };
        let (mut files, mut steps) = (Files::default(), Vec::new());
        let (mut server, mut operator) = (Directory::default(), Directory::default());
        let mut warnings = stores::add_redis_and_ledger(&self, &settings, &mut server)?;
        let rejected = certificate.rejected_names(&names);
        if !rejected.is_empty() {
            let names = rejected.join(", ");
            warnings.push(format!("--tls-cert-file is not valid for {names}"));
        }
        match stores::add_steps(&settings, &mut server, &mut operator, &mut warnings)? {
            Some(sql) => {
                files.add(setup::FILE_NAME, sql);
                steps.push(format!(
                    "Create the tables and two roles, as PostgreSQL's administrator:\n     psql \"$ADMIN_URL\" -f {}",
                    self.path(setup::FILE_NAME)
                ));
            }
            None => warnings.push(
                "if you take payments with call_once or resumable functions, add --steps-database-url, \
                 or an unfinished payment raises no alert"
                    .into(),
            ),
        }
        let credentials = self.add_clients(&mut files, operator, &certificate)?;
        server.set_file("credentials-file", "credentials.toml", credentials);
        let key = BASE64_STANDARD.encode(rand::random::<[u8; 32]>());
        server.set_file("sealing-keys-file", "sealing-keys", format!("k1 {key}\n"));
        certificate.add_to(&mut files, &mut server);
        steps.extend(match &self.kubernetes {
            Some(namespace) => kubernetes::add(&self, namespace, server, &mut files),
            None => hosts::add(&self, &certificate, server, &mut files),
        });
        files.add(".gitignore", "*\n");
        let summary = self.summary(steps, &certificate)?;

        files.write(&self.directory)?;
        if self.hosts.len() == 1 && self.kubernetes.is_none() {
            warnings.push("with one --host, requests fail whenever that instance restarts".into());
        }
        if self.port.min(self.http_port) < 1024 {
            warnings.push("the systemd unit may not listen on a port below 1024".into());
        }
        for warning in warnings {
            output::note(format_args!("warning: {warning}"));
        }
        output::write(summary.as_bytes())?;
        Ok(ExitCode::SUCCESS)
    }

    fn validate(&self) -> Result<(), SettingsError> {
        // A misplaced URL may contain a password, and the directory's name is printed.
        if self.directory.to_string_lossy().contains("://") || self.directory.is_file() {
            return Err(SettingsError::new(
                "the first argument must be a new or empty directory",
            ));
        }
        if self.port == self.http_port {
            return Err(SettingsError::new("--port and --http-port must differ"));
        }
        for (index, host) in self.hosts.iter().enumerate() {
            if self.hosts[..index].contains(host) {
                return Err(SettingsError::new(format!("--host {host} is repeated")));
            }
        }
        Ok(())
    }

    /// Adds the application's and the operator's directories, and returns the credentials file.
    fn add_clients(
        &self,
        files: &mut Files,
        operator: Directory,
        certificate: &Certificate,
    ) -> Result<String, SettingsError> {
        let root = std::path::absolute(&self.directory).ok();
        let root = (root.as_deref().and_then(Path::to_str))
            .filter(|root| !root.contains(char::is_control))
            .ok_or_else(|| SettingsError::new("the directory's path must be printable UTF-8"))?;
        let mut entries = Vec::new();
        for (name, mut client, tenant, roles) in [
            (
                "application",
                Directory::default(),
                "default",
                &["claim", "lock"][..],
            ),
            ("operator", operator, "*", &["admin"]),
        ] {
            let token = NewToken::generate();
            let entry = CredentialEntry {
                name,
                digest: token.digest(),
                tenants: &[tenant.to_owned()],
                roles: &Vec::from_iter(roles.iter().map(ToString::to_string)),
                expires: None,
            };
            entries.push(entry.to_string());
            client.set("endpoint", self.endpoint());
            client.set("tenant", "default");
            client.set_file("credential-file", "token", format!("{}\n", token.expose()));
            if let Some(ca) = &certificate.ca {
                client.set_file("ca-file", "ca.crt", ca.clone());
            }
            let directory = format!("{}/{name}", root.trim_end_matches('/'));
            client
                .files
                .add("claimlock.env", client.environment(&directory));
            client
                .files
                .add("claimlock.toml", format!("[client]\n{}", client.settings));
            files.add_directory(name, client.files);
        }
        Ok(entries.join("\n"))
    }

    fn addresses(&self, port: u16) -> impl Iterator<Item = String> {
        self.hosts.iter().map(move |host| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        })
    }

    /// Clients fail over among these URLs, so they need no load balancer.
    fn endpoint(&self) -> String {
        Vec::from_iter(self.addresses(self.port).map(|it| format!("https://{it}"))).join(",")
    }

    /// A path in the deployment, for a shell command.
    fn path(&self, name: &str) -> String {
        files::shell_word(&self.directory.join(name).to_string_lossy())
    }

    fn summary(&self, mut steps: Vec<String>, certificate: &Certificate) -> Result<String, Error> {
        let (root, expiry) = (self.path(""), certificate.expiry()?);
        steps.push(format!(
            "Give {} to your application, and set the variables in its claimlock.env.\n   \
             Correct the paths there if you move it.",
            self.path("application/")
        ));
        steps.push(format!(
            "Give {} to the on-call engineer, never to a server. For example:\n     \
             claimlock claims ls --config {}",
            self.path("operator/"),
            self.path("operator/claimlock.toml")
        ));
        steps.push(format!(
            "Back up all of {root} in a secret store. Stored responses cannot be replayed\n   \
             without its encryption key, sealing-keys."
        ));
        steps.push(match certificate.is_private() {
            true => format!(
                "The certificate expires at {expiry}. Renewing it needs ca/ca.key:\n     \
                 claimlock renew-certificate {root}"
            ),
            false => format!("The certificate expires at {expiry}. Renew it with its issuer."),
        });
        let steps = steps
            .iter()
            .zip(1..)
            .map(|(step, n)| format!("\n{n}. {step}\n"));
        Ok(format!(
            "Wrote {root}. The remaining steps:\n{}",
            String::from_iter(steps)
        ))
    }
}
