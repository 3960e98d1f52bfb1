//! The IDs under which a provider may know a claim.

use claimlock_client::internal::ids::{downstream_key, reference};
use claimlock_client::proto::ClaimInfo;
use clap::Args;
use serde_json::{Value, json};

use super::super::records::claim::Claim;
use claimlock_domain::name::claim_identity;

/// The labels of [`derive()`]'s results.
pub(crate) const LABELS: [&str; 3] = [
    "reference",
    "downstream key, tenant unset",
    "downstream key, tenant set",
];

/// A downstream key depends on whether the holder's client set its tenant, which no record shows.
pub(crate) fn derive(claim: &ClaimInfo, call: &str) -> [String; 3] {
    let (tenant, scope, key) = (&claim.tenant, &claim.scope, &claim.key);
    [
        reference(&claim_identity(tenant, scope, key), call),
        downstream_key("", scope, key, call),
        downstream_key(tenant, scope, key, call),
    ]
}

/// A pasted name often has a space around it, which would give IDs that no provider knows.
pub(crate) fn call_name(typed: &str) -> Result<String, &'static str> {
    match typed.trim() {
        "" => Err("a call's name cannot be empty"),
        name => Ok(name.to_owned()),
    }
}

#[derive(Args)]
pub(super) struct CallArg {
    /// Derive the IDs sent to a provider; NAME is what your code passes to reference, call_once or
    /// downstream_key
    #[arg(long, value_name = "NAME", value_parser = call_name)]
    pub(super) call: Option<String>,
}

impl CallArg {
    /// Empty without `--call`.
    pub(super) fn ids(&self, claim: &ClaimInfo) -> Vec<String> {
        Vec::from_iter(self.call.iter().flat_map(|call| derive(claim, call)))
    }

    /// The IDs with their [`LABELS`].
    pub(super) fn labelled(&self, claim: &ClaimInfo) -> Vec<(&'static str, String)> {
        Vec::from_iter(LABELS.into_iter().zip(self.ids(claim)))
    }

    /// The claim with its IDs.
    pub(super) fn to_json(&self, claim: &Claim) -> Value {
        let mut object = claim.to_json();
        if let [reference, downstream_keys @ ..] = &self.ids(&claim.info)[..] {
            object["reference"] = json!(reference);
            object["downstreamKeys"] = json!(downstream_keys);
        }
        object
    }
}
