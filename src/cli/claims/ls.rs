//! `claimlock claims ls`.

use std::process::ExitCode;

use claimlock_client::proto::{ClaimInfo, ClaimState, ListClaimsRequest};
use clap::{ArgMatches, Args};

use super::super::humanize::{age, duration, text};
use super::super::listing::{ListArgs, Listing, Page};
use super::super::{Error, exit};
use super::{StateArg, state, to_json};

const HELP: &str = concat!(
    "\
Examples:
  List claims that need an operator's decision:
    claimlock claims ls --state uncertain --all-tenants

  Print the keys of one customer:
    claimlock claims ls --prefix 'customer-7/' -o json | jq -r .key

Results are unordered, and concurrent changes may or may not appear. JSON output is one ClaimInfo \
message per line.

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

    #[command(flatten)]
    list: ListArgs,
}

impl Ls {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let client = self.list.client(matches)?;
        let state = self.state.map_or(ClaimState::Unspecified, Into::into);
        let listing = Listing {
            format: self.list.output.format,
            limit: self.list.limit,
            noun: "claims",
            header: vec![
                "KEY", "SCOPE", "TENANT", "STATE", "ATTEMPT", "LEASE", "AGE", "HOLDER",
            ],
            row,
            json: to_json,
        };
        let page = async |page_size, page_token| {
            let request = ListClaimsRequest {
                all_tenants: self.list.all_tenants,
                key_prefix: self.list.prefix.clone(),
                state: state.into(),
                page_size,
                page_token,
                ..Default::default()
            };
            let response = client.list_claims(request).await?;
            Ok(Page {
                items: response.claims,
                next: response.next_page_token,
            })
        };
        listing.print(page).await?;
        Ok(ExitCode::SUCCESS)
    }
}

fn row(claim: &ClaimInfo) -> Vec<String> {
    vec![
        text(&claim.key),
        text(&claim.scope),
        text(&claim.tenant),
        state(claim).to_owned(),
        claim.attempt.to_string(),
        duration(claim.lease_left),
        age(claim.claimed_at),
        text(&claim.holder),
    ]
}
