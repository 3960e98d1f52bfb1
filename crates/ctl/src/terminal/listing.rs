//! Paginated listing that prints each page as it arrives.

use claimlock_client::{Client, Failure};
use clap::Args;
use serde_json::Value;

use super::output::{self, Format, TableOutput, note};
use super::table::Table;
use crate::Error;
use crate::connection::ConnectionArgs;

/// Takes the server a few milliseconds and stays well below the client's message size limit.
const MAX_PAGE_SIZE: usize = 500;
/// Applies even with a small `--limit`, because filters can discard most of a page.
const MIN_PAGE_SIZE: usize = 50;

/// Flags shared by the `ls` subcommands.
#[derive(Args)]
pub(crate) struct ListArgs {
    /// List across all tenants
    #[arg(long)]
    pub(crate) all_tenants: bool,

    /// List only names with this prefix
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub(crate) prefix: String,

    /// Maximum number of results
    #[arg(long, value_name = "COUNT")]
    pub(crate) limit: Option<usize>,

    #[command(flatten)]
    pub(crate) output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ListArgs {
    pub(crate) fn client(&self) -> Result<Client, Error> {
        if self.all_tenants {
            self.connection.client_without_tenant()
        } else {
            self.connection.client()
        }
    }
}

/// One page of results and the next page token.
pub(crate) struct Page<T> {
    pub(crate) items: Vec<T>,
    pub(crate) next: String,
}

/// How a list is printed.
pub(crate) struct Listing<'a, T> {
    pub(crate) format: Format,
    pub(crate) limit: Option<usize>,
    /// Plural name of the listed items.
    pub(crate) noun: &'static str,
    pub(crate) header: Vec<&'static str>,
    pub(crate) row: &'a dyn Fn(&T) -> Vec<String>,
    pub(crate) json: &'a dyn Fn(&T) -> Value,
}

impl<T> Listing<'_, T> {
    /// Fetches and prints every page. `page` takes a page size and a page token.
    pub(crate) async fn print(
        self,
        mut page: impl AsyncFnMut(i32, String) -> Result<Page<T>, Failure>,
    ) -> Result<(), Error> {
        let mut remaining = self.limit.unwrap_or(usize::MAX);
        let size = remaining.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE);
        let size = i32::try_from(size).expect("the page size fits in i32");
        let mut table = Table::new(self.header);
        let (mut start, mut listed) = (String::new(), 0);
        loop {
            let Page { mut items, next } = page(size, start).await?;
            items.truncate(remaining);
            remaining -= items.len();
            listed += items.len();
            let text = match self.format {
                Format::Json => items
                    .iter()
                    .map(|item| format!("{}\n", (self.json)(item)))
                    .collect(),
                Format::Table => table.page(&items.iter().map(self.row).collect::<Vec<_>>()),
            };
            let pipe_open = output::write_if_open(text.as_bytes())?;
            if next.is_empty() || remaining == 0 || !pipe_open {
                break;
            }
            start = next;
        }
        if listed == 0 {
            note(format_args!("no {}", self.noun));
        }
        Ok(())
    }
}
