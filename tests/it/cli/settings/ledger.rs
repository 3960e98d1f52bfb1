//! The ledger's URL and password: where they can come from, and that no password is ever shown.

use super::{Ran, SECRET, World, is, path};

const URL: &str = "postgres://user@localhost/claims";

#[test]
fn the_password_of_the_ledger_is_not_printed_wherever_it_comes_from() {
    let world = World::new();
    let query = format!("{URL}?password={SECRET}");
    let info = URL.replace("user@", &format!("user:{SECRET}@"));
    for (url, shown) in [
        (query, format!("{URL}?password=***")),
        (info, URL.replace("user@", "user:***@")),
        (
            format!("host=h password = a&{SECRET} user=u"),
            "host=h password = *** user=u".to_owned(),
        ),
    ] {
        let ran = world.config(&["--ledger-url", &url], &[]);
        assert_eq!(ran.setting("ledger-url"), is(&shown, "flag"));
        ran.shows_no_secret();
        let ran = world.config(&[], &[("CLAIMLOCK_LEDGER_URL", &url)]);
        assert_eq!(ran.setting("ledger-url"), is(&shown, "environment"));
        ran.shows_no_secret();
        let ran = world.config_of_file(&format!("ledger-url = '{url}'"));
        assert_eq!(ran.setting("ledger-url"), is(&shown, "file"));
        ran.shows_no_secret();
    }

    for ran in [
        world.config(&["--ledger-password", SECRET], &[]),
        world.config(&[], &[("CLAIMLOCK_LEDGER_PASSWORD", SECRET)]),
        world.config_of_file(&format!("ledger-password = '{SECRET}'")),
    ] {
        assert!(!ran.comment("ledger-password").ends_with("# from default"));
        assert_eq!(ran.code, 0);
        ran.shows_no_secret();
    }
    for subcommand in ["serve", "migrate", "doctor"] {
        let mut command = world.claimlock(subcommand);
        command
            .arg("--help")
            .env("CLAIMLOCK_LEDGER_PASSWORD", SECRET)
            .env("CLAIMLOCK_LEDGER_URL", format!("{URL}?password={SECRET}"));
        let ran = Ran::from(&mut command);
        assert_eq!(ran.code, 0);
        ran.shows_no_secret();
    }
}

#[test]
fn url_and_password_of_the_ledger_can_be_read_from_files_less_their_line_break() {
    let world = World::new();
    for end in ["", "\n", "\r\n"] {
        let url = world.write("url", &format!("{URL}?password={SECRET}{end}"));
        let password = world.write("password", &format!("{SECRET}{end}"));
        for (name, file, shown) in [
            (
                "ledger-url-file",
                &url,
                "postgres://user@localhost/claims?password=***",
            ),
            ("ledger-password-file", &password, "ledger-password-file"),
        ] {
            for ran in [
                world.config(&[&format!("--{name}"), path(file)], &[]),
                world.config(&[], &[(&super::variable(name), path(file))]),
                world.config_of_file(&format!("{name} = {:?}", path(file))),
            ] {
                assert_eq!(ran.setting(name).0, path(file));
                let comment = ran.comment(name.trim_end_matches("-file"));
                assert!(comment.contains(shown), "{comment}");
                ran.shows_no_secret();
            }
        }
    }
}

#[test]
fn a_secret_of_the_ledgers_and_a_file_with_one_are_refused_together() {
    let world = World::new();
    for (name, value) in [("ledger-url", URL), ("ledger-password", SECRET)] {
        let file = world.write("secret", value);
        let ran = world.config(
            &[&format!("--{name}"), value],
            &[(&super::variable(&format!("{name}-file")), path(&file))],
        );
        ran.refusal_names(&[&format!("--{name}"), &format!("{name}-file")]);
        ran.shows_no_secret();
    }
}

#[test]
fn a_url_of_the_ledgers_that_is_wrong_is_refused_without_its_text() {
    let world = World::new();
    for wrong in [
        format!("mysql://user:{SECRET}@localhost/claims"),
        format!("user:{SECRET}@localhost/claims"),
        format!("postgres://user:{SECRET} @localhost/claims"),
        format!("host=h password=a {SECRET}"),
        format!("host=h user= password={SECRET}"),
        SECRET.to_owned(),
    ] {
        let file = world.write("url", &wrong);
        for ran in [
            world.config(&["--ledger-url", &wrong], &[]),
            world.config(&["--ledger-url-file", path(&file)], &[]),
        ] {
            ran.refusal();
            ran.shows_no_secret();
        }
    }
}

#[test]
fn serve_and_migrate_refuse_a_password_of_the_ledgers_that_config_has_hidden() {
    let world = World::new();
    let hidden = URL.replace("user@", "user:***@");
    for subcommand in ["serve", "migrate"] {
        let mut command = world.claimlock(subcommand);
        let ran = Ran::from(command.args(["--ledger-url", &hidden]));
        let refusal = ran.refusal();
        assert!(
            refusal.contains("ledger-url") && refusal.contains("claimlock config"),
            "{refusal}"
        );
    }
    let without = Ran::from(&mut world.claimlock("migrate"));
    assert!(without.refusal().contains("--ledger-url"));
}

#[test]
fn the_help_of_migrate_lists_what_counts_there_alone() {
    let ran = Ran::from(World::new().claimlock("migrate").arg("--help"));
    for (name, counts) in [
        ("--config", true),
        ("--ledger-url", true),
        ("--ledger-password-file", true),
        ("--log-level", true),
        ("--no-migrate", false),
        ("--redis-url", false),
        ("--grpc-addr", false),
    ] {
        let is_listed = ran.stdout.contains(&format!("\n      {name}"));
        assert_eq!(is_listed, counts, "{name} {}", ran.stdout);
    }
}

#[test]
fn a_misplaced_key_value_string_is_reported_without_its_password() {
    let world = World::new();
    let text = format!("host=h password='a {SECRET}'");
    for ran in [
        world.config(&[&text], &[]),
        world.config(&["--ledger-timeout", &text], &[]),
        world.config_of_file(&format!("ledger-url = {text}")),
    ] {
        assert_eq!(ran.code, 2, "{}", ran.stdout);
        ran.shows_no_secret();
    }
}

#[test]
fn pg_variables_complete_a_ledger_url_but_do_not_enable_the_ledger() {
    let world = World::new();
    let variables = [
        ("PGHOST", "h"),
        ("PGPORT", "1"),
        ("PGPASSWORD", SECRET),
        ("PGSSLMODE", ""),
    ];
    let unsupported = [("PGREQUIREAUTH", "md5")];

    let without = world.config(&[], &[&variables[..], &unsupported].concat());
    assert!(without.comment("ledger-url").contains("no ledger"));
    assert_eq!((without.code, without.stderr.as_str()), (0, ""));

    for (url, used, warns) in [
        (URL, "PGPORT, PGPASSWORD ", true),
        ("host=h port=2", "PGPASSWORD ", false),
        ("postgres://", "PGHOST, PGPORT, PGPASSWORD ", false),
    ] {
        let ran = world.config(&["--ledger-url", url], &variables);
        let comment = ran.comment("variables that complete ledger-url");
        assert!(comment.starts_with(used), "{url}: {comment}");
        assert_eq!(ran.stderr.contains("PGPORT"), warns, "{}", ran.stderr);
        ran.shows_no_secret();
    }

    let refused = world.config(&["--ledger-url", URL], &unsupported);
    refused.refusal_names(&["PGREQUIREAUTH", "require_auth"]);
}
