//! The Rust client's driver: reads JSON commands from standard input, and responds on standard output.

mod commands;
mod handles;

use claimlock_client::{Client, Settings, TlsFiles};
use commands::Driver;
use serde_json::{Value, json};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::mpsc;

const OUTPUT_CAPACITY: usize = 64;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), Box<dyn std::error::Error>> {
    let (settings, tls_files) = settings()?;
    let limit = settings.call_timeout;
    let (output, mut queued) = mpsc::channel::<Value>(OUTPUT_CAPACITY);
    let printer = tokio::spawn(async move {
        while let Some(line) = queued.recv().await {
            let mut stdout = std::io::stdout().lock();
            writeln!(stdout, "{line}")?;
            stdout.flush()?;
        }
        Ok::<_, std::io::Error>(())
    });
    let client = Client::with_tls_files(settings, tls_files)?;
    let driver = Arc::new(Driver::new(client, output.clone()));
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut closing = None;
    while let Some(line) = lines.next_line().await? {
        let command: Value = serde_json::from_str(&line)?;
        if command["do"] == "close" {
            closing = Some(command["id"].clone());
            break;
        }
        driver.spawn(command);
    }
    driver.close(limit).await;
    if let Some(id) = closing {
        output.send(json!({"id": id, "ok": {}})).await?;
    }
    drop((output, driver));
    printer.await??;
    Ok(())
}

/// Reads the variables that every client supports.
#[expect(
    clippy::disallowed_methods,
    reason = "a driver has no flags, and does not use the server's settings"
)]
fn settings() -> Result<(Settings, TlsFiles), Box<dyn std::error::Error>> {
    let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let file = |name: &str| set(name).map(PathBuf::from);
    let mut settings = Settings {
        tenant: set("CLAIMLOCK_TENANT").unwrap_or_default(),
        credential: set("CLAIMLOCK_CREDENTIAL"),
        credential_file: file("CLAIMLOCK_CREDENTIAL_FILE"),
        pipeline: set("CLAIMLOCK_PIPELINE").is_some(),
        ..Settings::default()
    };
    let tls_files = TlsFiles {
        ca: file("CLAIMLOCK_CA_FILE"),
        identity: file("CLAIMLOCK_CLIENT_CERT_FILE").zip(file("CLAIMLOCK_CLIENT_KEY_FILE")),
    };
    if let Some(endpoint) = set("CLAIMLOCK_ENDPOINT") {
        settings.endpoint = endpoint;
    }
    if let Some(limit) = set("CLAIMLOCK_CALL_TIMEOUT") {
        settings.call_timeout = Duration::try_from_secs_f64(limit.parse()?)?;
    }
    Ok((settings, tls_files))
}
