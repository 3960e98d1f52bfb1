//! Reads steps and functions for operators. No query's cost grows with the number of finished
//! steps. Lists of references and identities are passed as text with commas.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;

use super::database::Transaction;
use super::history::AuditRecord;
use super::{Database, Entry, Error, Found, History, State};

/// The number of claims that one transaction reads.
const BATCH: usize = 250;

/// A pending call's age is the same as in `claimlock_pending`. `tables/effects.sql` says what NULL
/// means in rows that an older schema wrote.
const STEPS: &str = "
    SELECT id AS reference, claim, scope, key, tries, result, resumable AS function,
      regexp_replace(name, '^resumable:', '') AS name, used_by = 'operator' AS was_stopped,
      CASE WHEN tries = 0 AND starts_with(name, 'resumable:') THEN 'Ended' WHEN tries = 0 THEN 'Committed'
        WHEN result IS NOT NULL THEN 'Recorded' WHEN unsent THEN 'Unsent' ELSE 'Pending' END AS state,
      (extract(epoch FROM created_at) * 1e6)::bigint AS created_at, (extract(epoch FROM at) * 1e6)::bigint AS at,
      greatest(extract(epoch FROM now() - at), 0)::bigint AS try_age,
      greatest(extract(epoch FROM now() - CASE
        WHEN result IS NULL AND NOT unsent AND coalesce(is_resend, tries > 1)
        THEN coalesce(pending_since, resend_from, created_at)
        ELSE at END), 0)::bigint AS age,
      ceil(extract(epoch FROM resend_until - now()))::bigint AS resend_for,
      substr(traceparent, 4, 32) AS trace_id
    FROM claimlock_effects WHERE claim = ANY (string_to_array($1, ','))";

const FUNCTIONS: &str = "
    SELECT id AS reference, claim, concat(step->>'scope') AS scope, concat(step->>'key') AS key, name, tries, input,
      CASE WHEN claimlock_has_begun(f) THEN 'Unfinished' ELSE 'NotBegun' END AS state,
      (extract(epoch FROM created_at) * 1e6)::bigint AS created_at, (extract(epoch FROM created_at) * 1e6)::bigint AS at,
      greatest(extract(epoch FROM now() - created_at), 0)::bigint AS age, extract(epoch FROM due_at - now())::bigint AS due_in,
      substr(step->>'traceparent', 4, 32) AS trace_id, step->'last_error' || jsonb_build_object(
        'at', (extract(epoch FROM (step->'last_error'->>'at')::timestamptz) * 1e6)::bigint) AS last_error
    FROM claimlock_resumables AS f WHERE id = ANY (string_to_array($1, ','))";

const AUDIT: &str = "
    SELECT claim, id AS reference, action, role, operator, reason, (extract(epoch FROM at) * 1e6)::bigint AS at
    FROM claimlock_audit WHERE claim = ANY (string_to_array($1, ',')) ORDER BY at";

const CLAIMS_OF_CALLS: &str =
    "SELECT claim FROM claimlock_effects WHERE id = ANY (string_to_array($1, ',')) AND tries > 0";

/// Results of functions are not indexed by reference, but an operator's changes are.
const CLAIMS_OF_FUNCTIONS: &str = "
    SELECT claim FROM claimlock_resumables WHERE id = ANY (string_to_array($1, ','))
    UNION SELECT claim FROM claimlock_audit WHERE id = ANY (string_to_array($1, ','))";

const RULED_OUT: &str = "
    SELECT id FROM claimlock_effects WHERE id = ANY (string_to_array($1, ',')) AND tries > 0 AND (unsent OR tries > 1)";

const EXAMPLES: &str = "
    SELECT result, types IS NOT NULL AS has_types FROM (SELECT * FROM claimlock_effects ORDER BY at DESC LIMIT 50000) AS e
    WHERE name = $1 AND result IS NOT NULL
      AND NOT EXISTS (SELECT FROM claimlock_audit WHERE id = e.id AND action IN ('record', 'end') OFFSET 0)
    LIMIT 20";

/// A result that the application has recorded.
#[derive(Deserialize)]
pub struct Example {
    pub result: String,
    /// Whether its client also stored types that JSON lacks.
    pub has_types: bool,
}

/// By the claim's identity.
type Histories = HashMap<String, Arc<History>>;

impl Database {
    /// Whether the schema is version 4, which is supported but not the latest.
    pub async fn has_schema_4(&self) -> Result<bool, Error> {
        // The role may lack EXECUTE on the function, but can read its text.
        let query = "SELECT prosrc FROM pg_proc WHERE oid = to_regproc($1)";
        let texts = self.column(query, "claimlock_schema_version").await?;
        Ok(texts.iter().any(|text| text.as_str() == "SELECT 4"))
    }

