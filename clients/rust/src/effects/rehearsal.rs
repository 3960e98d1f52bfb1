//! Runs a resumable function in a test, with its steps in memory.

use super::EffectError::Usage;
use super::resumable::{INPUT, OUTPUT};
use super::run::{Store, Turn};
use super::step::{RESULT, decode, encode};
use super::{
    BoxError, DatabaseError, EffectError, Executor, RETRY_AFTER, Recovery, Resumable, Transaction,
};
use crate::internal::ids;
use crate::{Effect, WorkError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};

/// The schema's limit for an input or a result.
const MAX_BYTES: usize = 65536;
/// Enough for 200 calls.
const MAX_RUNS: usize = 402;
const SAME_STEPS: &str = "every run must use the same step names in the same order";

/// The options of [`rehearse`]. Change the fields of the default.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The idempotency key. The default is random.
    pub key: String,
    /// The key's scope. The default is empty.
    pub scope: String,
    /// Whether runs are interrupted, as they are by default.
    pub interrupt: bool,
}

impl Default for Rehearsal {
    fn default() -> Self {
        Self {
            key: crate::new_token(),
            scope: String::new(),
            interrupt: true,
        }
    }
}

/// What [`rehearse`] returns.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rehearsed<T> {
    /// The function's result.
    pub result: T,
    /// The names of its steps, in order.
    pub steps: Vec<String>,
    /// The calls that a resumer could start. The payment must not be one of them.
    pub resumer_calls: Vec<String>,
}

/// A pool or transaction for [`rehearse`], which sends no statement.
#[derive(Clone, Copy, Debug)]
pub struct NoDatabase;

impl Executor for NoDatabase {
    async fn query_text(&self, _: &str, _: &[&str]) -> Result<Option<String>, DatabaseError> {
        Err(DatabaseError::new("NoDatabase works only in rehearse"))
    }
}

impl Transaction for NoDatabase {}

/// Runs a function as if its process crashed again and again, with no server and no database.
///
/// Each run is dropped at the next of these points: before a step, unless both it and the previous
/// step are `once`; between a call and its record; and after the function returns. Afterwards,
/// assert that each effect has happened once.
///
/// # Errors
///
/// Returns the function's error, or an [`EffectError::Usage`] that describes its mistake.
pub async fn rehearse<I, T, E>(
    resumable: &Resumable<I, T, E>,
    input: I,
    options: Rehearsal,
) -> Result<Rehearsed<T>, E>
where
    I: Serialize + DeserializeOwned,
    T: Serialize + DeserializeOwned,
    E: From<EffectError> + Into<BoxError>,
{
    let (input, _) = encode(INPUT, input)?;
    check_size(INPUT, &input)?;
    let memory = Arc::new(Memory {
        options,
        ..Memory::default()
    });
    for _ in 0..MAX_RUNS {
        (memory.records().iter_mut()).for_each(|record| record.is_used = false);
        let run = async {
            let store = Store::Memory(memory.clone());
            let (result, steps) = resumable.call(store, &input).await?;
            check_size(OUTPUT, &result)?;
            if let Some(Record { name, .. }) = memory.records().get(steps.len()) {
                return Err(Usage(format!("a run skipped step {name:?}: {SAME_STEPS}")).into());
            }
            memory.crash_once(Point::Returned).await;
            let records = memory.records();
            let calls = records.iter().skip(1).filter(|record| record.is_call);
            Ok(Rehearsed {
                result: decode(OUTPUT, &result)?,
                steps,
                resumer_calls: calls.map(|record| record.name.clone()).collect(),
            })
        };
        tokio::select! {
            biased;
            result = run => return result,
            () = memory.crashed.notified() => {}
        }
    }
    let mistake = "the function has over 200 steps, or adds some in each run";
    Err(Usage(format!("{mistake}: {SAME_STEPS}")).into())
}

#[derive(Default)]
pub(super) struct Memory {
    pub(super) options: Rehearsal,
    records: Mutex<Vec<Record>>,
    tried: Mutex<HashSet<Point>>,
    crashed: tokio::sync::Notify,
}

#[derive(Clone)]
struct Record {
    name: String,
    is_call: bool,
    /// `None` for a pending call.
    result: Option<String>,
    /// Whether the current run has used it.
    is_used: bool,
}

/// Where a run can crash. The number is a step's position.
#[derive(PartialEq, Eq, Hash)]
enum Point {
    Before(usize),
    Called(usize),
    Returned,
}

