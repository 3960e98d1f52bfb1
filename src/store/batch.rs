//! Calls of a script that are made at once go to Redis as one: a bunch. So they share what a call costs beside its script: a command
//! to be written, read and answered, and the wake-up of whoever waits for that.
//!
//! No call waits for company while none of its script is on its way on its connection. Those that come meanwhile make up the next
//! bunch, the larger the more there is to do. One that is full does not wait either.

use super::arguments::Arguments;
use super::liveness::Liveness;
use super::scripts::{Lua, NAMES};
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisError, Value};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::oneshot;

/// With so much to say the next call is left to the next bunch.
const MOST_BYTES: usize = 64 * 1024;

/// A call of a script.
pub(super) struct Call {
    pub(super) script: &'static Lua,
    pub(super) keys: Vec<String>,
    pub(super) arguments: Arguments,
    /// When it is given up. One that is on its way by then is made all the same, unless Redis is told when it is too late.
    pub(super) limit: Instant,
}

/// What a script returned, or why it did not.
pub(super) type Answer = Result<Value, RedisError>;

/// The calls of scripts on a connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Bunches {
    connection: MultiplexedConnection,
    /// Of a bunch. Redis does nothing else while it runs one.
    most_calls: usize,
    /// Each at its script's number.
    lines: Arc<[Mutex<Line>]>,
    liveness: Liveness,
}

/// The calls of a script that are to be made.
#[derive(Default)]
struct Line {
    waiting: VecDeque<Waiting>,
    /// How many send them, a bunch at a time each.
    senders: usize,
}

struct Waiting {
    call: Call,
    answer: oneshot::Sender<Answer>,
}

impl Bunches {
    /// With a single call to a bunch none waits for another.
    pub(super) fn on(
        connection: MultiplexedConnection,
        liveness: Liveness,
        most_calls: usize,
    ) -> Self {
        Self {
            connection,
            most_calls,
            lines: NAMES.iter().map(|_| Mutex::default()).collect(),
            liveness,
        }
    }

    /// Makes a call, whether or not anybody still waits for the answer by then.
    pub(super) fn make(&self, call: Call) -> oneshot::Receiver<Answer> {
        let (sender, answer) = oneshot::channel();
        let number = call.script.number;
        let waiting = Waiting {
            call,
            answer: sender,
        };
        if self.line(number).takes(waiting, self.most_calls) {
            tokio::spawn(self.clone().send(number));
        }
        answer
    }

    fn line(&self, number: usize) -> MutexGuard<'_, Line> {
        let line = self.lines[number].lock();
        line.expect("nothing panics while it holds the line")
    }

    /// Sends one bunch of a script after the other, until nobody waits.
    async fn send(mut self, number: usize) {
        loop {
            // Whoever is about to make a call comes along.
            tokio::task::yield_now().await;
            let Some(bunch) = self.line(number).next_bunch(self.most_calls) else {
                return;
            };
            let rest = self.run(bunch).await;
            self.line(number).put_back(rest);
        }
    }

    /// Has a bunch run, and answers its calls. Those that Redis left, since the others had taken it long enough, are returned.
    async fn run(&mut self, mut bunch: VecDeque<Waiting>) -> VecDeque<Waiting> {
        let calls = || bunch.iter().map(|waiting| &waiting.call);
        let (Some(first), Some(limit)) = (bunch.front(), calls().map(|call| call.limit).max())
        else {
            return bunch;
        };
        let script = first.call.script;
        let command = script.command(calls());
        let liveness = self.liveness.clone();
        let answer = async {
            tokio::select! {
                biased;
                answer = script.run(&command, &mut self.connection) => answer,
                () = liveness.is_no_more() => Err(broken()),
            }
        };
        let answers = match tokio::time::timeout_at(limit.into(), answer).await {
            Ok(Ok(Value::Array(answers))) if !answers.is_empty() => answers,
            Ok(Ok(_)) => return answer_all(bunch, &strange()),
            Ok(Err(error)) => return answer_all(bunch, &error),
            // Each of those who wait has a limit of its own, and this was the last.
            Err(_) => return VecDeque::new(),
        };
        for answer in answers {
            if let Some(waiting) = bunch.pop_front() {
                waiting.tell(match answer {
                    Value::SimpleString(error) => Err(as_error(&error)),
                    returned => Ok(returned),
                });
            }
        }
        bunch
    }
}

impl Line {
    /// Takes a call. True where one more is to send: nobody does, or a bunch has just become full.
    fn takes(&mut self, waiting: Waiting, most_calls: usize) -> bool {
        self.waiting.push_back(waiting);
        let one_more = self.senders == 0 || self.waiting.len().is_multiple_of(most_calls);
        self.senders += usize::from(one_more);
        one_more
    }

    /// What is to be sent next. None where a sender has nothing left to do: what is not a full bunch is for the last of them.
    fn next_bunch(&mut self, most_calls: usize) -> Option<VecDeque<Waiting>> {
        let is_last = self.senders == 1;
        if self.waiting.is_empty() || !(is_last || self.waiting.len() >= most_calls) {
            self.senders -= 1;
            return None;
        }
        let mut bunch = VecDeque::with_capacity(self.waiting.len().min(most_calls));
        let (mut bytes, now) = (0, Instant::now());
        while bunch.len() < most_calls && bytes < MOST_BYTES {
            let Some(next) = self.waiting.pop_front() else {
                break;
            };
            // Whoever waited was told that it failed.
            if now < next.call.limit {
                bytes += next.call.arguments.packed().len();
                bunch.push_back(next);
            }
        }
        Some(bunch)
    }

    /// Has calls be the first of the next bunch.
    fn put_back(&mut self, rest: VecDeque<Waiting>) {
        for next in rest.into_iter().rev() {
            self.waiting.push_front(next);
        }
    }
}

impl Waiting {
    fn tell(self, answer: Answer) {
        // Whoever asked may have gone away.
        let _ = self.answer.send(answer);
    }
}

/// Nothing is left of a bunch of which each call came to the same error.
fn answer_all(bunch: VecDeque<Waiting>, error: &RedisError) -> VecDeque<Waiting> {
    for waiting in bunch {
        waiting.tell(Err(error.clone()));
    }
    VecDeque::new()
}

/// What Redis would have said of a call that was run by itself.
fn as_error(text: &str) -> RedisError {
    match redis::parse_redis_value(format!("-{text}\r\n").as_bytes()) {
        Ok(Value::ServerError(error)) => error.into(),
        Ok(_) => strange(),
        Err(error) => error,
    }
}

fn strange() -> RedisError {
    RedisError::from((ErrorKind::UnexpectedReturnType, "no answer of a script"))
}

fn broken() -> RedisError {
    RedisError::from((ErrorKind::Io, "the connection broke"))
}
