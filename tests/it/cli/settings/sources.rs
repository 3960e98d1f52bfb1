//! Defaults, the precedence of flags, variables and the file, and invalid values.

use super::*;

#[test]
fn defaults() {
    let home = Home::new();
    let output = home.config("");
    for (name, default, _) in SETTINGS {
        output.assert_setting(name, default, "default");
    }
    let unset = Vec::from_iter(WITHOUT_DEFAULT.split(' ').chain(PROTECTIONS.split(' ')));
    let printed = output.stdout.matches("  # from ").count();
    assert_eq!(printed, SETTINGS.len() + unset.len(), "an untested setting");
    for name in unset.into_iter().filter(|name| *name != "data-dir") {
        assert!(output.comment(name).ends_with("# from default"), "{name}");
    }
    assert_eq!(output.stderr, "");

    let data_dir = home.path(".local/share/claimlock");
    output.assert_setting("data-dir", &data_dir, "default");
    let output = run(home.command("config").env("XDG_DATA_HOME", "/xdg"));
    output.assert_setting("data-dir", "/xdg/claimlock", "default");
}

#[test]
fn every_setting_from_every_source() {
    let home = Home::new();
    let more = [
        ("redis-url", "redis://localhost:6379/1"),
        ("ledger-url", LEDGER_URL),
        ("data-dir", "/var/lib/claimlock"),
        ("refuse-claims-after-possible-data-loss", "false"),
        ("strict", "true"),
    ];
    let settings = SETTINGS.iter().map(|&(name, _, value)| (name, value));
    // Strict mode rejects some combinations of the others.
    let (strict, others): (Vec<_>, _) = settings.chain(more).partition(|s| s.0 == "strict");
    for settings in [strict, others] {
        let (mut flags, mut file) = (String::new(), String::new());
        for (name, value) in &settings {
            flags += &format!("--{name}={value} ");
            file += &format!("{name} = {value:?}\n");
        }
        let variables = home.config_with("", &settings);
        let outputs = [home.config(&flags), variables, home.config_file(&file)];
        for (output, source) in outputs.iter().zip(SOURCES) {
            for (name, value) in &settings {
                output.assert_setting(name, value, source);
            }
        }
    }
}

#[test]
fn precedence() {
    let home = Home::new();
    home.write("ignored", "log-format = 'json'");
    let file = "store-timeout = '2s'\ntoken-retention = '2m'\nlog-level = 'warn'";
    home.write("used", file);
    for (flag, config) in [("", "used"), ("--config used", "ignored")] {
        let variables = [
            ("config", config),
            ("store-timeout", "3s"),
            ("token-retention", "3m"),
        ];
        let output = home.config_with(&format!("{flag} --store-timeout 4s"), &variables);
        output.assert_setting("store-timeout", "4s", "flag");
        output.assert_setting("token-retention", "3m", "environment");
        output.assert_setting("log-level", "warn", "file");
        output.assert_setting("log-format", "text", "default");
    }
}

#[test]
fn invalid_file() {
    let home = Home::new();
    for (text, message) in [
        ("waiters = [1]", &["expected"][..]),
        ("client = 1", &["expected"]),
        ("tenants = 1", &["expected"]),
        ("tenants.clinic = 1", &["expected"]),
        ("client.endpoint = {}", &["expected"]),
        ("grpc-adr = 'x'", &["grpc-adr", "grpc-addr"]),
        ("grpc_addr = 'x'", &["unknown field"]),
        ("[redis]\nurl = 'x'", &["unknown field"]),
        ("config = 'other.toml'", &["unknown field"]),
    ] {
        let output = home.config_file(&format!("\n{text}"));
        output.assert_rejected(&[message, &["claimlock.toml", "line 2"]].concat());
    }
    let output = home.set("environment", "config", "missing.toml");
    output.assert_rejected(&["CLAIMLOCK_CONFIG", "missing.toml"]);
}

#[test]
fn empty_variable_is_unset() {
    let home = Home::new();
    home.write("c.toml", "token-retention = '2m'");
    let names = SETTINGS.iter().map(|s| s.0);
    let names = names.chain(WITHOUT_DEFAULT.split(' ')).chain(["config"]);
    let empty: Vec<_> = names.map(|name| (name, "")).collect();
    let output = home.config_with("--strict=false --config c.toml", &empty);
    output.assert_setting("token-retention", "2m", "file");
    output.assert_setting("grpc-addr", "127.0.0.1:7420", "default");
    let output = home.config_with("--strict=false", &empty);
    output.assert_setting("token-retention", "10m", "default");
}

#[test]
fn empty_value_is_rejected() {
    let check = |source, name| {
        let output = Home::new().set(source, name, "");
        output.assert_rejected(&[name, "empty"]);
    };
    // An empty variable must not disable a protection.
    for name in PROTECTIONS.split(' ') {
        check("environment", name);
    }
    for name in "redis-url data-dir ledger-password token-retention".split(' ') {
        check("flag", name);
        check("file", name);
    }
}

