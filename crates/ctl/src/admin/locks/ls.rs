//! `claimlock locks ls`.

use std::process::ExitCode;

use claimlock_client::internal::resource_name;
use claimlock_client::proto::{ListLocksRequest, LockInfo};
use clap::Args;

use super::{free_in, mode, name, to_json};
use crate::terminal::humanize::{NONE, duration, text};
use crate::terminal::listing::{ListArgs, Listing, Page};
use crate::terminal::output::note;
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  List locks and their holders:
    claimlock locks ls

  Print the disk locks held by one node:
    claimlock locks ls --prefix 'disk-' -o json |
      jq -r 'select(.holders[]?.holder | startswith(\"node-b \")).resource'

Results are unordered, and concurrent changes may or may not appear. Each lock includes up to ten \
holders; claimlock locks get shows all. JSON output is one LockInfo message per line.

FREE IN assumes that no holder renews or releases; + means that a lock delay or a minimum hold may \
add to it.

",
    exit::codes!(
        "
   0  success, even if the list is empty
"
    )
);

/// List held locks
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Ls {
    #[command(flatten)]
    list: ListArgs,
}

impl Ls {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.list.client()?;
        let prefix = resource_name(&self.list.prefix);
        if prefix != self.list.prefix {
            note("names with such text are hashed, so --prefix matches only a whole name");
        } else if !prefix.is_empty() && !prefix.starts_with("utf8-sha256:") {
            note(
                "a name that is not ASCII, or is over 255 bytes, is hashed and matches only in \
                 full; to list those, use --prefix utf8-sha256:",
            );
        }
        let listing = Listing {
            format: self.list.output.format,
            limit: self.list.limit,
            noun: "locks",
            header: vec![
                "RESOURCE", "TENANT", "MODE", "WAITING", "LEASE", "HELD FOR", "FREE IN", "HOLDER",
            ],
            row: &|lock| row(lock, &self.list.prefix),
            json: &to_json,
        };
        let page = async |page_size, page_token| {
            let request = ListLocksRequest {
                all_tenants: self.list.all_tenants,
                resource_prefix: prefix.clone(),
                page_size,
                page_token,
                ..Default::default()
            };
            let response = client.list_locks(request).await?;
            Ok(Page {
                items: response.locks,
                next: response.next_page_token,
            })
        };
        listing.print(page).await?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Shows the first holder and the number of other holders in the response.
fn row(lock: &LockInfo, typed_name: &str) -> Vec<String> {
    let first = lock.holders.first();
    let none = || NONE.to_owned();
    let holder = first.map_or_else(none, |first| match lock.holders.len() - 1 {
        0 => text(&first.holder),
        others => format!("{} and {others} more", text(&first.holder)),
    });
    vec![
        name(&lock.resource, typed_name),
        text(&lock.tenant),
        first.map_or(NONE, |holder| mode(holder.mode())).to_owned(),
        lock.queue_length.to_string(),
        first.map_or_else(none, |first| duration(first.lease_left)),
        first.map_or_else(none, |first| duration(first.held_for)),
        free_in(lock),
        holder,
    ]
}
