//! The file of sealing keys, and what is set for single tenants.

use super::{World, is, path};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn keep_out(path: &std::path::Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is ours");
}

#[test]
fn a_file_of_keys_is_named_and_never_shown() {
    let world = World::new();
    let file = world.write("keys", &format!("2026-01 {KEY}\n"));
    keep_out(&file, 0o640);
    let ran = world.config(&["--sealing-keys-file", path(&file)], &[]);
    assert_eq!(ran.setting("sealing-keys-file"), is(path(&file), "flag"));
    assert_eq!(ran.stderr, "");

    keep_out(&file, 0o644);
    let ran = world.config(&["--sealing-keys-file", path(&file)], &[]);
    assert_eq!(ran.code, 0);
    assert!(ran.stderr.contains("chmod"));

    for (text, said) in [
        (format!("2026-01 {KEY}\n2026-02 {}", &KEY[4..]), "line 2"),
        (KEY.to_owned(), "line 1"),
        (String::new(), "sealing-keys-file"),
    ] {
        let file = world.write("keys", &text);
        let ran = world.config(&["--sealing-keys-file", path(&file)], &[]);
        let refusal = ran.refusal();
        assert!(refusal.contains(said), "{refusal}");
        assert!(refusal.contains(path(&file)), "{refusal}");
        assert!(!refusal.contains(&KEY[4..12]), "{refusal}");
    }
}

#[test]
fn what_is_set_for_a_tenant_is_printed_as_it_can_be_read_again() {
    let world = World::new();
    let keys = world.write("keys", &format!("2026-01 {KEY}\n"));
    keep_out(&keys, 0o600);
    let text = format!(
        "sealing-keys-file = {:?}\n\
         [tenants.clinic]\nrequire-sealing = true\nmax-retention = '7d'\n\
         calls-per-second = 50\nwaiters = 0\nmax-lease = '1m'\nmax-response-body = '64KiB'\n\
         [tenants.'a.b']\nmax-response-retention = '1d'\n",
        path(&keys)
    );
    let first = world.config_of_file(&text);
    assert_eq!(first.code, 0, "{}", first.stderr);
    for line in [
        "tenants.clinic.require-sealing = \"true\"",
        "tenants.clinic.max-retention = \"7d\"",
        "tenants.clinic.calls-per-second = 50",
        "tenants.clinic.waiters = 0",
        "tenants.clinic.max-lease = \"1m\"",
        "tenants.clinic.max-response-body = \"64KiB\"",
        "tenants.\"a.b\".max-response-retention = \"1d\"",
    ] {
        assert!(first.stdout.contains(line), "{line}: {}", first.stdout);
    }
    let again = world.config_of_file(&first.stdout);
    assert_eq!(again.code, 0, "{}", again.stderr);
    assert_eq!(again.without_sources(), first.without_sources());
}

#[test]
fn a_tenant_that_requires_sealing_or_cannot_be_held_to_its_table_is_refused() {
    let world = World::new();
    for (text, said) in [
        (
            "[tenants.clinic]\nrequire-sealing = true",
            "tenants.clinic.require-sealing",
        ),
        (
            "[tenants.clinic]\nrequire-sealing = true",
            "sealing-keys-file",
        ),
        ("[tenants.clinic]\nmax-retention = '31d'", "30d"),
        (
            "[tenants.clinic]\nmax-retention = 7",
            "tenants.clinic.max-retention",
        ),
        ("[tenants.clinic]\nmax-retentoin = '7d'", "`max-retentoin`"),
        (
            "[tenants.clinic]\ncalls-per-second = 'many'",
            "tenants.clinic.calls-per-second",
        ),
        ("[tenants.clinic]\nmax-response-body = '2MiB'", "1048576"),
        ("[tenants.'a b']\nmax-retention = '7d'", "A-Za-z0-9"),
    ] {
        let ran = world.config_of_file(text);
        let refusal = ran.refusal();
        assert!(refusal.contains(said), "{refusal}");
    }
    // It wants a key that seals, and not only one that opens.
    let keys = world.write("keys", &format!("plain\n2026-01 {KEY}\n"));
    let text = format!(
        "sealing-keys-file = {:?}\n[tenants.clinic]\nrequire-sealing = true",
        path(&keys)
    );
    assert!(
        world
            .config_of_file(&text)
            .refusal()
            .contains("tenants.clinic.require-sealing")
    );
    let ran = world.config_of_file("[tenants.clinic]\nrequire-sealing = false");
    assert_eq!(ran.code, 0, "{}", ran.stderr);
}
