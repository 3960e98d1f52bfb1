//! `claimlock claims ls`.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use claimlock_client::proto::{ClaimState, ListClaimsRequest, ListUncertainClaimsRequest};
use claimlock_client::{Client, Failure};
use clap::Args;

use super::super::data_loss::warn_of_lost_claims;
use super::super::records::claim::{Claim, is_unresolved, state_and_ending};
use super::StateArg;
use super::filter::{Filter, age_of, note_near_misses};
use super::ids::CallArg;
use crate::terminal::humanize::{age, duration, text};
use crate::terminal::listing::{ListArgs, Listing, Page};
use crate::terminal::output::Format;
use crate::{Error, exit};
use claimlock_common::settings::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  List claims that need an operator's decision:
    claimlock claims ls --state uncertain --all-tenants

  Save the charges that have been uncertain for an hour, for resolve --from:
    claimlock claims ls --state uncertain --operation charge --min-age 1h \\
      -o json > claims.jsonl

  Show the five oldest running claims, with their holders and trace IDs:
    claimlock claims ls --state in-flight --all-tenants --limit 5

  Find a key in every scope:
    claimlock claims ls --key order-1001 --all-tenants

  Print the keys of one customer:
    claimlock claims ls --prefix 'customer-7/' -o json | jq -r .key

Results are unordered, except that --state in-flight lists the oldest first. Concurrent changes may \
or may not appear. A state with \",ended\" is that of a claim after claims end. Age counts from the grant, \
or with --state uncertain from the end of the lease. JSON output is one ClaimInfo message per line; \
a claim whose lease has expired also has the other fields of InspectedClaim, such as the etag.

",
    exit::codes!(
        "
   0  success, even if the list is empty
"
    )
);

/// List claims
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Ls {
    /// List only claims in this state
    #[arg(long, value_name = "STATE")]
    state: Option<StateArg>,

    /// List only claims of at least this age
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    min_age: Option<Duration>,

    #[command(flatten)]
    filter: Filter,

    #[command(flatten)]
    call: CallArg,

    #[command(flatten)]
    list: ListArgs,

    #[arg(skip)]
    near_misses: AtomicUsize,
}

impl Ls {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.list.client()?;
        let (row, more_columns): (fn(&Claim) -> _, &[_]) = match self.state {
            Some(StateArg::Uncertain) => (
                uncertain_row,
                &["OPERATION", "EXPIRES", "CHECKPOINT", "REASON"],
            ),
            Some(StateArg::InFlight) => (in_flight_row, &["TRACE ID"]),
            _ => (row, &[]),
        };
        let mut listing = Listing {
            format: self.list.output.format,
            limit: self.list.limit,
            noun: match self.list.all_tenants {
                true => "claims",
                false => "claims match in this tenant; see --all-tenants",
            },
            header: vec![
                "KEY", "SCOPE", "TENANT", "STATE", "ATTEMPT", "LEASE", "AGE", "HOLDER",
            ],
            row: &|claim: &Claim| [row(claim), self.call.ids(&claim.info)].concat(),
            json: &|claim| self.call.to_json(claim),
        };
        listing.header.extend(more_columns);
        if self.call.call.is_some() {
            listing.header.extend([
                "REFERENCE",
                "DOWNSTREAM KEY (TENANT UNSET)",
                "DOWNSTREAM KEY (TENANT SET)",
            ]);
        }
        let page = async |page_size, page_token| match self.state {
            Some(StateArg::Uncertain) => self.uncertain_page(&client, page_token).await,
            Some(StateArg::InFlight) => self.oldest_first(&client).await,
            _ => self.page(&client, page_size, page_token).await,
        };
        listing.print(page).await?;
        note_near_misses(self.near_misses.load(Ordering::Relaxed));
        warn_of_lost_claims(&client).await;
        Ok(ExitCode::SUCCESS)
    }

    fn select(&self, claims: Vec<impl Into<Claim>>) -> Vec<Claim> {
        let mut claims = Vec::from_iter(claims.into_iter().map(Into::into));
        claims.retain(|claim| age_of(claim) >= self.min_age.unwrap_or_default());
        let near_misses = self.filter.apply(&mut claims);
        self.near_misses.fetch_add(near_misses, Ordering::Relaxed);
        claims
    }

    async fn uncertain_page(
        &self,
        client: &Client,
        page_token: String,
    ) -> Result<Page<Claim>, Failure> {
        let request = ListUncertainClaimsRequest {
            all_tenants: self.list.all_tenants,
            key_prefix: self.filter.key_prefix(&self.list.prefix),
            scan: self.filter.scan,
            page_token,
            ..Default::default()
        };
        let response = client.list_uncertain_claims(request).await?;
        Ok(Page {
            items: self.select(response.claims),
            next: response.next_page_token,
        })
    }

    /// Reads all pages as one, which is bounded by the number of running requests.
    async fn oldest_first(&self, client: &Client) -> Result<Page<Claim>, Failure> {
        const PAGE_SIZE: i32 = 500;
        let mut all = self.page(client, PAGE_SIZE, String::new()).await?;
        while !all.next.is_empty() {
            let page = self.page(client, PAGE_SIZE, all.next).await?;
            all.items.extend(page.items);
            all.next = page.next;
        }
        let claimed_at = |claim: &Claim| claim.info.claimed_at.map(|at| (at.seconds, at.nanos));
        all.items.sort_by_key(claimed_at);
        Ok(all)
    }

    async fn page(
        &self,
        client: &Client,
        page_size: i32,
        page_token: String,
    ) -> Result<Page<Claim>, Failure> {
        let request = ListClaimsRequest {
            all_tenants: self.list.all_tenants,
            key_prefix: self.filter.key_prefix(&self.list.prefix),
            state: self
                .state
                .map_or(ClaimState::Unspecified, Into::into)
                .into(),
            page_size,
            page_token,
            ..Default::default()
        };
        let response = client.list_claims(request).await?;
        let mut items = self.select(response.claims);
        let is_json = self.list.output.format == Format::Json;
        for claim in items
            .iter_mut()
            .filter(|c| is_json && is_unresolved(&c.info))
        {
            if let Some((now, _)) = Claim::inspect(client, &claim.info, false).await?
                && now.info.state == claim.info.state
            {
                *claim = now;
            }
        }
        Ok(Page {
            items,
            next: response.next_page_token,
        })
    }
}

fn row(
    Claim {
        info: claim,
        details,
    }: &Claim,
) -> Vec<String> {
    vec![
        text(&claim.key),
        text(&claim.scope),
        text(&claim.tenant),
        state_and_ending(claim),
        claim.attempt.to_string(),
        duration(claim.lease_left),
        match details.lease_ended_ago {
            Some(ago) => duration(Some(ago)),
            None => age(claim.claimed_at),
        },
        text(&claim.holder),
    ]
}

fn in_flight_row(claim: &Claim) -> Vec<String> {
    [row(claim), vec![text(&claim.info.trace_id)]].concat()
}

fn uncertain_row(claim: &Claim) -> Vec<String> {
    let mut row = row(claim);
    row.extend([
        text(&claim.info.operation),
        duration(claim.info.retention_left),
        format!("{} B", claim.info.checkpoint_bytes),
        text(&claim.info.abandon_reason),
    ]);
    row
}
