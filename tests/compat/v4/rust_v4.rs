//! Uses what commit 01565665 added to the Rust client. It is never edited.

use claimlock_client::effects::{DatabaseError, EffectError, Executor, Recovery, Step, Transaction};
use claimlock_client::{Client, Lock, Request, Response, WorkError};
use std::collections::HashMap;
use std::time::Duration;

struct Custom<'a, D>(&'a D);

impl<D: Executor> Executor for Custom<'_, D> {
    async fn query_text(&self, statement: &str, parameters: &[&str]) -> Result<Option<String>, DatabaseError> {
        self.0.query_text(statement, parameters).await
    }
}

impl<D: Transaction> Transaction for Custom<'_, D> {}

pub async fn run(endpoint: &str, db: &mut tokio_postgres::Client, key: &str) {
    let client = Client::connect_lazily(endpoint.to_owned()).unwrap().with_trace_context(HashMap::new);
    let (request, minute) = (Request::new(key), Duration::from_secs(60));
    let done = client.idempotent(&request, async |claim| {
        let recover = async |reference: String| Ok::<_, &str>(Recovery::Found(reference));
        let refused = claim.call_once(&*db, "refused", async |_| Err(WorkError::no_effect("closed")), recover).await;
        assert!(matches!(refused, Err(EffectError::NoEffect(_))), "{refused:?}");
        let step = Step::new("charge").rerun_after(60 * minute);
        let sent = claim.call_once(&Custom(&*db), step, async |reference| Ok(reference), recover).await;
        assert_eq!(sent.unwrap(), claim.reference("charge").unwrap());

        let tx = db.transaction().await.unwrap();
        let order = claim.once(&tx, Step::new("order").idle_timeout(minute), async |_| Ok::<_, EffectError>(7)).await;
        let item = claim.once(&Custom(&tx), "item", async |_| Ok::<_, EffectError>(8)).await;
        assert_eq!((order.unwrap(), item.unwrap()), (7, 8));
        tx.commit().await.unwrap();
        assert!(claim.unresolved_step().is_none());
        Ok::<_, WorkError<()>>(Response::new(201, ""))
    });
    done.await.unwrap();

    let tx = &db.transaction().await.unwrap();
    let lock = Lock::new("report").fence_idle_timeout(minute);
    client.with_lock(&lock, async |held| held.fence(tx).await.unwrap()).await.unwrap();
    let group = client.lock_all(&[Lock::new("a"), Lock::new("b")], minute).await.unwrap();
    group.run(async |group| group.fence(&Custom(tx)).await.unwrap()).await.unwrap();
    let work = |leader: claimlock_client::effects::Leadership| async move { leader.fence(tx).await.map(|()| leader.term()) };
    assert!(client.lead_fenced(&lock, work, |error| panic!("{error:?}")).await.unwrap() > 0);
}
