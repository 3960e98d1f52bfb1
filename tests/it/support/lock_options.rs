//! Setters for the options of lock requests.

use super::requests::proto_duration;
use claimlock::rpc::proto::{AcquireLockRequest, RenewLockRequest};
use std::time::Duration;

pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub trait LockOptions {
    fn lease(self, lease: Duration) -> Self;
    fn wait(self, wait: Duration) -> Self;
    fn hold_at_least(self, time: Duration) -> Self;
    fn lock_delay(self, delay: Duration) -> Self;
}

macro_rules! setters {
    ($($field:ident),*) => {$(
        fn $field(mut self, value: Duration) -> Self {
            self.$field = proto_duration(value);
            self
        }
    )*};
}

impl LockOptions for AcquireLockRequest {
    setters!(lease, wait, hold_at_least, lock_delay);
}

pub fn renew_for(resource: &str, name: &str, lease: Duration) -> RenewLockRequest {
    RenewLockRequest {
        lease: proto_duration(lease),
        ..super::requests::renew_lock(resource, name)
    }
}
