//! Renders `docs/configuration.md` from the setting definitions.

use super::{schema, tenants};
use claimlock_common::settings::client;
use claimlock_common::settings::setting::{Setting, Topic};

const INTRODUCTION: &str = r#"# Configuration reference

Each setting has three forms. In order of precedence:

1. A flag: `--store-timeout 2s`.
2. An environment variable: `CLAIMLOCK_STORE_TIMEOUT=2s`. An empty variable is treated as unset, or
   [refused](operations/administration.md#strict-mode) if that is dangerous, as a misspelt one is. For a setting marked †, it is always an error.
3. A key in the TOML file named by `--config` or `CLAIMLOCK_CONFIG`: `store-timeout = "2s"`.

`claimlock config` prints the effective values and their sources. Durations need a unit (`500ms`, `5m`, `30d`), sizes
are bytes or have a unit (`512KiB`), and paths are relative to the working directory. In the file, a path that starts with
`$CONFIG_DIR/` is relative to that file. Do not pass secrets as flags,
which other users can read. [Tracing](observability.md#traces) uses the standard OpenTelemetry variables.

Booleans are `true`, `yes`, `on` or `1` and their opposites, in any case. In a listen address, `localhost` means
`127.0.0.1`. Whitespace around a value is ignored, except in a password or an existing path.

Files of settings, keys, certificates and secrets can be UTF-8, with or without a byte order mark, or UTF-16 with one.
They can have CRLF line endings and trailing blank lines. Any other encoding is an error, as is a byte order mark
after the start of the file. Request and response bodies are never converted.
"#;

pub(crate) fn markdown() -> String {
    let mut page = INTRODUCTION.to_owned();
    page.extend(schema::SERVER.iter().map(|topic| section(topic, "--", "")));
    let tenant = "A `[tenants.NAME]` table in the file accepts every quota, and these keys.\n\n";
    page += &section(&tenants::TOPIC, "", tenant);
    let client = "For [commands](reference/cli.md) that call a server. In the file, use the `[client]` table.\n\n";
    page.extend(
        [client::TOPIC]
            .iter()
            .map(|topic| section(topic, "--", client)),
    );
    page
}

/// Whether this page documents the flags under a help heading.
pub(crate) fn covers(heading: &str) -> bool {
    let topics = schema::SERVER.iter().chain([&client::TOPIC]);
    topics
        .chain([&claimlock_common::settings::file::FILE])
        .any(|topic| topic.heading == heading)
}

fn section(topic: &Topic, prefix: &str, introduction: &str) -> String {
    let mut section = format!("\n## {}\n\n{introduction}", topic.heading);
    section += "| Setting | Default | Description |\n|---|---|---|\n";
    section.extend(topic.settings.iter().map(|setting| row(setting, prefix)));
    section
}

fn row(setting: &Setting, prefix: &str) -> String {
    let default = match setting.default {
        Some(value) => format!("`{value}`"),
        None => setting.if_unset.unwrap_or("none").to_owned(),
    };
    let description = setting.description();
    let mark = if setting.security_critical {
        " †"
    } else {
        ""
    };
    format!(
        "| `{prefix}{}`{mark} | {default} | {description} |\n",
        setting.name
    )
}
