//! `claimlock credential new`, and a server that uses its output.

use crate::support::program::{Program, claimlock};
use crate::support::redis::RedisServer;
use tempfile::TempDir;

const NEW: &str = "credential new --tenant billing --role lock --name billing-1";

/// Returns the exit code, stdout and stderr.
async fn run(home: &TempDir, arguments: &str, token: Option<&str>) -> (i32, String, String) {
    let mut command = claimlock(home);
    command.args(arguments.split(' ')).current_dir(home.path());
    command.envs(token.map(|token| ("CLAIMLOCK_CREDENTIAL", token)));
    let output = command.output().await.unwrap();
    let text = |bytes| str::from_utf8(bytes).unwrap().trim_end().to_owned();
    (
        output.status.code().unwrap(),
        text(&output.stdout),
        text(&output.stderr),
    )
}

#[tokio::test]
async fn new_token_authenticates() {
    let home = TempDir::new().unwrap();
    let is_token = |token: &str| token.starts_with("clk_") && token.len() == 47;
    let (code, token, stderr) = run(&home, &format!("{NEW} --file c.toml"), None).await;
    assert_eq!((code, &*stderr), (0, ""));
    assert!(is_token(&token), "{token}");

    let (code, stdout, stderr) = run(&home, &format!("{NEW} --file c.toml"), None).await;
    assert_eq!((code, &*stdout), (2, ""));
    assert!(
        stderr.contains("c.toml") && stderr.contains("name"),
        "{stderr}"
    );

    // Without a file, the table goes to stderr so that the token can be piped.
    let (_, other, table) = run(&home, NEW, None).await;
    assert!(is_token(&other) && other != token, "{other}");
    assert!(
        table.contains("[[credential]]\nname = \"billing-1\"\n"),
        "{table}"
    );
    assert!(!table.contains(&other), "{table}");

    let operator = "credential new --name ops --tenant * --role admin --file c.toml";
    let (_, operator, _) = run(&home, operator, None).await;
    let path = home.path().join("c.toml");
    assert!(!std::fs::read_to_string(&path).unwrap().contains(&token));

    let redis = RedisServer::start().await;
    let flags = ["--credentials-file", path.to_str().unwrap()];
    let server = Program::serve(&redis.url(), &flags).await;
    server.wait_until_ready().await;
    let acquire = format!("acquire report --endpoint http://{}", server.grpc);
    let (_, _, stderr) = run(&home, &acquire, Some(&operator)).await;
    assert!(stderr.contains("--tenant"), "{stderr}");
    for (token, expected) in [(Some(&*token), 0), (Some(&*other), 77), (None, 77)] {
        let (code, _, stderr) = run(&home, &acquire, token).await;
        assert_eq!(code, expected, "{stderr}");
        assert_eq!(stderr.contains("--credential-file"), code != 0, "{stderr}");
    }
}

#[tokio::test]
async fn invalid_file_prevents_startup() {
    let home = TempDir::new().unwrap();
    let table =
        "[[credential]]\nname = 'a'\nsha256 = 'clk_tr0ub4dor'\ntenants = ['a']\nroles = ['lock']\n";
    std::fs::write(home.path().join("c.toml"), table).unwrap();
    let redis = RedisServer::start().await;
    let serve = "serve --grpc-addr=127.0.0.1:0 --http-addr=127.0.0.1:0";
    for (file, parts) in [
        ("c.toml", ["line 3", "sha256"]),
        ("none.toml", ["credentials-file", "os error 2"]),
    ] {
        let arguments = format!(
            "{serve} --redis-url {} --credentials-file {file}",
            redis.url()
        );
        let (code, _, stderr) = run(&home, &arguments, None).await;
        assert_eq!(code, 2, "{stderr}");
        assert!(parts.iter().all(|part| stderr.contains(part)), "{stderr}");
        assert!(
            stderr.contains(file) && !stderr.contains("tr0ub4dor"),
            "{stderr}"
        );
    }
}
