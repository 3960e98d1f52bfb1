//! The flags that select claims.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use claimlock_client::proto::ListUncertainClaimsRequest;
use claimlock_client::{Client, Failure};
use clap::Args;

use super::super::data_loss::warn_of_lost_claims;
use super::super::records::claim::{Claim, full_name};
use super::super::records::search;
use crate::Error;
use crate::connection::ConnectionArgs;
use crate::terminal::humanize::elapsed;
use crate::terminal::output::note;
use claimlock_common::settings::any_duration;

/// `--operation` and `--scope` must stay exact, because scripts forget what they select.
#[derive(Args)]
pub(super) struct Filter {
    /// Only claims of exactly this operation
    #[arg(long, value_name = "NAME")]
    operation: Option<String>,

    /// Only claims of this operation as the console shows it, such as 'POST /orders/*/pay'
    #[arg(long, value_name = "TEXT")]
    route: Option<String>,

    /// Only claims in exactly this scope; '' for those without one
    #[arg(long, value_name = "NAME")]
    scope: Option<String>,

    /// Only claims whose scope is this user ID or its hash; - for those without one
    #[arg(long, value_name = "ID")]
    user: Option<String>,

    /// Only claims with this key or webhook event ID, even if it is stored as a hash
    #[arg(long, value_name = "KEY")]
    key: Option<String>,

    /// Only claims of at most this age
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    max_age: Option<Duration>,

    /// Read every key instead of the index of uncertain claims, which can lack a claim until a
    /// background scan adds it
    #[arg(long)]
    pub(super) scan: bool,
}

impl Filter {
    pub(super) fn key_prefix(&self, prefix: &str) -> String {
        search::key_prefix(prefix, self.key.as_deref().unwrap_or_default())
    }

    /// Keeps the claims that match, and returns how many more the console would find.
    pub(super) fn apply(&self, claims: &mut Vec<Claim>) -> usize {
        self.note_keyed_queries(claims);
        let keys = self.key.as_deref().map(search::key_forms);
        claims.retain(|claim| {
            let mut routes = self.route.iter().chain(&self.operation);
            let mut users = self.user.iter().chain(&self.scope);
            routes.all(|typed| search::is_route(typed, &claim.info.operation))
                && users.all(|typed| search::is_user(typed, &claim.info.scope))
                && keys.iter().all(|keys| keys.contains(&claim.info.key))
                && self.max_age.is_none_or(|max| age_of(claim) <= max)
        });
        let similar = claims.len();
        claims.retain(|Claim { info, .. }| {
            (self.operation.iter()).all(|typed| search::is_operation(typed, &info.operation))
                && self.scope.iter().all(|typed| *typed == info.scope)
        });
        similar - claims.len()
    }

    /// Only the server can compute a keyed hash, so an empty result would mislead.
    fn note_keyed_queries(&self, claims: &[Claim]) {
        static NOTED: Once = Once::new();
        let is_keyed = |operation: &str| operation.contains("?hmac:");
        let mut typed = self.route.iter().chain(&self.operation);
        if typed.any(|it| it.contains('?') && !is_keyed(it))
            && claims.iter().any(|claim| is_keyed(&claim.info.operation))
        {
            NOTED.call_once(|| {
                note(
                    "with encryption, a query matches only as it is displayed, ?hmac:HASH; \
                     use that, or --route without the query",
                );
            });
        }
    }
}

/// Reports the result of [`Filter::apply`].
pub(super) fn note_near_misses(count: usize) {
    if count > 0 {
        note(format_args!(
            "{count} claims were left out because --operation and --scope are exact; to search as \
             the console does, use --route and --user instead"
        ));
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

/// The uncertain claims that `reconcile` and `match` work on.
#[derive(Args)]
pub(super) struct Selection {
    /// Include all tenants
    #[arg(long)]
    pub(super) all_tenants: bool,

    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,

    #[command(flatten)]
    filter: Filter,
}

impl Selection {
    pub(super) fn client(&self, args: &ConnectionArgs) -> Result<Client, Error> {
        if !self.all_tenants {
            return args.client();
        }
        if args.explicit_tenant().is_some() {
            note("warning: --all-tenants overrides --tenant");
        }
        args.client_without_tenant()
    }

    /// Returns the claims, and the result of [`Filter::apply`].
    pub(super) async fn list(&self, client: &Client) -> Result<(Vec<Claim>, usize), Failure> {
        let mut request = ListUncertainClaimsRequest {
            all_tenants: self.all_tenants,
            key_prefix: self.filter.key_prefix(&self.prefix),
            scan: self.filter.scan,
            ..Default::default()
        };
        // A listing can repeat a claim.
        let mut claims = BTreeMap::new();
        loop {
            let page = client.list_uncertain_claims(request.clone()).await?;
            for claim in page.claims.into_iter().map(Claim::from) {
                claims.insert(full_name(&claim.info), claim);
            }
            if page.next_page_token.is_empty() {
                let mut claims = claims.into_values().collect();
                let near_misses = self.filter.apply(&mut claims);
                warn_of_lost_claims(client).await;
                return Ok((claims, near_misses));
            }
            request.page_token = page.next_page_token;
        }
    }
}
