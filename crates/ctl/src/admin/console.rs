//! `claimlock console`: a web UI on the operator's machine, as a client of the admin API.
//!
//! Pages are plain HTML forms without scripts. They all sit directly under the secret path, so
//! every link is relative.

mod action;
mod claim;
mod claims;
mod command;
mod completion;
mod confirm;
mod context;
mod http;
mod locks;
mod losses;
mod overview;
mod scan;
mod step_form;
mod steps;
mod view;

use std::net::Ipv4Addr;
use std::process::ExitCode;

use clap::Args;
use tokio::net::TcpListener;

use super::records::database::DatabaseArgs;
use crate::connection::ConnectionArgs;
use crate::terminal::output;
use crate::terminal::output::note;
use crate::{Error, exit};
use context::Console;

const HELP: &str = concat!(
    "\
Examples:
  Start the console, then open the URL that it prints:
    claimlock console --trace-url 'https://jaeger.example/trace/{trace_id}'

It listens on 127.0.0.1 until you stop it. The URL contains a secret: any local user who has it \
can act with your credential. Without --tenant, it shows every tenant that you may read. With \
--steps-database-url, it also shows pending calls and unfinished functions.

",
    exit::codes!("\n")
);

/// Inspect and fix claims, steps and locks in a browser
#[derive(Args)]
#[command(after_help = HELP)]
pub struct ConsoleCommand {
    /// Port on 127.0.0.1, from 1024 [default: a free one]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1024..))]
    port: Option<u16>,

    /// Link trace IDs to this URL, in which {trace_id} is replaced
    #[arg(long, value_name = "URL", value_parser = trace_url)]
    trace_url: Option<String>,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

fn trace_url(text: &str) -> Result<String, &'static str> {
    let is_http = text.starts_with("http://") || text.starts_with("https://");
    let url = (is_http && text.contains("{trace_id}")).then(|| text.to_owned());
    url.ok_or("expected an http or https URL that contains {trace_id}")
}

impl ConsoleCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let console = Console {
            client: self.connection.client()?,
            client_without_tenant: self.connection.client_without_tenant()?,
            database: self.database.optional()?,
            endpoint: self.connection.endpoint()?,
            tenant: self.connection.tenant()?,
            trace_url: self.trace_url,
        };
        let port = self.port.unwrap_or(0);
        let failed = |error| Error::Outcome {
            code: 1,
            text: format!("cannot listen on 127.0.0.1:{port}: {error}"),
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.map_err(failed)?;
        let site = http::Site::new(console, listener.local_addr().map_err(failed)?.port());
        note("open this URL in a browser, and keep it private; Ctrl-C stops the console");
        output::line(&site.url())?;
        axum::serve(listener, site.router()).await.map_err(failed)?;
        Ok(ExitCode::SUCCESS)
    }
}