    /// The references of the pending calls or the unfinished functions, oldest first.
    pub async fn list(&self, state: State, min_age: Duration) -> Result<Vec<String>, Error> {
        let view = match state {
            State::Pending => "claimlock_pending",
            _ => "claimlock_unfinished",
        };
        let query = format!(
            "SELECT id FROM {view} WHERE greatest(extract(epoch FROM age), 0) >= $1::float8 ORDER BY age DESC"
        );
        self.column(&query, &min_age.as_secs_f64().to_string())
            .await
    }

    /// Those of the references whose calls have a try that was taken to have had no effect.
    pub async fn ruled_out(&self, references: &[String]) -> Result<Vec<String>, Error> {
        let mut found = Vec::new();
        for batch in references.chunks(10 * BATCH) {
            found.extend(self.column(RULED_OUT, &batch.join(",")).await?);
        }
        Ok(found)
    }

    async fn column(&self, query: &str, parameter: &str) -> Result<Vec<String>, Error> {
        let transaction = self.read().await?;
        let column = transaction.column(query, &[parameter]).await?;
        transaction.rollback().await?;
        Ok(column)
    }

    /// The calls and functions with these references, in that order. Unknown ones are left out.
    pub async fn find(&self, references: &[String]) -> Result<Vec<Found>, Error> {
        let mut found = Vec::new();
        for batch in references.chunks(BATCH) {
            let transaction = self.read().await?;
            found.extend(transaction.find(batch).await?);
            transaction.rollback().await?;
        }
        Ok(found)
    }

    pub async fn history(&self, claim: String) -> Result<Option<Arc<History>>, Error> {
        Ok(self.histories(&[claim]).await?.into_values().next())
    }

    /// Claims without steps are left out.
    pub async fn histories(&self, claims: &[String]) -> Result<Histories, Error> {
        let mut histories = Histories::new();
        for batch in claims.chunks(BATCH) {
            let transaction = self.read().await?;
            histories.extend(transaction.histories(batch, &[]).await?);
            transaction.rollback().await?;
        }
        Ok(histories)
    }

    /// Recent results of calls or functions with the entry's name.
    pub async fn examples(&self, entry: &Entry) -> Result<Vec<Example>, Error> {
        let prefix = entry.input.as_ref().map_or("", |_| "resumable:");
        let name = format!("{prefix}{}", entry.name);
        let transaction = self.read().await?;
        let examples = transaction.rows(EXAMPLES, &[&name]).await?;
        transaction.rollback().await?;
        Ok(examples)
    }
}

impl Transaction<'_> {
    pub(super) async fn find(&self, references: &[String]) -> Result<Vec<Found>, Error> {
        let list = references.join(",");
        let mut claims = self.column(CLAIMS_OF_CALLS, &[&list]).await?;
        claims.extend(self.column(CLAIMS_OF_FUNCTIONS, &[&list]).await?);
        let histories = self.histories(&claims, references).await?;
        let find = |reference: &String| {
            histories.values().find_map(|history| {
                let (entry, history) = (history.get(reference)?.clone(), history.clone());
                Some(Found { entry, history })
            })
        };
        Ok(references.iter().filter_map(find).collect())
    }

    /// `functions` are read in addition to those that own the claims' steps.
    async fn histories(&self, claims: &[String], functions: &[String]) -> Result<Histories, Error> {
        let claims = claims.join(",");
        let mut entries: Vec<Entry> = self.rows(STEPS, &[&claims]).await?;
        let mut functions = functions.to_vec();
        functions.extend(entries.iter().filter_map(|step| step.function.clone()));
        entries.extend(self.rows(FUNCTIONS, &[&functions.join(",")]).await?);
        let audit: Vec<AuditRecord> = self.rows(AUDIT, &[&claims]).await?;
        entries.sort_by_key(|entry| (entry.created_at, entry.reference.clone()));
        let mut histories = HashMap::<String, History>::new();
        for mut entry in entries {
            // A replay overwrites `used_by`.
            let stops = |r: &AuditRecord| r.reference == entry.reference && r.action == "end";
            entry.was_stopped |= audit.iter().any(stops);
            let history = histories.entry(entry.claim.clone()).or_default();
            history.entries.push(entry);
        }
        for record in audit {
            if let Some(history) = histories.get_mut(&record.claim) {
                history.audit.push(record);
            }
        }
        let shared = |(claim, history)| (claim, Arc::new(history));
        Ok(histories.into_iter().map(shared).collect())
    }
}
