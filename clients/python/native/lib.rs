//! `claimlock._native`: the Rust client, for `claimlock._core`. `_native.pyi` has its types.
//!
//! Each method that makes a call returns an [`Op`], which Python waits for. The calls and renewals
//! run on the [engine's](engine) thread, which never takes the GIL and holds no Python object.
//! No Python object is created under a mutex, because that can run a finalizer that needs it.

mod arguments;
mod connection;
mod engine;
mod grant;
mod held;
mod op;
mod outcome;
mod port;
mod telemetry;

use claimlock_client::fork::{self, Sockets};
use claimlock_client::internal::{self, ids};
use op::Op;
use pyo3::prelude::*;
use std::cell::Cell;
use std::sync::{Mutex, MutexGuard};

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("mutex poisoned")
}

thread_local! {
    /// Locked by the forking thread for the duration of the fork.
    static SOCKETS: Cell<Option<Sockets>> = const { Cell::new(None) };
}

#[pymodule]
mod _native {
    use super::*;

    #[pymodule_export]
    use super::{
        Op, connection::Config, connection::Connection, grant::Completion, grant::Grant, port::Port,
    };

    #[pymodule_init]
    fn init(_module: &Bound<'_, PyModule>) -> PyResult<()> {
        telemetry::capture_logs();
        // It fills a cache, which a fork must not find half filled.
        let _ = internal::default_holder();
        Ok(())
    }

    #[pyfunction]
    fn before_fork(py: Python<'_>) {
        // Another thread's fork may have the lock, and need the GIL. gevent can run the hooks of
        // two forks on one thread.
        py.detach(|| SOCKETS.set(Some(SOCKETS.take().unwrap_or_else(fork::lock_sockets))));
    }

    #[pyfunction]
    fn after_fork_in_parent() {
        SOCKETS.set(None);
    }

    /// Returns the inherited sockets, for the child to close.
    #[pyfunction]
    fn after_fork_in_child() -> Vec<i32> {
        SOCKETS.take().map(Sockets::take).unwrap_or_default()
    }

    #[pyfunction]
    fn resource_name(name: arguments::Text) -> String {
        internal::resource_name(&name.0)
    }

    #[pyfunction]
    fn downstream_key(tenant: &str, scope: &str, key: &str, name: &str) -> String {
        ids::downstream_key(tenant, scope, key, name)
    }

    #[pyfunction]
    fn step_reference(identity: &[u8], name: &str) -> String {
        ids::reference(identity, name)
    }
}
