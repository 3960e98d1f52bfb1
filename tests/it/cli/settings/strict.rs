//! Unsafe configurations are errors with `--strict`, and the dangerous ones also by default.

use super::*;

#[test]
fn unsafe_configuration() {
    let home = Home::new();
    let redis = "--redis-url=redis://localhost";
    let ledger = "--ledger-url=postgres://localhost/claims";
    let tls = "--tls-cert-file=tls.crt --tls-key-file=tls.key";
    let exposed = "--grpc-addr=0.0.0.0:7420 --insecure --no-credentials";
    // A variable, the flags with which it is unsafe, the default exit code then, and the flags
    // with which it is safe.
    for (name, value, risky, code, safe) in [
        ("REDIS_URL", "", "", 2, Some(redis)),
        ("REDIS_URL_FILE", "", "", 2, Some(redis)),
        ("LEDGER_URL", "", "", 2, Some(ledger)),
        ("LEDGER_URL_FILE", "", "", 2, Some(ledger)),
        ("CONFIG", "", "", 2, Some("--config=/dev/null")),
        ("DATA_DIR", "", "", 2, Some(redis)),
        ("EMBEDDED_FSYNC", "always", redis, 0, Some("")),
        ("REDIS_REPLICA_ACKS", "", redis, 0, Some("")),
        ("REDIS_PASSWORD", "x", "", 2, Some(redis)),
        ("LEDGER_PASSWORD", "x", "", 2, Some(ledger)),
        ("CREDENTIAL_FILE", "x", "", 0, Some("--credentials-file=x")),
        ("CREDENTIAL_FILE", "x", exposed, 2, None),
        ("CLIENT_CERT_FILE", "x", "", 0, Some(tls)),
        ("CLIENT_CERT_FILE", "x", exposed, 2, None),
        ("REDIS_HOST", "x", exposed, 0, None),
    ] {
        let config = |flags: &str| {
            let output = home.config_with(flags, &[(name, value)]);
            let stderr = output.stderr.to_uppercase().replace('-', "_");
            (output.code, stderr.contains(name))
        };
        for (strict, code) in [("--strict=false", 0), ("", code), ("--strict", 2)] {
            let flags = format!("{strict} {risky}");
            assert_eq!(config(&flags), (code, true), "{name} {flags}");
        }
        if let Some(safe) = safe {
            assert_eq!(config(&format!("--strict {safe}")), (0, false), "{name}");
        }
    }
}

#[test]
fn only_a_near_miss_stops_the_server() {
    let config = |flags, name| run(Home::new().command(flags).env(name, SECRET));
    for (name, intended) in [
        ("CLAIMLOCK_REDIS_ULR", "CLAIMLOCK_REDIS_URL?"),
        ("CLAIMLOCK_REDIS_URI_FILE", "CLAIMLOCK_REDIS_URL_FILE?"),
        ("CLAIM_LOCK_LEDGER_URL", "CLAIMLOCK_LEDGER_URL?"),
        ("claimlock_redis_url", "CLAIMLOCK_REDIS_URL?"),
        ("CLAIMLOCK_CREDENTIALS", "CLAIMLOCK_CREDENTIALS_FILE?"),
        ("CLAIMLOCK_CONFIG_FILE", "CLAIMLOCK_CONFIG?"),
    ] {
        config("config", name).assert_rejected(&[name, intended, "--strict=false"]);
        assert_eq!(config("config --strict=false", name).code, 0);
    }
    // The test kits, the build, jobs, the conformance suite and the Spring starter use these.
    let others = "bin version commit generate scope checkpoint pipeline port http-port \
        http-paths-0 http-max-wait";
    let variables = Vec::from_iter(others.split(' ').map(|name| (name, "x")));
    assert_eq!(Home::new().config_with("", &variables).code, 0);
}

#[test]
fn serve_is_strict_from_any_source() {
    let home = Home::new();
    home.write("c.toml", "strict = true");
    for (flag, variable) in [
        (Some("--strict"), None),
        (None, Some(("CLAIMLOCK_STRICT", "True"))),
        (None, Some(("CLAIMLOCK_CONFIG", "c.toml"))),
    ] {
        let mut serve = home.command("serve --grpc-addr=127.0.0.1:0 --http-addr=127.0.0.1:0");
        serve.envs([("CLAIMLOCK_REDIS_URL", ""), ("CLAIMLOCK_LEDGER_URL", "")]);
        let output = run(serve.args(flag).envs(variable));
        output.assert_rejected(&["--strict", "CLAIMLOCK_REDIS_URL", "CLAIMLOCK_LEDGER_URL"]);
    }
}

#[test]
fn removed_variable_is_an_error_without_strict() {
    let output = Home::new().config_with("", &[("memory", "1h")]);
    output.assert_rejected(&["CLAIMLOCK_MEMORY", "CLAIMLOCK_TOKEN_RETENTION"]);
}

#[test]
fn harmless_warnings_are_allowed() {
    let service_link = [("service-host", "127.0.0.1")];
    let output = Home::new().config_with("--strict", &service_link);
    assert_eq!((output.code, output.stderr.lines().count()), (0, 1));
}

#[test]
fn doctor_fails_what_the_server_rejects() {
    let (home, port) = (Home::new(), ClosedPort::reserve());
    let doctor = |flag, strict: Option<&str>| {
        let endpoint = format!("--endpoint=http://{}", port.address);
        let mut doctor = home.command(&format!("doctor {flag} {endpoint} --call-timeout=10ms"));
        doctor.envs(strict.map(|value| ("CLAIMLOCK_STRICT", value)));
        doctor.envs([("CLAIMLOCK_OWN", "x"), ("CLAIMLOCK_LEDGER_URL", "")]);
        run(doctor.env("CLAIMLOCK_CREDENTIAL", "used-by-doctor"))
    };
    for (strict, unknown, empty) in [
        (Some("true"), "FAIL", "FAIL"),
        (None, "warn", "FAIL"),
        (Some("false"), "warn", "warn"),
    ] {
        let report = doctor("--output=table", strict).stdout;
        let settings = report.lines().filter(|line| line.contains(" settings: "));
        let expected = [
            format!("{unknown}  settings: CLAIMLOCK_OWN"),
            format!("{empty}  settings: CLAIMLOCK_LEDGER_URL"),
        ];
        assert_eq!(Vec::from_iter(settings), expected, "{report}");
        assert_eq!(doctor("--acl", strict).code, 0);
    }
}
