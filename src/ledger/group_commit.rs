//! Group commit: calls that found no connection free are asked together by the next one that is, in one transaction. So they
//! share a write to the disk, and what a transaction costs PostgreSQL besides, which is more than what they do in it.
//!
//! A group stands or falls as one. Where it fails nothing was done, and each of its calls is asked by itself; only one that
//! found its row locked knows that already. For that reason only statements that may be repeated are asked in groups.

use super::Ledger;
use super::error::{is_about_a_lock, text};
use super::pool::Lease;
use super::statement::{Parameter, Statement};
use bytes::BytesMut;
use futures_util::future::{join_all, join3};
use std::collections::VecDeque;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::oneshot;
use tokio_postgres::Row;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

/// So many at most are asked together: the first is answered no earlier than the last.
const LARGEST_GROUP: usize = 16;

/// Calls that wait for a connection, in the order in which they came.
#[derive(Debug, Default)]
pub(super) struct Queue {
    line: Mutex<Line>,
    /// A pooler that gives each statement another connection has no transactions of many.
    is_closed: AtomicBool,
}

#[derive(Debug, Default)]
struct Line {
    /// Their places ascend.
    waiting: VecDeque<Waiting>,
    last_place: u64,
}

#[derive(Debug)]
struct Waiting {
    place: u64,
    statement: Statement,
    parameters: Encoded,
    answer: oneshot::Sender<Answer>,
}

/// What came of a call in a group.
#[derive(Debug)]
pub(super) enum Answer {
    /// It was done.
    Done {
        /// When it was sent.
        sent: Instant,
        /// What the function said.
        rows: Vec<Row>,
    },
    /// Nothing was done: another transaction holds the row.
    Locked,
    /// Nothing was done, or nobody knows: it has to be asked by itself.
    Alone,
}

/// A place in the queue. Who drops it leaves the queue, unless the call is being asked.
pub(super) struct Place<'a> {
    queue: &'a Queue,
    place: u64,
    answer: oneshot::Receiver<Answer>,
}

impl Queue {
    /// Whether calls are asked in groups at all.
    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed)
    }

    fn close(&self, error: &tokio_postgres::Error) {
        if !self.is_closed.swap(true, Ordering::Relaxed) {
            tracing::info!(
                reason = text(error),
                "postgresql takes no transactions: each call has one of its own"
            );
        }
    }

    /// Takes a place.
    pub(super) fn enter(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
    ) -> Result<Place<'_>, Box<dyn Error + Sync + Send>> {
        let parameters = Encoded::of(parameters)?;
        let (sender, answer) = oneshot::channel();
        let mut line = self.line();
        line.last_place += 1;
        let place = line.last_place;
        line.waiting.push_back(Waiting {
            place,
            statement,
            parameters,
            answer: sender,
        });
        Ok(Place {
            queue: self,
            place,
            answer,
        })
    }

    fn next_group(&self) -> Vec<Waiting> {
        let mut line = self.line();
        let some = line.waiting.len().min(LARGEST_GROUP);
        line.waiting.drain(..some).collect()
    }

    fn line(&self) -> MutexGuard<'_, Line> {
        self.line
            .lock()
            .expect("nothing panics while it holds the queue")
    }
}

