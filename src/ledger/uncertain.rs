//! Inspects claims and reads the index of open claims, which triggers maintain.

use super::Ledger;
use super::admin::id;
use super::error::into_failure;
use super::query::read;
use super::replication::select;
use super::row::{Reply, internal_error, left};
use super::statement::{Parameter, Statement, StatementKind};
use claimlock_domain::duration::Timestamp;
use claimlock_domain::encryption::Part;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use claimlock_domain::uncertain::{IndexEntry, IndexPage, IndexPosition, Inspected, OnExpiry};
use std::time::{Duration, Instant};
use tokio_postgres::types::Type;

const INSPECT: Statement = Statement {
    kind: StatementKind::Look,
    text: select!(
        "(i.told).*, i.etag, i.is_late",
        "claimlock.inspect($4, $5, $6) i",
        "$7"
    ),
    idempotent: true,
    batchable: false,
};
const READ_INDEX: Statement = Statement {
    kind: StatementKind::List,
    text: "SELECT * FROM claimlock.read_index($1, $2, $3)",
    idempotent: true,
    batchable: false,
};
const BUILD_INDEX: Statement = Statement {
    text: "SELECT claimlock.build_index($1) AS is_complete",
    ..READ_INDEX
};

/// 2 MiB of the claims table.
const BLOCKS_PER_STEP: i32 = 256;
/// The pause after a step, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
/// A complete index is built again only after a restore.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

impl Ledger {
    pub(crate) async fn inspect_claim(
        &self,
        id: &ClaimId,
        with_checkpoint: bool,
        deadline: Instant,
    ) -> Result<Option<Inspected>, Failure> {
        let parameters: [Parameter<'_>; 3] = [
            (&id.tenant.as_str(), Type::TEXT),
            (&id.scope.as_str(), Type::TEXT),
            (&id.key.as_str(), Type::TEXT),
        ];
        let as_of = Instant::now();
        let rows = self.call(INSPECT, &parameters, deadline).await;
        let row = rows.map_err(into_failure)?.pop();
        let row = row.ok_or_else(|| internal_error("ledger returned no rows"))?;
        let reply = Reply::read(&row, 0, as_of)?;
        let Some(info) = self.info(id, &reply) else {
            return Ok(None);
        };
        let record = &reply.record;
        // A holder that abandons late may have acted until then.
        let ended_ago = (-record.lease_left).min(record.ended_ago.unwrap_or(i64::MAX));
        Ok(Some(Inspected {
            info,
            etag: read(&row, "etag")?,
            lease_end: Timestamp(reply.now - ended_ago),
            lease_ended_ago: left(ended_ago),
            has_token: !record.token.is_empty(),
            is_late: read(&row, "is_late")?,
            checkpoint: match with_checkpoint {
                true => self
                    .encryptor()
                    .open(id, Part::Checkpoint, &record.checkpoint)?,
                false => Vec::new(),
            },
        }))
    }

    pub(crate) async fn read_index(
        &self,
        start: IndexPosition,
        size: usize,
        on_expiry: Option<OnExpiry<'_>>,
        deadline: Instant,
    ) -> Result<IndexPage, Failure> {
        let parameters: [Parameter<'_>; 3] = [
            (&start.from, Type::INT8),
            (&i32::try_from(size).unwrap_or(i32::MAX), Type::INT4),
            (&on_expiry.is_some(), Type::BOOL),
        ];
        let mut page = IndexPage::default();
        for row in self.query(READ_INDEX, &parameters, deadline).await? {
            let id = || {
                id(
                    read(&row, "tenant")?,
                    read(&row, "scope")?,
                    read(&row, "key")?,
                )
            };
            let fencing_token = read(&row, "fencing_token")?;
            match (read(&row, "kind")?, on_expiry) {
                ("uncertain", _) => page.uncertain.push(IndexEntry {
                    id: id()?,
                    age: left(read(&row, "age_us")?),
                    expires_in: left(read(&row, "left_us")?),
                }),
                ("expired", Some(on_expiry)) => on_expiry(&id()?, fencing_token),
                _ => {
                    page.next = Some(IndexPosition {
                        slot: 0,
                        from: fencing_token,
                    })
                }
            }
        }
        Ok(page)
    }

    /// Whether the claims that predate the index have been added to it.
    pub(crate) async fn is_indexed(&self, deadline: Instant) -> Result<bool, Failure> {
        self.index_blocks(0, deadline).await
    }

    /// Adds some of those claims. Returns the pause before the next step.
    pub(crate) async fn build_index(&self) -> Result<Duration, Failure> {
        let started = Instant::now();
        Ok(
            match self
                .index_blocks(BLOCKS_PER_STEP, started + self.timeout())
                .await?
            {
                true => RECHECK_INTERVAL,
                false => (started.elapsed() * PAUSE_FACTOR).max(Duration::from_millis(20)),
            },
        )
    }

    async fn index_blocks(&self, blocks: i32, deadline: Instant) -> Result<bool, Failure> {
        let rows = self
            .query(BUILD_INDEX, &[(&blocks, Type::INT4)], deadline)
            .await?;
        rows.first()
            .map_or(Ok(false), |row| read(row, "is_complete"))
    }
}
