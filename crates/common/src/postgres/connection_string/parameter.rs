//! libpq's connection parameters, their environment variables, and the values that Claimlock
//! supports.

use Values::{Any, Integer, OneOf, Unsupported};

/// Not a libpq parameter: it carries `--ledger-password-file` to the connector.
pub const PASSWORD_FILE: &str = "password_file";

/// A connection parameter.
pub struct Parameter {
    pub name: &'static str,
    /// The environment variable that supplies its default.
    pub(crate) variable: Option<&'static str>,
    values: Values,
}

enum Values {
    Any,
    Integer,
    /// Case-insensitive.
    OneOf(&'static [&'static str]),
    Unsupported,
}

impl Parameter {
    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        PARAMETERS.iter().find(|parameter| parameter.name == name)
    }

    pub fn is_secret(&self) -> bool {
        ["password", "_secret", "_key"]
            .iter()
            .any(|suffix| self.name.ends_with(suffix))
    }

    /// Fails if the value cannot be honoured. The error omits the value, which may be a misplaced
    /// password.
    pub(crate) fn check(&self, value: &str) -> Result<(), String> {
        let name = self.name;
        match self.values {
            // An empty value selects the default, which for sslmode would allow plaintext.
            _ if value.is_empty() && name != "sslmode" => Ok(()),
            Any => Ok(()),
            Integer if value.trim().parse::<i32>().is_ok() => Ok(()),
            Integer => Err(format!("{name} must be an integer")),
            OneOf(known) if known.iter().any(|known| known.eq_ignore_ascii_case(value)) => Ok(()),
            OneOf(known) => Err(format!(
                "unsupported {name}; expected one of: {}",
                known.join(", ")
            )),
            Unsupported => Err(format!("{name} is not supported")),
        }
    }
}

const fn parameter(name: &'static str, variable: &'static str, values: Values) -> Parameter {
    Parameter {
        name,
        variable: if variable.is_empty() {
            None
        } else {
            Some(variable)
        },
        values,
    }
}

#[rustfmt::skip]
pub static PARAMETERS: &[Parameter] = &[
    parameter("service", "PGSERVICE", Any),
    parameter("host", "PGHOST", Any),
    parameter("hostaddr", "PGHOSTADDR", Any),
    parameter("port", "PGPORT", Any),
    parameter("dbname", "PGDATABASE", Any),
    parameter("user", "PGUSER", Any),
    parameter("password", "PGPASSWORD", Any),
    parameter("passfile", "PGPASSFILE", Any),
    parameter(PASSWORD_FILE, "", Any),
    parameter("options", "PGOPTIONS", Any),
    parameter("application_name", "PGAPPNAME", Any),
    parameter("fallback_application_name", "", Any),
    parameter("connect_timeout", "PGCONNECT_TIMEOUT", Integer),
    parameter("tcp_user_timeout", "", Integer),
    parameter("keepalives", "", Integer),
    parameter("keepalives_idle", "", Integer),
    parameter("keepalives_interval", "", Integer),
    parameter("keepalives_count", "", Integer),
    // The other values select a server that cannot write.
    parameter("target_session_attrs", "PGTARGETSESSIONATTRS", OneOf(&["any", "read-write", "primary"])),
    parameter("load_balance_hosts", "PGLOADBALANCEHOSTS", OneOf(&["disable", "random"])),
    parameter("channel_binding", "PGCHANNELBINDING", OneOf(&["disable", "prefer", "require"])),
    // Applies unless sslmode follows it, so it must stay before that.
    parameter("ssl", "", OneOf(&["true"])),
    parameter("sslmode", "PGSSLMODE", OneOf(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])),
    parameter("sslnegotiation", "PGSSLNEGOTIATION", OneOf(&["postgres", "direct"])),
    parameter("sslrootcert", "PGSSLROOTCERT", Any),
    parameter("sslcert", "PGSSLCERT", Any),
    parameter("sslkey", "PGSSLKEY", Any),
    parameter("sslcertmode", "PGSSLCERTMODE", OneOf(&["disable", "allow"])),
    parameter("sslsni", "PGSSLSNI", Integer),
    parameter("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", OneOf(&["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"])),
    parameter("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", OneOf(&["TLSv1.2", "TLSv1.3"])),

    // Accepted without effect.
    parameter("client_encoding", "", Any),
    parameter("sslcompression", "", Any),
    parameter("sslpassword", "", Any),
    parameter("krbsrvname", "", Any),
    parameter("gsslib", "", Any),
    parameter("gssdelegation", "", Any),
    parameter("gssencmode", "PGGSSENCMODE", OneOf(&["disable", "prefer"])),
    parameter("replication", "", OneOf(&["false", "off", "no", "0"])),
    parameter("min_protocol_version", "PGMINPROTOCOLVERSION", OneOf(&["3.0"])),
    parameter("max_protocol_version", "", Any),

    parameter("sslcrl", "PGSSLCRL", Unsupported),
    parameter("sslcrldir", "PGSSLCRLDIR", Unsupported),
    parameter("sslkeylogfile", "", Unsupported),
    parameter("requirepeer", "PGREQUIREPEER", Unsupported),
    parameter("require_auth", "PGREQUIREAUTH", Unsupported),
    parameter("scram_client_key", "", Unsupported),
    parameter("scram_server_key", "", Unsupported),
    parameter("oauth_issuer", "", Unsupported),
    parameter("oauth_client_id", "", Unsupported),
    parameter("oauth_client_secret", "", Unsupported),
    parameter("oauth_scope", "", Unsupported),
];