impl Place<'_> {
    /// What came of the call, once a group took it along.
    pub(super) async fn answer(&mut self) -> Answer {
        (&mut self.answer).await.unwrap_or(Answer::Alone)
    }

    /// Leaves the queue; false where it is too late for that.
    pub(super) fn leave(&self) -> bool {
        let waiting = &mut self.queue.line().waiting;
        let found = waiting.binary_search_by_key(&self.place, |waiting| waiting.place);
        found.is_ok_and(|found| waiting.remove(found).is_some())
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Ledger {
    /// Has a connection that is no longer needed ask what waits for one, before it goes back to the pool.
    pub(super) fn hand_on(&self, lease: Lease) {
        let group = self.0.queue.next_group();
        if group.is_empty() {
            return;
        }
        let ledger = self.clone();
        tokio::spawn(async move { ledger.ask_groups(lease, group).await });
    }

    async fn ask_groups(&self, mut lease: Lease, mut group: Vec<Waiting>) {
        while !group.is_empty() && !lease.is_broken() {
            group.retain(|waiting| !waiting.answer.is_closed());
            // The same order everywhere, so that no two groups wait for each other.
            group.sort_by(|one, other| one.parameters.name().cmp(&other.parameters.name()));
            lease.asks();
            match tokio::time::timeout(self.timeout(), self.ask_group(&lease, group)).await {
                Ok(is_sound) => {
                    lease.is_answered();
                    if !is_sound {
                        lease.spend();
                        return;
                    }
                }
                Err(_) => return,
            }
            group = self.0.queue.next_group();
        }
    }

    /// Whether the connection may be asked more: what went wrong, if anything, was a lock.
    async fn ask_group(&self, lease: &Lease, group: Vec<Waiting>) -> bool {
        let sent = Instant::now();
        let asked = group.iter().map(|waiting| async {
            let parameters = waiting.parameters.parameters();
            // Not once more: that would come after the transaction, and hide that it failed.
            let parameters = as_given(&parameters);
            lease.ask_once(waiting.statement, &parameters).await
        });
        // All of it is sent at once, as each part is when it is polled first.
        let (answers, is_committed) = if group.len() > 1 {
            let begin = lease.batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED");
            let (begun, answers, committed) =
                join3(begin, join_all(asked), lease.batch_execute("COMMIT")).await;
            // As pgbouncer says it; its SQLSTATE is that of other errors as well.
            if let Err(error) = &begun
                && text(error).contains("statement pooling")
            {
                self.0.queue.close(error);
            }
            (answers, begun.is_ok() && committed.is_ok())
        } else {
            (join_all(asked).await, true)
        };
        let is_done = is_committed && answers.iter().all(Result::is_ok);
        // What came after the failure of one fails for that.
        let first_failure = answers.iter().find_map(|answer| answer.as_ref().err());
        let is_sound = is_committed && first_failure.is_none_or(is_about_a_lock);
        for (waiting, answer) in group.into_iter().zip(answers) {
            let answer = match answer {
                Ok(rows) if is_done => Answer::Done { sent, rows },
                Err(error) if is_about_a_lock(&error) => Answer::Locked,
                _ => Answer::Alone,
            };
            // Whoever asked may have gone away.
            let _ = waiting.answer.send(answer);
        }
        is_sound
    }
}

fn as_given<'a>(parameters: &'a [(Raw<'a>, Type)]) -> Vec<Parameter<'a>> {
    let as_given = |(value, of): &'a (Raw<'a>, Type)| (value as &(dyn ToSql + Sync), of.clone());
    parameters.iter().map(as_given).collect()
}

/// Parameters as they are sent, so that they outlive the call that gave them.
#[derive(Debug)]
struct Encoded {
    bytes: BytesMut,
    /// Of each parameter: where it ends, whether it is null, and what it is.
    parameters: Vec<(usize, bool, Type)>,
}

/// Where the tenant, the scope and the key are among the parameters.
const NAME: [usize; 3] = [3, 4, 5];

impl Encoded {
    fn of(parameters: &[Parameter<'_>]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let mut bytes = BytesMut::with_capacity(512);
        let mut encoded = Vec::with_capacity(parameters.len());
        for (value, of) in parameters {
            let is_null = matches!(value.to_sql_checked(of, &mut bytes)?, IsNull::Yes);
            encoded.push((bytes.len(), is_null, of.clone()));
        }
        Ok(Self {
            bytes,
            parameters: encoded,
        })
    }

    fn parameters(&self) -> Vec<(Raw<'_>, Type)> {
        let mut begins = 0;
        let raw = |(ends, is_null, of): &(usize, bool, Type)| {
            let bytes = &self.bytes[begins..*ends];
            begins = *ends;
            (Raw((!is_null).then_some(bytes)), of.clone())
        };
        self.parameters.iter().map(raw).collect()
    }

    fn name(&self) -> [&[u8]; 3] {
        NAME.map(|at| &self.bytes[self.parameters[at - 1].0..self.parameters[at].0])
    }
}

/// The bytes of a parameter.
#[derive(Debug)]
struct Raw<'a>(Option<&'a [u8]>);

impl ToSql for Raw<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = self.0 else {
            return Ok(IsNull::Yes);
        };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
