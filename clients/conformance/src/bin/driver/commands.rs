//! What each command does.

use crate::handles::{Answer, Handle, Handles, Order, Orders};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use claimlock_client::{
    Acquisition, Attempt, Claim, Client, Completion, Effect, Failure, HeldLock, Idempotency,
    IdempotentError, Lock, LockError, Loss, Mode, Policy, Request, Response, WorkError,
    json as wire,
};
use claimlock_conformance::calls::{by_name, errors};
use serde_json::{Map, Value, json};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Where commands come in.
pub(crate) struct Desk {
    client: Client,
    says: mpsc::Sender<Value>,
    handles: Handles,
    running: Mutex<HashMap<u64, CancellationToken>>,
    /// Commands, and who takes orders for what is held.
    tasks: TaskTracker,
    ends: CancellationToken,
}

impl Desk {
    pub(crate) fn new(client: Client, says: mpsc::Sender<Value>) -> Self {
        Self {
            client,
            says,
            handles: Handles::default(),
            running: Mutex::default(),
            tasks: TaskTracker::new(),
            ends: CancellationToken::new(),
        }
    }

    /// Answers a command once it is done, while others are taken.
    pub(crate) fn take(self: &Arc<Self>, command: Value) {
        let desk = Arc::clone(self);
        let id = command["id"].as_u64().unwrap_or_default();
        let cancelled = self.ends.child_token();
        self.running().insert(id, cancelled.clone());
        self.tasks.spawn(async move {
            let answer = tokio::select! {
                biased;
                () = cancelled.cancelled() => Err(error("CANCELLED", "its caller gave up")),
                answer = desk.answer(&command) => answer,
            };
            desk.running().remove(&id);
            let answer = match answer {
                Ok(ok) => json!({"id": id, "ok": ok}),
                Err(error) => json!({"id": id, "error": error}),
            };
            // Whoever asked may be gone.
            let _ = desk.says.send(answer).await;
        });
    }

    /// Drops all that is held, and waits for what is given back in the background.
    pub(crate) async fn close(&self, limit: Duration) {
        self.handles.clear();
        self.ends.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.client.finish(limit).await;
    }

