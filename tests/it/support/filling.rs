//! Creates many claims or locks.

use super::claims::HOUR;
use super::requests::{acquire, claim, proto_duration};
use super::service::Coordination;
use futures_util::stream::{self, StreamExt as _};

const CONCURRENCY: usize = 100;

/// Claims every key for an hour.
pub async fn claim_all(client: &Coordination, keys: impl IntoIterator<Item = String>) {
    let claiming = stream::iter(keys).for_each_concurrent(CONCURRENCY, |key| {
        let mut client = client.clone();
        let mut request = claim(&key, "a");
        request.lease = proto_duration(HOUR);
        async move { drop(client.claim(request).await.unwrap()) }
    });
    claiming.await;
}

/// Acquires every resource for an hour.
pub async fn acquire_all(client: &Coordination, resources: impl IntoIterator<Item = String>) {
    let acquiring = stream::iter(resources).for_each_concurrent(CONCURRENCY, |resource| {
        let mut client = client.clone();
        let mut request = acquire(&resource, "a");
        request.lease = proto_duration(HOUR);
        async move { drop(client.acquire_lock(request).await.unwrap()) }
    });
    acquiring.await;
}
