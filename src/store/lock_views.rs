//! Reads a lock's exclusive holder and its waiters.

use super::locks::{holders, mode};
use super::reply::Reply;
use super::{Store, keys, scripts};
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::{HolderInfo, LockMode, WaiterInfo};
use claimlock_domain::name::LockId;
use std::time::Instant;

pub(super) const WAITERS_SHOWN: u32 = 100;

impl Store {
    /// The exclusive holder, if its lease is valid.
    pub(super) async fn exclusive_holder(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<Option<HolderInfo>, Failure> {
        let keys = keys::lock(id);
        let reply = self.run(&scripts::WATCH_LOCK, &keys, deadline, |_| {});
        let holder = holders(&mut reply.await?)?.pop();
        Ok(holder.filter(|holder| holder.mode == LockMode::Exclusive))
    }

    /// The front of the queue, in order.
    pub(super) async fn list_waiters(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<Vec<WaiterInfo>, Failure> {
        let keys = keys::lock(id);
        let reply = self.run(&scripts::LIST_WAITERS, &keys, deadline, |call| {
            call.number(WAITERS_SHOWN);
        });
        waiters(reply.await?)
    }
}

/// A ticket is the time of joining the queue, and so gives the waiter's age.
pub(super) fn waiters(mut reply: Reply) -> Result<Vec<WaiterInfo>, Failure> {
    let (mut fields, mut waiters) = (reply.fields().nested()?, Vec::new());
    while !fields.is_empty() {
        waiters.push(WaiterInfo {
            holder: fields.text()?,
            mode: mode(&mut fields)?,
            waiting_for: reply.since(fields.integer()?),
        });
    }
    Ok(waiters)
}