    fn running(&self) -> std::sync::MutexGuard<'_, HashMap<u64, CancellationToken>> {
        self.running
            .lock()
            .expect("nothing panics while it holds it")
    }

    async fn answer(self: &Arc<Self>, command: &Value) -> Answer {
        let arguments = Arguments(command);
        match arguments.text("do")? {
            "call" => self.call(arguments).await,
            "begin" => self.begin(arguments).await,
            "idempotent" => self.idempotent(arguments).await,
            "tryLock" | "lock" => self.lock(arguments).await,
            "withLock" => self.with_lock(arguments).await,
            "lost" => self.lost(arguments).await,
            "cancel" => {
                let id = command["call"].as_u64().unwrap_or_default();
                let running = self.running().remove(&id);
                running
                    .ok_or_else(|| invalid("no such command is running"))?
                    .cancel();
                Ok(json!({}))
            }
            "complete" => {
                let order = Order::Complete {
                    response: arguments.response()?,
                    retention: arguments.duration("retentionMs"),
                    response_retention: arguments.duration("responseRetentionMs"),
                };
                self.order(arguments, order).await
            }
            "abandon" => {
                let order = Order::Abandon {
                    effect: arguments.effect()?,
                    reason: command["reason"].as_str().unwrap_or_default().to_owned(),
                    keep_checkpoint: command["keepCheckpoint"] == true,
                };
                self.order(arguments, order).await
            }
            "checkpoint" => {
                let data = arguments.bytes("data")?.unwrap_or_default();
                self.order(arguments, Order::Checkpoint(data)).await
            }
            "downstreamKey" => {
                let name = arguments.text("name")?.to_owned();
                self.order(arguments, Order::DownstreamKey(name)).await
            }
            "release" => self.order(arguments, Order::Release).await,
            "finish" => {
                let response = arguments.response()?;
                self.order(arguments, Order::Finish(response)).await
            }
            "fail" => {
                self.order(arguments, Order::Fail(arguments.effect()?))
                    .await
            }
            other => Err(error(
                "UNSUPPORTED",
                &format!("there is no command {other}"),
            )),
        }
    }

    fn client(&self, arguments: Arguments<'_>) -> Client {
        match arguments.duration("timeoutMs") {
            Some(limit) => self.client.with_call_timeout(limit),
            None => self.client.clone(),
        }
    }

    async fn call(&self, arguments: Arguments<'_>) -> Answer {
        let client = self.client(arguments);
        let method = arguments.text("method")?;
        let called = by_name::call(&client, method, &arguments.0["request"]).await;
        called.map_err(|error| match error {
            by_name::NotAnswered::NoCall(why) => invalid(&why),
            by_name::NotAnswered::Failed(failure) => errors::failure(&failure),
        })
    }

    async fn begin(self: &Arc<Self>, arguments: Arguments<'_>) -> Answer {
        let request = arguments.claim()?;
        match self.client(arguments).begin(&request).await {
            Ok(Attempt::Claimed(claim)) => {
                let told = claimed(&claim);
                let (handle, orders) = Handle::of_claim(&claim);
                self.handles.insert(arguments.text("as")?, handle);
                self.tasks.spawn(hold_claim(claim, orders));
                Ok(told)
            }
            Ok(attempt) => Ok(refused(attempt)),
            Err(failure) => Err(errors::failure(&failure)),
        }
    }

    async fn idempotent(&self, arguments: Arguments<'_>) -> Answer {
        let request = arguments.claim()?;
        let name = arguments.text("as")?;
        let client = self.client(arguments);
        let work = async |claim: &Claim| {
            let (handle, orders) = Handle::of_claim(claim);
            self.handles.insert(name, handle);
            let told = json!({
                "event": "working",
                "of": name,
                "attempt": claim.attempt(),
                "takenOver": claim.taken_over(),
                "fencingToken": claim.fencing_token().to_string(),
                "checkpoint": BASE64.encode(claim.checkpoint()),
            });
            let _ = self.says.send(told).await;
            work_on(claim, orders).await
        };
        match client.idempotent(&request, work).await {
            Ok(Idempotency::Done { response, replayed }) => Ok(json!({
                "outcome": "done",
                "replayed": replayed,
                "response": response.map(told_response),
            })),
            Ok(Idempotency::InFlight { retry_after }) => Ok(json!({
                "outcome": "in_flight",
                "retryAfterMs": millis(retry_after),
            })),
            Ok(Idempotency::Mismatch) => Ok(json!({"outcome": "mismatch"})),
            Ok(Idempotency::Uncertain) => Ok(json!({"outcome": "uncertain"})),
            Ok(Idempotency::Lost(loss)) => Ok(lost(&loss)),
            Err(IdempotentError::Work(())) => Err(error("WORK", "the work threw")),
            Err(IdempotentError::NotStarted(failure)) => Err(errors::failure(&failure)),
            Err(IdempotentError::Lost { loss, .. }) => Ok(json!({
                "outcome": "lost_after_work",
                "reason": errors::reason(loss.reason),
            })),
            Err(IdempotentError::NotStored { failure, .. }) => {
                Err(error("NOT_STORED", &failure.to_string()))
            }
        }
    }

    async fn lock(self: &Arc<Self>, arguments: Arguments<'_>) -> Answer {
        match self.client(arguments).acquire(&arguments.lock()?).await {
            Ok(Acquisition::Acquired(lock)) => {
                let told = json!({
                    "outcome": "acquired",
                    "token": lock.token(),
                    "fencingToken": lock.fencing_token().to_string(),
                });
                let (handle, orders) = Handle::of_lock(&lock);
                self.handles.insert(arguments.text("as")?, handle);
                self.tasks.spawn(hold_lock(lock, orders));
                Ok(told)
            }
            Ok(Acquisition::Held(held)) => {
                let told = wire::to_value("LockHeld", &held);
                Ok(json!({
                    "outcome": "held",
                    "holders": told.get("holders").cloned().unwrap_or(json!([])),
                    "retryAfterMs": wire_millis(held.retry_after),
                }))
            }
            Ok(Acquisition::Lost(loss)) => Ok(lost(&loss)),
            Err(failure) => Err(errors::failure(&failure)),
        }
    }

    async fn with_lock(&self, arguments: Arguments<'_>) -> Answer {
        let lock = arguments.lock()?;
        let name = arguments.text("as")?;
        let client = self.client(arguments);
        let work = async |lock: &HeldLock| {
            let (handle, mut orders) = Handle::of_lock(lock);
            self.handles.insert(name, handle);
            let told = json!({
                "event": "working",
                "of": name,
                "fencingToken": lock.fencing_token().to_string(),
            });
            let _ = self.says.send(told).await;
            while let Some((order, answer)) = orders.recv().await {
                let is_done = matches!(order, Order::Finish(_));
                let _ = answer.send(match is_done {
                    true => Ok(json!({})),
                    false => Err(invalid("not in work under a lock")),
                });
                if is_done {
                    return;
                }
            }
            std::future::pending().await
        };
        match client.with_lock(&lock, work).await {
            Ok(()) => Ok(json!({"outcome": "done"})),
            Err(failed @ LockError::Held(_)) => Err(error("HELD", &failed.to_string())),
            Err(failed @ LockError::Lost(_)) => Err(error("LOST", &failed.to_string())),
            Err(LockError::NotStarted(failure)) => Err(errors::failure(&failure)),
        }
    }

    async fn lost(&self, arguments: Arguments<'_>) -> Answer {
        let since = Instant::now();
        let mut loss = self.handle(arguments)?.loss;
        let told = loss.wait_for(Option::is_some).await;
        let told = told.ok().and_then(|loss| loss.clone());
        let told = told.ok_or_else(|| invalid("it is held no more, and was not lost"))?;
        Ok(json!({
            "reason": errors::reason(told.reason),
            "afterMs": millis(since.elapsed()),
        }))
    }

    fn handle(&self, arguments: Arguments<'_>) -> Result<Handle, Value> {
        let handle = self.handles.get(arguments.text("of")?);
        handle.ok_or_else(|| invalid("nothing is known by that name"))
    }

    async fn order(&self, arguments: Arguments<'_>, order: Order) -> Answer {
        let (answers, answer) = oneshot::channel();
        let gone = || invalid("it is held no more");
        let orders = self.handle(arguments)?.orders;
        orders.send((order, answers)).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

/// Takes orders for a claim until it is settled. A claim of which nobody is left to give orders is dropped.
async fn hold_claim(mut claim: Claim, mut orders: Orders) {
    while let Some((order, answer)) = orders.recv().await {
        let told = match order {
            Order::Complete {
                response,
                retention,
                response_retention,
            } => {
                let completion = Completion {
                    response,
                    retention,
                    response_retention,
                };
                settled("completed", claim.complete_with(completion).await)
            }
            Order::Abandon {
                effect,
                reason,
                keep_checkpoint,
            } => {
                let abandoned = match keep_checkpoint {
                    true => claim.hand_off(&reason).await,
                    false => claim.abandon(effect, &reason).await,
                };
                let _ = answer.send(settled("abandoned", abandoned));
                return;
            }
            order => while_held(&claim, order).await,
        };
        let _ = answer.send(told);
    }
}

/// Takes orders for a claim in work, until the work is done.
async fn work_on(claim: &Claim, mut orders: Orders) -> Result<Response, WorkError<()>> {
    while let Some((order, answer)) = orders.recv().await {
        match order {
            Order::Finish(response) => {
                let _ = answer.send(Ok(json!({})));
                return Ok(response.unwrap_or_default());
            }
            Order::Fail(effect) => {
                let _ = answer.send(Ok(json!({})));
                return Err(match effect {
                    Effect::None => WorkError::no_effect(()),
                    Effect::Unknown => WorkError::unknown_effect(()),
                });
            }
            order => {
                let _ = answer.send(while_held(claim, order).await);
            }
        }
    }
    // The driver closes, and drops this.
    std::future::pending().await
}

async fn while_held(claim: &Claim, order: Order) -> Answer {
    match order {
        Order::Checkpoint(data) => settled("saved", claim.save_checkpoint(data).await),
        Order::DownstreamKey(name) => Ok(json!({"key": claim.downstream_key(&name)})),
        _ => Err(invalid("not for this claim")),
    }
}

async fn hold_lock(lock: HeldLock, mut orders: Orders) {
    while let Some((order, answer)) = orders.recv().await {
        if !matches!(order, Order::Release) {
            let _ = answer.send(Err(invalid("not for a lock")));
            continue;
        }
        let _ = answer.send(match lock.release().await {
            Ok(Ok(free_in)) => Ok(json!({"outcome": "released", "freeInMs": millis(free_in)})),
            Ok(Err(loss)) => Ok(lost(&loss)),
            Err(failure) => Err(errors::failure(&failure)),
        });
        return;
    }
}

fn settled(outcome: &str, answer: Result<Result<(), Loss>, Failure>) -> Answer {
    match answer {
        Ok(Ok(())) => Ok(json!({"outcome": outcome})),
        Ok(Err(loss)) => Ok(lost(&loss)),
        Err(failure) => Err(errors::failure(&failure)),
    }
}

fn claimed(claim: &Claim) -> Value {
    json!({
        "outcome": "claimed",
        "token": claim.token(),
        "fencingToken": claim.fencing_token().to_string(),
        "attempt": claim.attempt(),
        "takenOver": claim.taken_over(),
        "alreadyHeld": claim.already_held(),
        "checkpoint": BASE64.encode(claim.checkpoint()),
    })
}

fn refused(attempt: Attempt) -> Value {
    match attempt {
        Attempt::Claimed(claim) => claimed(&claim),
        Attempt::InFlight(in_flight) => json!({
            "outcome": "in_flight",
            "retryAfterMs": wire_millis(in_flight.retry_after),
            "leaseLeftMs": wire_millis(in_flight.lease_left),
        }),
        Attempt::Replay(replay) => json!({
            "outcome": "replay",
            "response": replay.response.map(|response| told_response(response.into())),
        }),
        Attempt::Mismatch(mismatch) => json!({
            "outcome": "mismatch",
            "operation": mismatch.operation,
        }),
        Attempt::Uncertain(_) => json!({"outcome": "uncertain"}),
        Attempt::Lost(loss) => lost(&loss),
    }
}

fn lost(loss: &Loss) -> Value {
    json!({"outcome": "lost", "reason": errors::reason(loss.reason)})
}

fn told_response(response: Response) -> Value {
    let headers = response.headers.into_iter();
    let headers = headers.map(|(name, value)| json!([name, String::from_utf8_lossy(&value)]));
    json!({
        "status": response.status,
        "headers": headers.collect::<Vec<_>>(),
        "body": BASE64.encode(response.body),
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn wire_millis(duration: Option<impl TryInto<Duration>>) -> u64 {
    let duration = duration.and_then(|duration| duration.try_into().ok());
    millis(duration.unwrap_or_default())
}

fn error(kind: &str, message: &str) -> Value {
    json!({"kind": kind, "reason": "", "message": message})
}

fn invalid(message: &str) -> Value {
    error("INVALID", message)
}

/// What came with a command.
#[derive(Clone, Copy)]
struct Arguments<'a>(&'a Value);

impl<'a> Arguments<'a> {
    fn text(self, name: &str) -> Result<&'a str, Value> {
        let text = self.0[name].as_str();
        text.ok_or_else(|| invalid(&format!("{name} is missing")))
    }

    fn duration(self, name: &str) -> Option<Duration> {
        self.0[name].as_u64().map(Duration::from_millis)
    }

    fn bytes(self, name: &str) -> Result<Option<Vec<u8>>, Value> {
        let text = self.0[name].as_str();
        let bytes = text.map(|text| BASE64.decode(text)).transpose();
        bytes.map_err(|why| invalid(&format!("{name}: {why}")))
    }

    fn effect(self) -> Result<Effect, Value> {
        match self.0["effect"].as_str() {
            Some("NONE") => Ok(Effect::None),
            Some("UNKNOWN") | None => Ok(Effect::Unknown),
            Some(_) => Err(invalid("effect is NONE or UNKNOWN")),
        }
    }

    fn response(self) -> Result<Option<Response>, Value> {
        let Some(response) = self.0["response"].as_object() else {
            return Ok(None);
        };
        let status = response.get("status").and_then(Value::as_i64);
        let status = status.and_then(|status| status.try_into().ok());
        let body = Self(&self.0["response"]).bytes("body")?;
        let told = Response::new(status.unwrap_or_default(), body.unwrap_or_default());
        let headers = response.get("headers").and_then(Value::as_array);
        let headers = headers.into_iter().flatten();
        Ok(Some(headers.fold(told, |told, header| {
            let text = |number: usize| header[number].as_str().unwrap_or_default().to_owned();
            told.header(text(0), text(1).into_bytes())
        })))
    }

    fn claim(self) -> Result<Request, Value> {
        let fields: &Map<String, Value> = self.0.as_object().ok_or_else(|| invalid("no object"))?;
        let mut request = Request::new(self.text("key")?);
        for (name, value) in fields {
            let text = || value.as_str().unwrap_or_default();
            let duration = || self.duration(name).unwrap_or_default();
            let bytes = || self.bytes(name).map(Option::unwrap_or_default);
            request = match name.as_str() {
                "scope" => request.scope(text()),
                "operation" => request.operation(text()),
                "json" => request.json(text().as_bytes().to_vec()),
                "body" => request.body(bytes()?),
                "fingerprint" => request.fingerprint(bytes()?),
                "token" => request.token(text()),
                "holder" => request.holder(text()),
                "leaseMs" => request.lease(duration()),
                "retentionMs" => request.retention(duration()),
                "waitMs" => request.wait(duration()),
                "onLeaseOver" => request.on_lease_over(match text() {
                    "MARK_UNCERTAIN" => Policy::MarkUncertain,
                    _ => Policy::TakeOver,
                }),
                _ => request,
            };
        }
        Ok(request)
    }

    fn lock(self) -> Result<Lock, Value> {
        let fields: &Map<String, Value> = self.0.as_object().ok_or_else(|| invalid("no object"))?;
        let mut lock = Lock::new(self.text("resource")?);
        for (name, value) in fields {
            let text = || value.as_str().unwrap_or_default();
            let duration = || self.duration(name).unwrap_or_default();
            lock = match name.as_str() {
                "token" => lock.token(text()),
                "holder" => lock.holder(text()),
                "leaseMs" => lock.lease(duration()),
                "waitMs" => lock.wait(duration()),
                "mode" if text() == "SHARED" => lock.mode(Mode::Shared),
                "maxHolders" => {
                    let most = value.as_i64().and_then(|most| most.try_into().ok());
                    lock.max_holders(most.unwrap_or_default())
                }
                "holdAtLeastMs" => lock.hold_at_least(duration()),
                "lockDelayMs" => lock.lock_delay(duration()),
                "endOnClose" => lock.end_on_close(value == true),
                _ => lock,
            };
        }
        Ok(lock)
    }
}
