//! Holds a request back until the upstream has accepted its connection.
//!
//! The kernel completes a connection before the application accepts it, and resets it if the
//! listener closes first. A request that was written by then never ran, but that looks like a crash.
//! For an upstream in the same network namespace, Linux shows the difference through sock_diag(7):
//! a socket has no inode until it is accepted. Anywhere else, nothing is held back.

use std::io::{self, ErrorKind, Read as _};
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::pin::pin;
use std::time::{Duration, Instant};

use nix::libc::{AF_INET, AF_INET6, AF_UNIX, IPPROTO_TCP};
use socket2::{SockRef, Socket, Type};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Bounds the cost of a long backlog: only the oldest connections, which are accepted next, are
/// polled at every timer tick.
static OLDEST: Semaphore = Semaphore::const_new(32);
const SLOW_POLL: Duration = Duration::from_millis(100);
/// An idle upstream accepts within this time, which is below the timer's resolution.
const SPIN: Duration = Duration::from_micros(200);

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const TCP_ESTABLISHED: u8 = 1;
const UDIAG_SHOW_PEER: u32 = 4;
const UNIX_DIAG_PEER: u16 = 2;

/// Fails if the upstream has closed the connection. The caller must set a deadline.
pub(super) async fn accepted(socket: SockRef<'_>) -> io::Result<()> {
    let (started, query) = (Instant::now(), Query::new(&socket));
    let (mut turn, mut permit) = (pin!(OLDEST.acquire()), None);
    loop {
        let is_queued = query.as_ref().and_then(Query::is_queued) == Some(true);
        match socket.peek(&mut [MaybeUninit::uninit()]) {
            Ok(0) => return Err(ErrorKind::ConnectionAborted.into()),
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ if !is_queued => return Ok(()),
            _ if started.elapsed() < SPIN => tokio::task::yield_now().await,
            _ if permit.is_none() => permit = timeout(SLOW_POLL, &mut turn).await.ok(),
            _ => sleep(Duration::from_micros(1)).await,
        }
    }
}

/// Looks up the other end of a connection.
struct Query {
    netlink: Socket,
    message: Vec<u8>,
}

impl Query {
    fn new(socket: &Socket) -> Option<Self> {
        if !cfg!(target_os = "linux") {
            return None;
        }
        let (any_state, no_cookie) = ([0xff; 4], [0xff; 8]);
        let request = if let Some(local) = socket.local_addr().ok()?.as_socket() {
            let peer = socket.peer_addr().ok()?.as_socket();
            let peer = peer.filter(|it| it.ip().is_loopback() || it.ip() == local.ip())?;
            let family = if peer.is_ipv4() { AF_INET } else { AF_INET6 };
            let ports = [peer, local].map(|it| it.port().to_be_bytes()).concat();
            let ips = [peer, local].map(|it| match it.ip() {
                IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
                IpAddr::V6(ip) => ip.octets(),
            });
            // struct inet_diag_req_v2
            let (kind, ips) = ([family as u8, IPPROTO_TCP as u8, 0, 0], ips.concat());
            [&kind[..], &any_state, &ports, &ips, &[0; 4], &no_cookie].concat()
        } else {
            let inode = u32::try_from(nix::sys::stat::fstat(socket).ok()?.st_ino).ok()?;
            // struct unix_diag_req
            let [inode, show] = [inode, UDIAG_SHOW_PEER].map(u32::to_ne_bytes);
            let kind = [AF_UNIX as u8, 0, 0, 0];
            [&kind[..], &any_state, &inode, &show, &no_cookie].concat()
        };
        // struct nlmsghdr
        let length = (16 + request.len() as u32).to_ne_bytes();
        let [kind, flags] = [SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST].map(u16::to_ne_bytes);
        let message = [&length[..], &kind, &flags, &[0; 8], &request].concat();
        let protocol = Some(NETLINK_SOCK_DIAG.into());
        let netlink = Socket::new(AF_NETLINK.into(), Type::DGRAM, protocol).ok()?;
        netlink.set_nonblocking(true).ok()?;
        Some(Self { netlink, message })
    }

    /// The kernel replies before `send` returns.
    fn is_queued(&self) -> Option<bool> {
        let mut reply = [0xff; 128];
        self.netlink.send(&self.message).ok()?;
        let length = (&self.netlink).read(&mut reply).ok()?;
        let (header, body) = reply[..length].split_at_checked(16)?;
        let (is_connected, inode) = match i32::from(*body.first()?) {
            _ if header[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() => return None,
            // The first attribute after struct unix_diag_msg.
            AF_UNIX => (body.get(18..20)? == UNIX_DIAG_PEER.to_ne_bytes(), 20..24),
            // struct inet_diag_msg. With TCP_DEFER_ACCEPT, it is not established until we write.
            _ => (*body.get(1)? == TCP_ESTABLISHED, 68..72),
        };
        Some(is_connected && body.get(inode)? == [0; 4])
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use socket2::SockAddr;
    use std::net::SocketAddr;

    #[tokio::test]
    async fn waits_for_accept_or_close() {
        let directory = tempfile::tempdir().unwrap();
        let unix = SockAddr::unix(directory.path().join("s")).unwrap();
        for address in [SocketAddr::from(([127, 0, 0, 1], 0)).into(), unix] {
            let [listener, first, second] =
                [(); 3].map(|()| Socket::new(address.domain(), Type::STREAM, None).unwrap());
            listener.bind(&address).unwrap();
            listener.listen(8).unwrap();
            for caller in [&first, &second] {
                caller.connect(&listener.local_addr().unwrap()).unwrap();
                caller.set_nonblocking(true).unwrap();
            }
            let _served = listener.accept().unwrap();
            assert_eq!(Query::new(&first).unwrap().is_queued(), Some(false));
            let (result, ()) = tokio::join!(accepted((&second).into()), async { drop(listener) });
            assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
    }
}
