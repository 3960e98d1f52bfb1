//! An operator's changes. Each is checked, applied and audited in one transaction.

use std::slice;

use super::database::Transaction;
use super::{Database, Error, Found, OVERDUE_SECONDS, State};

/// In the order in which a run locks them: the function, which keeps further steps from starting,
/// and then the claim's calls.
const LOCKS: [&str; 2] = [
    "SELECT FROM claimlock_resumables
     WHERE id IN ($1, (SELECT resumable FROM claimlock_effects WHERE id = $1 AND tries > 0)) FOR UPDATE",
    "SELECT FROM claimlock_effects WHERE tries > 0 AND claim = coalesce(
       (SELECT claim FROM claimlock_effects WHERE id = $1 AND tries > 0), (SELECT claim FROM claimlock_resumables WHERE id = $1)
     ) ORDER BY id FOR UPDATE",
];
const CLEAR_RESULT: &str = "UPDATE claimlock_effects SET result = NULL WHERE id = $1 AND tries > 0";
const RESOLVE: &str = "SELECT claimlock_resolve($1, $2::int, nullif($3, ''))";
const SETTLE: &str = "SELECT claimlock_settle($1, nullif($2, ''))";
/// It copies the step's `at`, which every replay changes. That shows whether a run has read it.
const AUDIT: &str = "
    INSERT INTO claimlock_audit (claim, id, action, operator, reason, at)
    VALUES ($1, $2, $3, $4, $5, coalesce((SELECT at FROM claimlock_effects WHERE claim = $1 AND id = $2), clock_timestamp()))";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Record,
    AllowRetry,
    Resume,
    End,
}

impl Action {
    /// The subcommand, and the value in `claimlock_audit`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Record => "record",
            Self::AllowRetry => "allow-retry",
            Self::Resume => "resume",
            Self::End => "end",
        }
    }

    /// The [`State::kind`] to which it applies.
    pub fn kind(self) -> &'static str {
        match self {
            Self::Record | Self::AllowRetry => "call",
            Self::Resume | Self::End => "function",
        }
    }

    pub fn takes_result(self) -> bool {
        matches!(self, Self::Record | Self::End)
    }
}

/// What the changes of one command have in common.
pub struct Request {
    pub action: Action,
    pub operator: String,
    pub reason: String,
    /// Allows another try although the latest may still be running.
    pub force: bool,
    /// Replaces an operator's result that no run has read.
    pub overwrite: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Change {
    pub reference: String,
    pub etag: String,
    /// JSON; empty if the action takes no result.
    pub result: String,
}

pub enum Outcome {
    /// With the state before the change.
    Applied(Box<Found>),
    /// It is no longer as the operator saw it.
    Changed(String),
    Refused(String),
}

impl Database {
    /// A dry run makes the change and rolls it back, so it also checks the role's privileges.
    pub async fn apply(
        &self,
        request: &Request,
        change: &Change,
        is_dry_run: bool,
    ) -> Result<Outcome, Error> {
        let transaction = self.write().await?;
        let outcome = match attempt(&transaction, request, change).await {
            Err(error @ Error::Locked) => Outcome::Refused(error.to_string()),
            outcome => outcome?,
        };
        match outcome {
            Outcome::Applied(_) if !is_dry_run => transaction.commit().await?,
            _ => transaction.rollback().await?,
        }
        Ok(outcome)
    }
}

async fn attempt(
    transaction: &Transaction<'_>,
    request: &Request,
    change: &Change,
) -> Result<Outcome, Error> {
    let (reference, result) = (&change.reference, &change.result);
    for lock in LOCKS {
        transaction.execute(lock, &[reference]).await?;
    }
    let Some(found) = transaction.find(slice::from_ref(reference)).await?.pop() else {
        let why = "not found; it has finished, or is in another database";
        return Ok(Outcome::Changed(why.to_owned()));
    };
    let entry = &found.entry;
    if found.etag() != change.etag {
        let state = entry.state_name();
        let why = format!("it has changed since it was read, and is now {state}");
        return Ok(Outcome::Changed(why));
    }
    if let Some(why) = refusal(request, &found) {
        return Ok(Outcome::Refused(why));
    }
    if matches!(request.action, Action::Resume | Action::End) {
        transaction.execute(SETTLE, &[reference, result]).await?;
    } else {
        if entry.result.is_some() {
            transaction.execute(CLEAR_RESULT, &[reference]).await?;
        }
        let parameters = [&**reference, &entry.tries.to_string(), result];
        transaction.execute(RESOLVE, &parameters).await?;
        if let Some(function) = found.function().filter(|f| f.state != State::Ended) {
            let make_due = [&*function.reference, ""];
            transaction.execute(SETTLE, &make_due).await?;
        }
    }
    let (action, operator) = (request.action.name(), &request.operator);
    let record = [&*entry.claim, reference, action, operator, &request.reason];
    transaction.execute(AUDIT, &record).await?;
    Ok(Outcome::Applied(found.into()))
}

fn refusal(request: &Request, Found { entry, history }: &Found) -> Option<String> {
    use Action::{AllowRetry, End, Record, Resume};
    use State::{NotBegun, Pending, Recorded, Unfinished, Unsent};
    let may_be_running = entry.try_age < OVERDUE_SECONDS && !request.force;
    let why = match (request.action, entry.state) {
        (Record | AllowRetry, Recorded) if !history.is_correctable(entry) => {
            "the application may have acted on its result; if that is wrong, end any unfinished \
             function, and then correct the order or refund the payment"
        }
        (Record | AllowRetry, Recorded) if !request.overwrite => {
            "an operator has already recorded its result; pass --overwrite to correct it"
        }
        (AllowRetry, Pending | Recorded) if may_be_running => {
            "its latest try is less than 15 minutes old, so its worker may still send it; wait, or \
             force it once that worker has exited"
        }
        (Record, Pending | Unsent | Recorded)
        | (AllowRetry, Pending | Recorded)
        | (Resume, Unfinished)
        | (End, Unfinished | NotBegun) => return None,
        (Record | AllowRetry, Unfinished) => {
            "this is a function's reference, which the provider has never seen; steps get shows \
             those of its calls"
        }
        (Resume | End, Pending | Unsent | Recorded) => {
            "this call has no function; if it is pending and was refunded, record a result that \
             your code treats as declined"
        }
        (action, state) => {
            let (action, kind, state) = (action.name(), state.kind(), state.name());
            return Some(format!(
                "{action} does not apply to a {kind} in the state {state}"
            ));
        }
    };
    Some(why.to_owned())
}