impl Memory {
    fn records(&self) -> MutexGuard<'_, Vec<Record>> {
        self.records.lock().expect("mutex poisoned")
    }

    fn tried(&self) -> MutexGuard<'_, HashSet<Point>> {
        self.tried.lock().expect("mutex poisoned")
    }

    /// Unlike an error, being dropped is something that the function cannot handle.
    async fn crash_once(&self, point: Point) {
        if self.options.interrupt && self.tried().insert(point) {
            self.crashed.notify_one();
            std::future::pending().await
        }
    }

    /// Returns the step's record, if an earlier run has made one.
    async fn reach(&self, turn: &Turn<'_>, is_call: bool) -> Result<Option<Record>, EffectError> {
        // A real step waits for the database, during which a parallel one is refused.
        tokio::task::yield_now().await;
        let (name, position) = (&turn.name, turn.position);
        // Consecutive `once` steps may share a transaction, which a crash would roll back.
        let follows_once = position > 0
            && self
                .records()
                .get(position - 1)
                .is_some_and(|it| !it.is_call);
        if is_call || !follows_once {
            self.crash_once(Point::Before(position)).await;
        }
        let mut records = self.records();
        let is_uncommitted = |record: &Record| !record.is_call && record.is_used;
        if turn.is_retry && records.iter().skip(position).all(is_uncommitted) {
            // The function retries a transaction.
            records.truncate(position);
        }
        let mistake = match records.get_mut(position) {
            None if !self.tried().contains(&Point::Returned) => return Ok(None),
            None => format!("step {name:?} was not in an earlier run: {SAME_STEPS}"),
            Some(record) if (&record.name, record.is_call) != (name, is_call) => {
                format!("step {name:?} replaced {:?}: {SAME_STEPS}", record.name)
            }
            Some(record) if record.is_used => format!("the name {name:?} is used twice"),
            Some(record) => {
                record.is_used = true;
                return Ok(Some(record.clone()));
            }
        };
        Err(Usage(mistake))
    }

    fn record(&self, turn: &Turn<'_>, is_call: bool, result: Option<String>) {
        let mut records = self.records();
        records.truncate(turn.position);
        records.push(Record {
            name: turn.name.clone(),
            is_call,
            result,
            is_used: true,
        });
    }

    pub(super) async fn once<T, E, F>(
        &self,
        turn: &Turn<'_>,
        work: impl FnOnce() -> F,
    ) -> Result<Result<T, E>, EffectError>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T, E>>,
    {
        if let Some(text) = self.reach(turn, false).await?.and_then(|it| it.result) {
            return decode(RESULT, &text).map(Ok);
        }
        let (text, result) = match work().await {
            Ok(result) => encode_result(turn, result)?,
            Err(error) => return Ok(Err(error)),
        };
        self.record(turn, false, Some(text));
        Ok(Ok(result))
    }

    pub(super) async fn call_once<T, E, R, F>(
        &self,
        turn: &Turn<'_>,
        run: impl FnOnce(String) -> R,
        recover: impl FnOnce(String) -> F,
    ) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        E: Into<BoxError>,
        R: Future<Output = Result<T, WorkError<E>>>,
        F: Future<Output = Result<Recovery<T>, E>>,
    {
        let (name, Rehearsal { scope, key, .. }) = (&turn.name, &self.options);
        let reference = ids::reference(format!("{scope:?}{key}").as_bytes(), name);
        let pending = |cause: E| EffectError::InFlight {
            reference: reference.clone(),
            is_pending: true,
            retry_after: RETRY_AFTER,
            cause: cause.into().into(),
        };
        let result = match self.reach(turn, true).await?.map(|record| record.result) {
            Some(Some(text)) => return decode(RESULT, &text),
            Some(None) => match recover(reference.clone()).await.map_err(pending)? {
                Recovery::Found(it) if !serde_json::to_value(&it).is_ok_and(|it| it.is_null()) => {
                    it
                }
                _ => {
                    return Err(Usage(format!(
                        "recover did not find the call {name:?}, or found null: run must send the \
                         reference, and recover must look it up"
                    )));
                }
            },
            None => {
                self.record(turn, true, None);
                match run(reference.clone()).await {
                    Ok(result) => result,
                    Err(WorkError { error, effect }) if effect == Effect::None => {
                        self.records().pop();
                        return Err(EffectError::NoEffect(error.into().into()));
                    }
                    Err(failure) => return Err(pending(failure.error)),
                }
            }
        };
        let (text, result) = encode_result(turn, result)?;
        self.crash_once(Point::Called(turn.position)).await;
        self.record(turn, true, Some(text));
        Ok(result)
    }
}

fn encode_result<T: Serialize + DeserializeOwned>(
    turn: &Turn<'_>,
    result: T,
) -> Result<(String, T), EffectError> {
    let what = format!("the result of step {:?}", turn.name);
    let (text, result) = encode(&what, result)?;
    check_size(&what, &text)?;
    Ok((text, result))
}

fn check_size(what: &str, text: &str) -> Result<(), EffectError> {
    match text.len() {
        ..=MAX_BYTES => Ok(()),
        size => Err(Usage(format!(
            "{what} has {size} bytes, and the limit is {MAX_BYTES}"
        ))),
    }
}
