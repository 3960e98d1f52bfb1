//! What a page knows about its request.

use claimlock_client::proto::DataLoss;
use claimlock_client::{Client, Failure};
use url::form_urlencoded::Serializer;

use super::super::records::database::DatabaseArgs;
use super::super::steps::claims::Finder;
use crate::Error;
use claimlock_common::application::Database;
use claimlock_domain::data_loss::spares_claims;

/// The field with the ID of the submission that a page shows.
pub(super) const SUBMISSION: &str = "id";
/// The field with the ID of the submission whose page a form was on.
pub(super) const PREVIOUS: &str = "previous";

pub(super) struct Console {
    pub(super) client: Client,
    pub(super) client_without_tenant: Client,
    pub(super) database: Option<Database>,
    pub(super) endpoint: String,
    /// Empty for all tenants.
    pub(super) tenant: String,
    pub(super) trace_url: Option<String>,
}

pub(super) struct Context<'a> {
    pub(super) console: &'a Console,
    /// The last segment of the path.
    pub(super) page: &'a str,
    /// The query of a GET, or the form of a POST.
    pub(super) fields: Vec<(String, String)>,
    /// These decide which actions are offered. The server or the database authorizes each one.
    pub(super) roles: Vec<String>,
    /// The unacknowledged ones.
    pub(super) losses: Result<Vec<DataLoss>, Failure>,
}

impl Context<'_> {
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.fields.iter().filter(move |field| field.0 == name);
        named.map(|field| field.1.as_str())
    }

    /// A missing field is empty.
    pub(super) fn get(&self, name: &'static str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    pub(super) fn has(&self, name: &'static str) -> bool {
        !self.get(name).is_empty()
    }

    pub(super) fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }

    pub(super) fn may_have_lost_claims(&self) -> bool {
        let spares = |loss: &DataLoss| spares_claims(loss.store());
        !matches!(&self.losses, Ok(losses) if losses.iter().all(spares))
    }

    /// The tenant to list; empty for all.
    pub(super) fn tenant(&self) -> &str {
        match self.get("tenant") {
            "" => &self.console.tenant,
            tenant => tenant,
        }
    }

    pub(super) fn database(&self) -> Result<&Database, Error> {
        (self.console.database.as_ref()).ok_or_else(DatabaseArgs::missing)
    }

    pub(super) fn finder(&self) -> Finder {
        Finder::new(&self.console.client_without_tenant, self.tenant())
    }

    /// The page on which an action began.
    pub(super) fn back(&self) -> String {
        match self.page {
            "confirm" | "apply" => format!("./{}", self.get("back").trim_start_matches("./")),
            _ => self.link_with(&[]),
        }
    }

    /// A link to this page with some fields replaced.
    pub(super) fn link_with(&self, changes: &[(&str, &str)]) -> String {
        let fields = self.fields.iter().map(|(name, value)| (&**name, &**value));
        let is_kept = |name| changes.iter().all(|change| change.0 != name);
        let kept = Vec::from_iter(fields.filter(|field| is_kept(field.0)));
        link(self.page, &[&kept, changes].concat())
    }
}

pub(super) fn link(page: &str, fields: &[(&str, &str)]) -> String {
    let fields = fields.iter().filter(|field| !field.1.is_empty());
    let query = Serializer::new(String::new()).extend_pairs(fields).finish();
    format!("./{page}?{query}")
}
