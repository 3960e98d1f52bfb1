//! Uses what commit 7cf57a88 added to the Rust client. It is never edited.

use claimlock_client::effects::{EffectError, Recovery, Resumable, Step, Steps};
use claimlock_client::testing::{Rehearsal, rehearse};
use claimlock_client::{Client, Request, Response, WorkError};
use deadpool_postgres::{Manager, Pool};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

/// Outside a rehearsal, the charge's reply is lost, so only `recover` can provide its result.
async fn checkout(steps: Steps, pool: Pool, cents: u32) -> Result<u32, EffectError> {
    let is_rehearsal = (steps.scope(), steps.key()) == ("s", "k");
    let pay = move |_: String| async move { if is_rehearsal { Ok(cents) } else { Err(WorkError::unknown_effect(std::fmt::Error)) } };
    let recover = move |_: String| async move { Ok::<_, std::fmt::Error>(Recovery::Found(cents)) };
    let paid: u32 = steps.call_once(&pool, Step::new("charge").starvation_timeout(HOUR), pay, recover).await?;
    let mut connection = pool.get().await.unwrap();
    let tx = connection.transaction().await.unwrap();
    let order = steps.once(&tx, "order", move |_| async move { Ok::<_, EffectError>(paid + 1) }).await?;
    tx.commit().await.unwrap();
    Ok(order)
}

pub async fn run(endpoint: &str, database_url: &str, key: &str) {
    let client = Client::connect_lazily(endpoint.to_owned()).unwrap();
    let pool: Pool = Pool::builder(Manager::new(database_url.parse().unwrap(), tokio_postgres::NoTls)).build().unwrap();
    let own_pool = pool.clone();
    let function = Resumable::new("checkout", move |steps: Steps, cents: u32| checkout(steps, own_pool.clone(), cents));
    let function = function.delay(HOUR).give_up_after(48 * HOUR);

    let request = Request::new(key);
    let done = client.idempotent(&request, async |claim| {
        assert!(function.run(&claim, &pool, 7).await.is_err());
        assert_eq!(function.resume(&pool).await.unwrap().finished, 0);
        pool.get().await.unwrap().batch_execute("SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished").await.unwrap();
        let resumed = function.resume_until(&pool, 5, std::future::pending()).await.unwrap();
        assert_eq!((resumed.finished, resumed.failed), (1, 0));
        assert_eq!(function.run(&claim, &pool, 7).await.unwrap(), 8);
        Ok::<_, WorkError<()>>(Response::new(201, ""))
    });
    done.await.unwrap();

    let mut options = Rehearsal::default();
    (options.scope, options.key, options.interrupt) = ("s".into(), "k".into(), true);
    let played = rehearse(&function, 7, options).await.unwrap();
    assert!(played.result == 8 && played.steps == ["charge", "order"] && played.resumer_calls.is_empty());
}
