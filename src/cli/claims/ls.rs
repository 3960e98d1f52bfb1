//! `claimlock claims ls`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::internal::proto::{
    ClaimState, ListClaimsRequest, ListUncertainClaimsRequest,
};
use claimlock_client::{Client, Failure, FailureKind};
use clap::{ArgMatches, Args};

use super::super::humanize::{age, duration, elapsed, text};
use super::super::listing::{ListArgs, Listing, Page};
use super::super::output::{Format, note};
use super::super::{Error, exit};
use super::{Claim, StateArg, is_unresolved, state};
use crate::config::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  List claims that need an operator's decision:
    claimlock claims ls --state uncertain --all-tenants

  Save the charges that have been uncertain for an hour, for resolve --from:
    claimlock claims ls --state uncertain --operation charge --min-age 1h \\
      -o json > claims.jsonl

  Print the keys of one customer:
    claimlock claims ls --prefix 'customer-7/' -o json | jq -r .key

Results are unordered, and concurrent changes may or may not appear. Age counts from the grant, \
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
    list: ListArgs,
}

/// The flags that `ls` and `reconcile` select claims with.
#[derive(Args)]
pub(super) struct Filter {
    /// Only claims of this operation
    #[arg(long, value_name = "NAME")]
    operation: Option<String>,

    /// Only claims in this scope; '' for those without one
    #[arg(long, value_name = "NAME")]
    scope: Option<String>,

    /// Only claims of at most this age
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    max_age: Option<Duration>,

    /// Read every key instead of the index of uncertain claims, which can be late for claims that
    /// older servers granted
    #[arg(long)]
    pub(super) scan: bool,
}

impl Filter {
    pub(super) fn matches(&self, claim: &Claim) -> bool {
        let is = |wanted: &Option<String>, value| wanted.as_ref().is_none_or(|w| w == value);
        is(&self.operation, &claim.info.operation)
            && is(&self.scope, &claim.info.scope)
            && self.max_age.is_none_or(|max| age_of(claim) <= max)
    }
}

/// The time since the lease ended if that is known, and otherwise since the grant.
pub(super) fn age_of(claim: &Claim) -> Duration {
    let since_lease = claim
        .details
        .lease_ended_ago
        .and_then(|ago| ago.try_into().ok());
    since_lease
        .or_else(|| elapsed(claim.info.claimed_at))
        .unwrap_or_default()
}

impl Ls {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let client = self.list.client(matches)?;
        let mut listing = Listing {
            format: self.list.output.format,
            limit: self.list.limit,
            noun: "claims",
            header: vec![
                "KEY", "SCOPE", "TENANT", "STATE", "ATTEMPT", "LEASE", "AGE", "HOLDER",
            ],
            row,
            json: Claim::to_json,
        };
        let mut uses_index = self.state == Some(StateArg::Uncertain);
        if uses_index {
            // The released columns keep their positions.
            listing
                .header
                .extend(["OPERATION", "EXPIRES", "CHECKPOINT", "REASON"]);
            listing.row = uncertain_row;
        }
        let page = async |page_size, page_token: String| {
            if uses_index {
                match self.uncertain_page(&client, page_token.clone()).await {
                    Err(f) if f.kind == FailureKind::Unimplemented && page_token.is_empty() => {
                        note("the server is too old to return etags; ages count from the grant");
                        uses_index = false;
                    }
                    page => return page,
                }
            }
            self.page(&client, page_size, page_token).await
        };
        listing.print(page).await?;
        Ok(ExitCode::SUCCESS)
    }

    fn select(&self, claims: Vec<impl Into<Claim>>) -> Vec<Claim> {
        let min_age = self.min_age.unwrap_or_default();
        let is_wanted = |claim: &Claim| self.filter.matches(claim) && age_of(claim) >= min_age;
        claims
            .into_iter()
            .map(Into::into)
            .filter(is_wanted)
            .collect()
    }

    async fn uncertain_page(
        &self,
        client: &Client,
        page_token: String,
    ) -> Result<Page<Claim>, Failure> {
        let request = ListUncertainClaimsRequest {
            all_tenants: self.list.all_tenants,
            key_prefix: self.list.prefix.clone(),
            scan: self.filter.scan,
            page_token,
            ..Default::default()
        };
        let response = client.rpc().list_uncertain_claims(request).await?;
        Ok(Page {
            items: self.select(response.claims),
            next: response.next_page_token,
        })
    }

    async fn page(
        &self,
        client: &Client,
        page_size: i32,
        page_token: String,
    ) -> Result<Page<Claim>, Failure> {
        let request = ListClaimsRequest {
            all_tenants: self.list.all_tenants,
            key_prefix: self.list.prefix.clone(),
            state: self
                .state
                .map_or(ClaimState::Unspecified, Into::into)
                .into(),
            page_size,
            page_token,
            ..Default::default()
        };
        let response = client.rpc().list_claims(request).await?;
        let mut items = self.select(response.claims);
        let is_json = self.list.output.format == Format::Json;
        for claim in items
            .iter_mut()
            .filter(|c| is_json && is_unresolved(&c.info))
        {
            match Claim::inspect(client, &claim.info, false).await {
                Ok(Some((now, _))) if now.info.state == claim.info.state => *claim = now,
                Ok(_) => {}
                Err(failure) if failure.kind == FailureKind::Unimplemented => break,
                Err(failure) => return Err(failure),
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
        state(claim).to_owned(),
        claim.attempt.to_string(),
        duration(claim.lease_left),
        match details.lease_ended_ago {
            Some(ago) => duration(Some(ago)),
            None => age(claim.claimed_at),
        },
        text(&claim.holder),
    ]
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
