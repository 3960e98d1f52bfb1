//! The Rust client's driver: reads JSON commands from standard input, and responds on standard output.

mod commands;
mod handles;

use claimlock_client::{BadSettings, Client};
use commands::Driver;
use serde_json::{Value, json};
use std::io::Write as _;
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
            ExitCode::from(if error.is::<BadSettings>() { 2 } else { 1 })
        }
    }
}

async fn run() -> Result<(), Box<dyn std::error::Error>> {
    let mut limit = Duration::ZERO;
    let client = Client::from_env_with(|settings| {
        settings.pipeline = std::env::var_os("CLAIMLOCK_PIPELINE").is_some();
        limit = settings.call_timeout;
    })?;
    let (output, mut queued) = mpsc::channel::<Value>(OUTPUT_CAPACITY);
    let printer = tokio::spawn(async move {
        while let Some(line) = queued.recv().await {
            let mut stdout = std::io::stdout().lock();
            writeln!(stdout, "{line}")?;
            stdout.flush()?;
        }
        Ok::<_, std::io::Error>(())
    });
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
