//! The driver's commands.

mod recipes;

use crate::handles::{Action, Actions, Handle, Handles, Reply};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use claimlock_client::{
    Acquisition, Adoption, Attempt, Claim, Client, Completion, Effect, Failure, HeldLock,
    Idempotency, IdempotentError, Lock, LockError, Loss, Mode, Policy, Request, Response,
    WorkError, json as wire,
};
use claimlock_conformance::calls::{by_name, errors};
use serde_json::{Map, Value, json};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) struct Driver {
    client: Client,
    output: mpsc::Sender<Value>,
    handles: Handles,
    running: Mutex<HashMap<u64, CancellationToken>>,
    /// The commands, and the tasks that own claims and locks.
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl Driver {
    pub(crate) fn new(client: Client, output: mpsc::Sender<Value>) -> Self {
        Self {
            client,
            output,
            handles: Handles::default(),
            running: Mutex::default(),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
        }
    }

    /// Runs a command concurrently with others, and prints its reply.
    pub(crate) fn spawn(self: &Arc<Self>, command: Value) {
        let driver = Arc::clone(self);
        let id = command["id"].as_u64().unwrap_or_default();
        let cancelled = self.shutdown.child_token();
        self.running().insert(id, cancelled.clone());
        self.tasks.spawn(async move {
            let reply = tokio::select! {
                biased;
                () = cancelled.cancelled() => Err(error("CANCELLED", "cancelled by the caller")),
                reply = driver.execute(&command) => reply,
            };
            driver.running().remove(&id);
            let reply = match reply {
                Ok(ok) => json!({"id": id, "ok": ok}),
                Err(error) => json!({"id": id, "error": error}),
            };
            // The runner may have exited.
            let _ = driver.output.send(reply).await;
        });
    }

    /// Cancels running work, and waits until its claims and locks are abandoned or released.
    pub(crate) async fn close(&self, limit: Duration) {
        self.handles.clear();
        self.shutdown.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.client.finish(limit).await;
    }

    fn running(&self) -> std::sync::MutexGuard<'_, HashMap<u64, CancellationToken>> {
        self.running.lock().expect("mutex poisoned")
    }

    async fn execute(self: &Arc<Self>, command: &Value) -> Reply {
        let arguments = Arguments(command);
        match arguments.text("do")? {
            "call" => self.call(arguments).await,
            "begin" => self.begin(arguments).await,
            "idempotent" => self.idempotent(arguments).await,
            "replayValue" => self.replay_value(arguments).await,
            "tryLock" | "lock" => self.lock(arguments).await,
            "adopt" => self.adopt(arguments).await,
            "withLock" => self.with_lock(arguments).await,
            "lockAll" => self.lock_all(arguments).await,
            "lead" => self.lead(arguments).await,
            "leader" => self.leader(arguments).await,
            "observe" => self.observe(arguments).await,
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
                let action = Action::Complete {
                    response: arguments.response()?,
                    retention: arguments.duration("retentionMs"),
                    response_retention: arguments.duration("responseRetentionMs"),
                };
                self.dispatch(arguments, action).await
            }
            "abandon" => {
                let action = Action::Abandon {
                    effect: arguments.effect()?,
                    reason: command["reason"].as_str().unwrap_or_default().to_owned(),
                    keep_checkpoint: command["keepCheckpoint"] == true,
                };
                self.dispatch(arguments, action).await
            }
            "checkpoint" => {
                let data = arguments.bytes("data")?.unwrap_or_default();
                self.dispatch(arguments, Action::Checkpoint(data)).await
            }
            "downstreamKey" => {
                let name = arguments.text("name")?.to_owned();
                self.dispatch(arguments, Action::DownstreamKey(name)).await
            }
            "release" => self.dispatch(arguments, Action::Release).await,
            "renew" => {
                let action = Action::Renew(arguments.duration("leaseMs"));
                self.dispatch(arguments, action).await
            }
            "handOver" => self.dispatch(arguments, Action::HandOver).await,
            "finish" => {
                let response = arguments.response()?;
                self.dispatch(arguments, Action::Finish(response)).await
            }
            "fail" => {
                self.dispatch(arguments, Action::Fail(arguments.effect()?))
                    .await
            }
            other => Err(error("UNSUPPORTED", &format!("unknown command {other}"))),
        }
    }

    fn client(&self, arguments: Arguments<'_>) -> Client {
        match arguments.duration("timeoutMs") {
            Some(limit) => self.client.with_call_timeout(limit),
            None => self.client.clone(),
        }
    }

    async fn call(&self, arguments: Arguments<'_>) -> Reply {
        let client = self.client(arguments);
        let method = arguments.text("method")?;
        let called = by_name::call(&client, method, &arguments.0["request"]).await;
        called.map_err(|error| match error {
            by_name::CallError::InvalidRequest(cause) => invalid(&cause),
            by_name::CallError::Failed(failure) => errors::failure(&failure),
        })
    }

    async fn begin(self: &Arc<Self>, arguments: Arguments<'_>) -> Reply {
        let request = arguments.claim()?;
        match self.client(arguments).begin(&request).await {
            Ok(Attempt::Claimed(claim)) => {
                let result = claimed(&claim);
                let (handle, actions) = Handle::for_claim(&claim);
                self.handles.insert(arguments.text("as")?, handle);
                self.tasks.spawn(hold_claim(claim, actions));
                Ok(result)
            }
            Ok(attempt) => Ok(attempt_json(attempt)),
            Err(failure) => Err(errors::failure(&failure)),
        }
    }

    async fn replay_value(&self, arguments: Arguments<'_>) -> Reply {
        let (client, request) = (self.client(arguments), arguments.claim()?);
        let work = async |_: &Claim| Err(claimlock_client::WorkError::no_effect(()));
        let Ok(Idempotency::Done { response, .. }) = client.idempotent(&request, work).await else {
            return Err(error("WORK", "the key is not completed"));
        };
        let value = serde_json::from_slice::<Value>(&response.unwrap_or_default().body);
        Ok(json!({"value": value.ok()}))
    }

    async fn idempotent(&self, arguments: Arguments<'_>) -> Reply {
        let request = arguments.claim()?;
        let name = arguments.text("as")?;
        let client = self.client(arguments);
        let work = async |claim: &Claim| {
            let (handle, actions) = Handle::for_claim(claim);
            self.handles.insert(name, handle);
            let result = json!({
                "event": "working",
                "of": name,
                "attempt": claim.attempt(),
                "takenOver": claim.taken_over(),
                "fencingToken": claim.fencing_token().to_string(),
                "checkpoint": BASE64.encode(claim.checkpoint()),
            });
            let _ = self.output.send(result).await;
            work_on(claim, actions).await
        };
        match client.idempotent(&request, work).await {
            Ok(Idempotency::Done { response, replayed }) => Ok(json!({
                "outcome": "done",
                "replayed": replayed,
                "response": response.map(response_json),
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

    async fn lock(self: &Arc<Self>, arguments: Arguments<'_>) -> Reply {
        match self.client(arguments).acquire(&arguments.lock()?).await {
            Ok(Acquisition::Acquired(lock)) => self.acquired(lock, arguments),
            Ok(Acquisition::Held(held)) => {
                let result = wire::to_value("LockHeld", &held);
                Ok(json!({
                    "outcome": "held",
                    "holders": result.get("holders").cloned().unwrap_or(json!([])),
                    "retryAfterMs": wire_millis(held.retry_after),
                }))
            }
            Ok(Acquisition::Lost(loss)) => Ok(lost(&loss)),
            Err(failure) => Err(errors::failure(&failure)),
        }
    }

    async fn adopt(&self, arguments: Arguments<'_>) -> Reply {
        let mut options = Adoption::default()
            .holder(arguments.text("holder").unwrap_or_default())
            .renew(arguments.0["renew"] == true);
        if let Some(lease) = arguments.duration("leaseMs") {
            options = options.lease(lease);
        }
        let ticket = arguments.text("ticket")?;
        match self.client.adopt_lock_with(ticket, &options).await {
            Ok(Ok(lock)) => self.acquired(lock, arguments),
            Ok(Err(loss)) => Ok(lost(&loss)),
            Err(failure) => Err(errors::failure(&failure)),
        }
    }

    fn acquired(&self, lock: HeldLock, arguments: Arguments<'_>) -> Reply {
        let result = json!({
            "outcome": "acquired",
            "token": lock.token(),
            "fencingToken": lock.fencing_token().to_string(),
        });
        let (handle, actions) = Handle::for_lock(&lock);
        self.handles.insert(arguments.text("as")?, handle);
        self.tasks.spawn(hold_lock(lock, actions));
        Ok(result)
    }

    async fn with_lock(&self, arguments: Arguments<'_>) -> Reply {
        let lock = arguments.lock()?;
        let name = arguments.text("as")?;
        let client = self.client(arguments);
        let work = async |lock: &HeldLock| {
            let (handle, mut actions) = Handle::for_lock(lock);
            self.handles.insert(name, handle);
            let result = json!({
                "event": "working",
                "of": name,
                "fencingToken": lock.fencing_token().to_string(),
            });
            let _ = self.output.send(result).await;
            while let Some((action, reply)) = actions.recv().await {
                let is_done = matches!(action, Action::Finish(_));
                let _ = reply.send(match is_done {
                    true => Ok(json!({})),
                    false => Err(invalid("not supported inside withLock")),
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

    async fn lost(&self, arguments: Arguments<'_>) -> Reply {
        let since = Instant::now();
        let mut loss = self.handle(arguments)?.loss;
        let result = loss.wait_for(Option::is_some).await;
        let result = result.ok().and_then(|loss| loss.clone());
        let result = result.ok_or_else(|| invalid("ended without being lost"))?;
        Ok(json!({
            "reason": errors::reason(result.reason),
            "afterMs": millis(since.elapsed()),
        }))
    }

    fn handle(&self, arguments: Arguments<'_>) -> Result<Handle, Value> {
        let handle = self.handles.get(arguments.text("of")?);
        handle.ok_or_else(|| invalid("unknown handle"))
    }

    async fn dispatch(&self, arguments: Arguments<'_>, action: Action) -> Reply {
        let (sender, reply) = oneshot::channel();
        let gone = || invalid("no longer held");
        let actions = self.handle(arguments)?.actions;
        actions.send((action, sender)).await.map_err(|_| gone())?;
        reply.await.map_err(|_| gone())?
    }
}

/// Serves actions until the claim is abandoned or its handle is dropped.
async fn hold_claim(mut claim: Claim, mut actions: Actions) {
    let mut has_result = false;
    while let Some((action, reply)) = actions.recv().await {
        has_result |= matches!(action, Action::Complete { .. });
        let result = match action {
            Action::Complete {
                response,
                retention,
                response_retention,
            } => {
                let completion = Completion {
                    response,
                    retention,
                    response_retention,
                };
                lease_reply("completed", claim.complete_with(completion).await)
            }
            Action::Abandon {
                effect,
                reason,
                keep_checkpoint,
            } => {
                let abandoned = match keep_checkpoint {
                    true => claim.hand_off(&reason).await,
                    false => claim.abandon(effect, &reason).await,
                };
                let _ = reply.send(lease_reply("abandoned", abandoned));
                return;
            }
            action => while_held(&claim, action).await,
        };
        let _ = reply.send(result);
    }
    // Otherwise dropping the claim retries a failed Complete.
    if !has_result {
        hold_until_exit(claim);
    }
}

/// Serves actions until one ends the work.
async fn work_on(claim: &Claim, mut actions: Actions) -> Result<Response, WorkError<()>> {
    while let Some((action, reply)) = actions.recv().await {
        match action {
            Action::Finish(response) => {
                let _ = reply.send(Ok(json!({})));
                return Ok(response.unwrap_or_default());
            }
            Action::Fail(effect) => {
                let _ = reply.send(Ok(json!({})));
                return Err(match effect {
                    Effect::None => WorkError::no_effect(()),
                    Effect::Unknown => WorkError::unknown_effect(()),
                });
            }
            action => {
                let _ = reply.send(while_held(claim, action).await);
            }
        }
    }
    // The driver is closing, and will drop this future.
    std::future::pending().await
}

async fn while_held(claim: &Claim, action: Action) -> Reply {
    match action {
        Action::Checkpoint(data) => lease_reply("saved", claim.save_checkpoint(data).await),
        Action::DownstreamKey(name) => match claim.try_downstream_key(&name) {
            Ok(key) => Ok(json!({"key": key})),
            Err(error) => Err(invalid(&error.to_string())),
        },
        _ => Err(invalid("not supported for this claim")),
    }
}

async fn hold_lock(lock: HeldLock, mut actions: Actions) {
    while let Some((action, reply)) = actions.recv().await {
        let result = match action {
            Action::Renew(lease) => reply_with(
                lock.renew(lease).await,
                |left| json!({"outcome": "renewed", "leaseLeftMs": millis(left)}),
            ),
            Action::Release => {
                let released =
                    |free_in| json!({"outcome": "released", "freeInMs": millis(free_in)});
                let _ = reply.send(reply_with(lock.release().await, released));
                return;
            }
            Action::HandOver => {
                let _ = reply.send(reply_with(
                    lock.hand_over(),
                    |ticket| json!({"ticket": ticket}),
                ));
                return;
            }
            _ => Err(invalid("not supported for a lock")),
        };
        let _ = reply.send(result);
    }
    hold_until_exit(lock);
}

/// Like an application that exits while another thread still uses the guard. Dropping it would release it.
fn hold_until_exit<T>(guard: T) {
    std::mem::forget(guard);
}

fn lease_reply(outcome: &str, reply: Result<Result<(), Loss>, Failure>) -> Reply {
    reply_with(reply, |()| json!({"outcome": outcome}))
}

fn reply_with<T>(result: Result<Result<T, Loss>, Failure>, ok: impl FnOnce(T) -> Value) -> Reply {
    match result {
        Ok(Ok(value)) => Ok(ok(value)),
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

fn attempt_json(attempt: Attempt) -> Value {
    match attempt {
        Attempt::Claimed(claim) => claimed(&claim),
        Attempt::InFlight(in_flight) => json!({
            "outcome": "in_flight",
            "retryAfterMs": wire_millis(in_flight.retry_after),
            "leaseLeftMs": wire_millis(in_flight.lease_left),
        }),
        Attempt::Replay(replay) => json!({
            "outcome": "replay",
            "response": replay.response.map(|response| response_json(response.into())),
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

fn response_json(response: Response) -> Value {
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

    fn is_fixed(self) -> bool {
        self.0["renew"] == false
    }

    fn bytes(self, name: &str) -> Result<Option<Vec<u8>>, Value> {
        let text = self.0[name].as_str();
        let bytes = text.map(|text| BASE64.decode(text)).transpose();
        bytes.map_err(|cause| invalid(&format!("{name}: {cause}")))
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
        let result = Response::new(status.unwrap_or_default(), body.unwrap_or_default());
        let headers = response.get("headers").and_then(Value::as_array);
        let headers = headers.into_iter().flatten();
        Ok(Some(headers.fold(result, |result, header| {
            let text = |number: usize| header[number].as_str().unwrap_or_default().to_owned();
            result.header(text(0), text(1).into_bytes())
        })))
    }

    fn claim(self) -> Result<Request, Value> {
        let fields: &Map<String, Value> =
            self.0.as_object().ok_or_else(|| invalid("not an object"))?;
        let mut request = Request::new(self.text("key")?);
        for (name, value) in fields {
            let text = || value.as_str().unwrap_or_default();
            let duration = || self.duration(name).unwrap_or_default();
            let bytes = || self.bytes(name).map(Option::unwrap_or_default);
            request = match name.as_str() {
                "scope" if value.is_null() => return Err(invalid("a scope cannot be null")),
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
                "onLeaseOver" if !value.is_null() => request.on_lease_over(match text() {
                    "MARK_UNCERTAIN" => Policy::MarkUncertain,
                    _ => Policy::TakeOver,
                }),
                _ => request,
            };
        }
        Ok(request)
    }

    fn lock(self) -> Result<Lock, Value> {
        let fields: &Map<String, Value> =
            self.0.as_object().ok_or_else(|| invalid("not an object"))?;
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
                    let max = value.as_i64().and_then(|max| max.try_into().ok());
                    lock.max_holders(max.unwrap_or_default())
                }
                "holdAtLeastMs" => lock.hold_at_least(duration()),
                "lockDelayMs" => lock.lock_delay(duration()),
                "renew" if self.is_fixed() => {
                    let lease = self.duration("leaseMs");
                    lock.fixed_lease(lease.ok_or_else(|| invalid("leaseMs is missing"))?)
                }
                "standby" => lock.standby(value == true),
                "endOnClose" => lock.end_on_close(value == true),
                _ => lock,
            };
        }
        Ok(lock)
    }
}
