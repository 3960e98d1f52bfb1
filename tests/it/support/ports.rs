//! Ports that no other test can be assigned, even while their server is down.

use claimlock_conformance::server::reserve_port;
use std::cell::RefCell;
use std::net::SocketAddr;
use tokio::net::TcpSocket;

thread_local! {
    /// Each test has its own thread.
    static RESERVED: RefCell<Vec<TcpSocket>> = RefCell::default();
}

/// An address on 127.0.0.1, reserved until the test ends. It refuses connections while no server listens on it.
pub fn free_address() -> SocketAddr {
    let (socket, address) = reserve_port().expect("a free port");
    RESERVED.with_borrow_mut(|reserved| reserved.push(socket));
    address
}

/// The port of a [`free_address`].
pub fn free_port() -> u16 {
    free_address().port()
}
