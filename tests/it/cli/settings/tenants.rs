//! Encryption keys and per-tenant settings.

use super::*;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

#[test]
fn key_file() {
    let home = Home::new();
    let file = home.write("keys", &format!("2026-01 {KEY}\n"));
    let config = || home.set("flag", "sealing-keys-file", &file);
    fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
    let output = config();
    output.assert_setting("sealing-keys-file", &file, "flag");
    assert_eq!(output.stderr, "");
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let output = config();
    assert_eq!((output.code, output.stderr.contains("chmod")), (0, true));

    for (text, message) in [
        (&*format!("2026-01 {KEY}\n2026-02 {}", &KEY[4..]), "line 2"),
        (KEY, "line 1"),
        ("", "sealing-keys-file"),
    ] {
        home.write("keys", text);
        let output = config();
        output.assert_rejected(&[message, &file]);
        assert!(!output.stderr.contains(&KEY[4..12]), "{output:?}");
    }
}

#[test]
fn printed_tenants_round_trip() {
    let home = Home::new();
    home.write("keys", &format!("2026-01 {KEY}\n"));
    let output = home.config_file(
        "sealing-keys-file = 'keys'\n\
         [tenants.clinic]\nrequire-sealing = true\nmax-retention = '7d'\n\
         calls-per-second = 50\nwaiters = 0\nmax-lease = '1m'\nmax-response-body = '64KiB'\n\
         [tenants.'a.b']\nmax-response-retention = '1d'\n",
    );
    let lines = [
        "tenants.clinic.require-sealing = \"true\"",
        "tenants.clinic.max-retention = \"7d\"",
        "tenants.clinic.calls-per-second = 50",
        "tenants.clinic.waiters = 0",
        "tenants.clinic.max-lease = \"1m\"",
        "tenants.clinic.max-response-body = \"64KiB\"",
        "tenants.\"a.b\".max-response-retention = \"1d\"",
    ];
    assert_contains(&output.stdout, &lines);
    home.assert_round_trip(&output);
}

#[test]
fn invalid_tenant() {
    let home = Home::new();
    for (setting, message) in [
        ("a.require-sealing = true", "tenants.a.require-sealing"),
        ("a.require-sealing = true", "sealing-keys-file"),
        ("a.max-retention = '31d'", "30d"),
        ("a.max-retention = 7", "tenants.a.max-retention"),
        ("a.max-retentoin = '7d'", "`max-retentoin`"),
        ("a.calls-per-second = 'many'", "tenants.a.calls-per-second"),
        ("a.max-response-body = '2MiB'", "1048576"),
        ("'a b'.max-retention = '7d'", "A-Za-z0-9"),
    ] {
        let output = home.config_file(&format!("tenants.{setting}"));
        output.assert_rejected(&[message]);
    }
    // A key that only decrypts is not enough.
    home.write("keys", &format!("plain\n2026-01 {KEY}\n"));
    let output = home.config_file("sealing-keys-file = 'keys'\ntenants.a.require-sealing = true");
    output.assert_rejected(&["tenants.a.require-sealing"]);
    let output = home.config_file("tenants.a.require-sealing = false");
    assert_eq!(output.code, 0, "{output:?}");
}
