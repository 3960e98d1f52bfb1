//! A listing may repeat an entry when the topology changes, but never omits one.

use super::*;
use crate::support::service::Admin;

const PAGE_SIZE: i32 = 10;

/// A paginated listing of claims or locks in progress.
#[derive(Default)]
pub struct Listing {
    of_locks: bool,
    page_token: String,
    seen: Vec<String>,
    is_finished: bool,
}

impl Listing {
    pub fn both() -> [Self; 2] {
        [false, true].map(|of_locks| Self {
            of_locks,
            ..Self::default()
        })
    }

    fn redis_key(&self, name: &str) -> String {
        if self.of_locks {
            lock_key(name)
        } else {
            claim_redis_key(name)
        }
    }

    async fn next_page(&mut self, admin: &mut Admin) -> Result<(), Status> {
        let (page_size, page_token) = (PAGE_SIZE, self.page_token.clone());
        self.page_token = if self.of_locks {
            let request = ListLocksRequest {
                page_size,
                page_token,
                ..Default::default()
            };
            let page = admin.list_locks(request).await?.into_inner();
            self.seen.extend(page.locks.into_iter().map(|l| l.resource));
            page.next_page_token
        } else {
            let request = ListClaimsRequest {
                page_size,
                page_token,
                ..Default::default()
            };
            let page = admin.list_claims(request).await?.into_inner();
            self.seen.extend(page.claims.into_iter().map(|c| c.key));
            page.next_page_token
        };
        self.is_finished = self.page_token.is_empty();
        Ok(())
    }

    async fn read_up_to(&mut self, service: &Service, entries: usize) {
        let mut admin = service.admin().await;
        while !self.is_finished && self.seen.len() < entries {
            eventually("a page", async || {
                let page = self.next_page(&mut admin).await;
                page.inspect_err(|status| assert_eq!(status.code(), Code::Unavailable))
                    .ok()
            })
            .await;
        }
    }

    fn unseen<'a>(&self, names: &'a [String]) -> Vec<&'a String> {
        names.iter().filter(|n| !self.seen.contains(n)).collect()
    }

    /// Asserts that a page fails before the listing ends.
    pub async fn assert_unavailable(&mut self, service: &Service) {
        let mut admin = service.admin().await;
        let status = eventually("a page to fail", async || {
            assert!(!self.is_finished, "the listing ended");
            self.next_page(&mut admin).await.err()
        });
        assert_store_unavailable(&status.await);
    }

    pub async fn assert_complete(mut self, service: &Service, names: &[String]) {
        self.read_up_to(service, 10 * names.len()).await;
        assert!(self.is_finished, "the listing does not end");
        assert_eq!(self.unseen(names), [""; 0], "omitted");
    }
}

cases! { failover_between_pages:
    // Without INFO, only the instance that issued a page token can detect the failover.
    managed_without_info(Managed, "-info", 0),
    sentinel(Sentinel, "+info", 1),
    cluster(Cluster(2), "+info", 1),
    stress_managed(Managed, "+info", 1),
    stress_sentinel_without_info(Sentinel, "-info", 0),
}

async fn failover_between_pages(layout: Layout, acl: &str, resume_on: usize) {
    let mut redis = Topology::start(layout, 1).await;
    redis.change_acl(acl).await;
    let services = [redis.serve().await, redis.serve().await];
    let names = names(200);
    hold(&services[0], &names).await;
    let failing = redis.nodes[0].list("KEYS *").await;
    let seen_on_failing_shard = |listing: &Listing| {
        let keys = listing.seen.iter().map(|name| listing.redis_key(name));
        keys.filter(|key| failing.contains(key)).count()
    };
    let mut listings = Listing::both();
    for listing in &mut listings {
        while seen_on_failing_shard(listing) < 50 {
            listing
                .read_up_to(&services[0], listing.seen.len() + 1)
                .await;
            assert!(!listing.is_finished);
        }
    }
    redis.sync().await;
    redis.nodes[0].kill();
    redis.fail_over().await;
    for listing in listings {
        listing.assert_complete(&services[resume_on], &names).await;
    }
}

#[tokio::test]
async fn cluster_token_restarts_on_standalone() {
    let (cluster, standalone) = tokio::join!(
        Topology::start(Cluster(1), 0),
        Topology::start(Replicated, 0)
    );
    // Otherwise the server ID in the token reveals the change.
    standalone.change_acl("-info").await;
    let (before, after, names) = (cluster.serve().await, standalone.serve().await, names(50));
    tokio::join!(hold(&before, &names), hold(&after, &names));
    let mut listing = Listing::default();
    listing.read_up_to(&before, 1).await;
    listing.assert_complete(&after, &names).await;
}

#[derive(Clone, Copy, PartialEq)]
enum Progress {
    Finished,
    /// The keys have moved, but the source still owns the slot.
    KeysMoved,
}

cases! { migration_between_pages:
    onto_current_shard(Progress::Finished, 70),
    onto_scanned_shard(Progress::Finished, 130),
    half_finished(Progress::KeysMoved, 130),
}

async fn migration_between_pages(progress: Progress, after_entries: usize) {
    let redis = Topology::start(Cluster(2), 0).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let names = names(200);
    hold(&redis.serve().await, &names).await;
    let shard_of = async |key: &str| shard(&redis.nodes[0], key, 2).await;
    for mut listing in Listing::both() {
        listing.read_up_to(&service, after_entries).await;
        let first = shard_of(&listing.redis_key(&listing.seen[0])).await;
        let (source, target) = (&redis.nodes[1 - first], &redis.nodes[first]);
        let mut migrations = Vec::new();
        for name in listing.unseen(&names) {
            let key = listing.redis_key(name);
            let is_on_source = source.try_query(&format!("EXISTS {key}")).await == Ok(true);
            if is_on_source && migrations.len() < 5 {
                migrations.push(move_keys(&key, source, target).await);
            }
        }
        assert_eq!(migrations.len(), 5);
        if progress == Progress::KeysMoved {
            listing.assert_unavailable(&service).await;
        }
        for migration in migrations {
            migration.finish().await;
        }
        listing.assert_complete(&service, &names).await;
    }
}
