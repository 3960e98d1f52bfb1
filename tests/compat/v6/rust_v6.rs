//! Uses what commit cdc01e61 added to the Rust client. It is never edited.
//!
//! It needs application schema 3. The first try of the mail is lost, so only a resend can deliver it.

use claimlock_client::effects::{EffectError, Recovery, Resumable, Resumer, Step, Steps};
use claimlock_client::{Client, Request, Response, WorkError};
use deadpool_postgres::{Manager, Pool};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);
const MAKE_DUE: &str = "SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished WHERE name = 'v6-rust'";

type Texts = Arc<Mutex<Vec<String>>>;

#[derive(Serialize, Deserialize)]
struct Order { cents: u32 }

#[derive(Serialize, Deserialize)]
struct RenamedOrder { #[serde(default)] amount: u32 }

async fn checkout(steps: Steps, pool: Pool, references: Texts) -> Result<u32, EffectError> {
    let mut connection = pool.get().await.unwrap();
    let tx = connection.transaction().await.unwrap();
    steps.once(&tx, "order", |_| async { Ok::<_, EffectError>(1u32) }).await?;
    tx.commit().await.unwrap();
    let mail = move |reference: String| async move {
        let mut references = references.lock().unwrap();
        references.push(reference);
        if references.len() > 1 { Ok(8) } else { Err(WorkError::unknown_effect(std::fmt::Error)) }
    };
    let recover = |_: String| async { Ok::<_, std::fmt::Error>(Recovery::NotFound) };
    steps.call_once(&pool, Step::new("mail").resend_within(60 * MINUTE), mail, recover).await
}

fn define<T: Serialize + DeserializeOwned + Send + 'static>(pool: &Pool, references: &Texts) -> Resumable<T, u32, EffectError> {
    let (pool, references) = (pool.clone(), references.clone());
    Resumable::new("v6-rust", move |steps: Steps, _: T| checkout(steps, pool.clone(), references.clone())).strict()
}

pub async fn run(endpoint: &str, database_url: &str, key: &str) {
    let client = Client::connect_lazily(endpoint.to_owned()).unwrap();
    let pool: Pool = Pool::builder(Manager::new(database_url.parse().unwrap(), tokio_postgres::NoTls)).max_size(4).build().unwrap();
    let references = Texts::default();
    let tries = || references.lock().unwrap().len();
    let function = Arc::new(define::<Order>(&pool, &references).with_trace_link(|_span, _traceparent: &str| {}));

    let request = Request::new(key);
    let done = client.idempotent(&request, async |claim| {
        assert!(function.run(&claim, &pool, Order { cents: 7 }).await.is_err());
        pool.get().await.unwrap().batch_execute(MAKE_DUE).await.unwrap();
        let renamed = define::<RenamedOrder>(&pool, &references).resume(&pool).await.unwrap();
        assert_eq!((renamed.failed, tries()), (1, 1));

        pool.get().await.unwrap().batch_execute(MAKE_DUE).await.unwrap();
        let resent = async {
            while tries() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let resumer = Resumer::new(pool.clone()).with(function.clone()).concurrency(2).stop_timeout(MINUTE);
        assert!(resumer.run_until(async { tokio::time::timeout(MINUTE, resent).await.unwrap() }).await);
        assert_eq!(function.run(&claim, &pool, Order { cents: 7 }).await.unwrap(), 8);
        Ok::<_, WorkError<()>>(Response::new(201, ""))
    });
    done.await.unwrap();
    let references = references.lock().unwrap();
    assert_eq!(*references, [references[0].as_str(); 2]);
}