#[test]
fn invalid_value_names_setting_and_source() {
    let home = Home::new();
    let invalid = "grpc-addr=example.com:7420 http-addr=7421 tls-client-auth=perhaps \
        insecure=perhaps no-migrate=perhaps no-credentials=perhaps embedded-fsync=no \
        redis-url=http://localhost redis-url-file=missing redis-password-file=missing \
        redis-ca-file=missing redis-cert-file=missing redis-key-file=missing \
        redis-sentinel-password-file=missing redis-replica-acks=256 redis-connections=65 \
        redis-assume-noeviction=perhaps embedded-max-memory=64 \
        redis-calls-at-once=0 store-timeout=9ms ledger-url=redis://localhost \
        ledger-url-file=missing ledger-password-file=missing ledger-connections=501 \
        ledger-timeout=99ms max-retention=11y token-retention=25h max-response-body=65MiB \
        max-response-headers=2MiB drain-delay=1 drain-grace=2h max-connections=9 \
        exit-on-stdin-close=perhaps refuse-claims-after-data-loss=perhaps \
        request-memory=1MiB max-connection-age=999ms max-stream-duration=999ms \
        calls-per-second=1000001 calls-burst=all calls-in-flight=-1 waiters=1000001 \
        keep-alive-leases=10000001 streams-per-connection=1001 max-lease=29s max-wait=61m \
        log-format=xml log-level=inf0 ledger-cache-ttl=59s no-ledger-cache=perhaps";
    // Every source goes through the same parser, so the settings take turns.
    for (setting, source) in invalid.split(' ').zip(SOURCES.into_iter().cycle()) {
        let (name, value) = setting.split_once('=').unwrap();
        let origin = match source {
            "flag" => format!("--{name}"),
            "environment" => variable(name),
            _ => "claimlock.toml".to_owned(),
        };
        let output = home.set(source, name, value);
        output.assert_rejected(&[name, &origin]);
    }
}

#[test]
fn conflicting_settings() {
    let home = Home::new();
    let output = home.config("--drain-delay=11s");
    output.assert_rejected(&["--drain-delay", "11s", "drain-grace", "10s", "default"]);
    let output = home.config("--drain-delay=10s");
    output.assert_setting("drain-delay", "10s", "flag");
    let output = home.config("--http-addr=127.0.0.1:7420");
    output.assert_rejected(&["grpc-addr", "--http-addr"]);
}

#[test]
fn printed_config_round_trips() {
    let home = Home::new();
    home.assert_round_trip(&home.config(""));
    let url_file = home.write("u\"r'l\\", "redis://user:secret@localhost");
    for url in [
        format!("--redis-url=redis://user:{SECRET}@localhost"),
        format!("--redis-url-file={url_file}"),
    ] {
        home.assert_round_trip(&home.config(&format!("--strict {url}")));
        let settings = SETTINGS.iter();
        let mut command = home.command("config");
        command.args(settings.map(|(name, _, value)| format!("--{name}={value}")));
        command.args([&url, "--data-dir=a \"quoted\" \\ # directory"]);
        home.assert_round_trip(&run(&mut command));
    }
}

#[test]
fn printed_config_pins_no_second_refusal() {
    let home = Home::new();
    home.write("c.toml", &home.config("").stdout);
    let off = "--config c.toml --refuse-claims-after-data-loss=false";
    assert_eq!(home.config(off).stderr, "");
    let output = home.config(&format!("{off} --refuse-claims-after-possible-data-loss"));
    assert_contains(&output.stderr, &["warning", "overrides"]);
    home.assert_round_trip(&output);
}

#[test]
fn unknown_variables_warn() {
    let variables = [
        ("own-password", SECRET),
        ("port", "tcp://10.0.0.1:7420"),
        ("port-7420-tcp-addr", "10.0.0.1"),
        ("service-host", "10.0.0.1"),
    ];
    let output = Home::new().config_with("", &variables);
    let lines: Vec<_> = output.stderr.lines().collect();
    assert_eq!((output.code, lines.len()), (0, 2), "{output:?}");
    assert_contains(lines[0], &["warning", "CLAIMLOCK_OWN_PASSWORD"]);
    let names = "CLAIMLOCK_PORT, CLAIMLOCK_PORT_7420_TCP_ADDR, CLAIMLOCK_SERVICE_HOST";
    assert_contains(lines[1], &[names, "ubernetes"]);
}

#[test]
fn client_variables_do_not_warn() {
    let names = "endpoint tenant credential ca-file client-cert-file client-key-file";
    let variables: Vec<_> = names.split(' ').map(|name| (name, "x")).collect();
    let flags = "--credentials-file=x --tls-cert-file=x --tls-key-file=x";
    let output = Home::new().config_with(flags, &variables);
    assert_eq!((output.code, &*output.stderr), (0, ""));
}

#[test]
fn unsupported_exporters_warn() {
    for (name, value, warns) in [
        ("OTEL_METRICS_EXPORTER", "otlp", true),
        ("OTEL_METRICS_EXPORTER", "prometheus, OTLP", true),
        ("OTEL_METRICS_EXPORTER", "prometheus", false),
        ("OTEL_LOGS_EXPORTER", "otlp", true),
        ("OTEL_LOGS_EXPORTER", "none", false),
        ("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", "http://c", true),
    ] {
        let output = run(Home::new().command("config --strict").env(name, value));
        assert_eq!((output.code, output.stderr.contains(name)), (0, warns));
    }
}

#[tokio::test]
async fn serve_warns_in_the_log_format() {
    let port = ClosedPort::reserve();
    let url = format!("redis://{}", port.address);
    let variables = [("CLAIMLOCK_OWN_TOKEN", SECRET.to_owned())];
    let server = Program::serve_with(&variables, &url, &["--log-format=json"]).await;
    let log = server.log();
    let event: serde_json::Value = serde_json::from_str(log.lines().next().unwrap()).unwrap();
    assert_eq!(event["level"], "WARN");
    assert_eq!(event["about"], "CLAIMLOCK_OWN_TOKEN");
    assert!(!log.contains(SECRET), "{log}");
}
