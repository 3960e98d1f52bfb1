//! A proxy to a member that loses or delays chosen calls, while the others pass.

use crate::support::builders::ms;
use crate::support::eventually;
use crate::support::redis::RedisServer;
use crate::support::requests::token;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};

/// A call is diverted to a script that fails. The server retries the second error until the call's
/// deadline, which delays the call without blocking its connection.
const LOSE: &str = "return {err = 'ERR lost'}";
const DELAY: &str = "return {err = 'LOADING delayed'}";
const BEFORE_HASH: &[u8] = b"EVALSHA\r\n$40\r\n";

/// The first entry that occurs in a call's arguments names it.
const ACTIONS: [(&str, &[u8]); 8] = [
    ("prepare", b"\xa7reserve"),
    ("transfer", b"\xa6commit"),
    ("reserve", b"\xa2no"),
    ("commit", b"holder "),
    ("renew", b"renew"),
    ("confirm", b"confirm"),
    ("release", b"RELEASED"),
    ("force", b"FORCED"),
];

/// Calls are named by action and token, as in "commit a". A copy or a repair is a commit too. The
/// phases of a transfer from a to b are "prepare a" and "transfer a".
pub struct Link {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    faults: HashMap<&'static str, &'static str>,
    seen: HashSet<String>,
}

impl Link {
    pub async fn to(member: &RedisServer) -> Self {
        for script in [LOSE, DELAY].map(redis::Script::new) {
            let mut connection = member.connect().await;
            script.load_async(&mut connection).await.unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, state) = (listener.local_addr().unwrap(), Arc::default());
        let (socket, shared) = (member.socket_path(), Arc::clone(&state));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = UnixStream::connect(&socket).await.unwrap();
                tokio::spawn(relay(client, server, Arc::clone(&shared)));
            }
        });
        Self { address, state }
    }

    pub fn lose(&self, call: &'static str) {
        self.state.lock().unwrap().faults.insert(call, LOSE);
    }

    pub fn delay(&self, call: &'static str) {
        self.state.lock().unwrap().faults.insert(call, DELAY);
    }

    /// Ends a fault. This sleeps, because there is nothing to wait for if the call has expired.
    pub async fn resume(&self, call: &str) {
        self.state.lock().unwrap().faults.remove(call);
        tokio::time::sleep(ms(200)).await;
    }

    /// Waits until the call has been sent since the last such wait.
    pub async fn wait_for(&self, call: &str) {
        eventually(call, async || self.state.lock().unwrap().seen.take(call)).await;
    }
}

impl State {
    fn divert(&mut self, mut commands: &mut [u8]) {
        while let Some(start) = find(commands, BEFORE_HASH) {
            commands = &mut commands[start + BEFORE_HASH.len()..];
            let command = &commands[..find(commands, BEFORE_HASH).unwrap_or(commands.len())];
            let has = |text: &[u8]| find(command, text).is_some();
            let action = ACTIONS.iter().find(|(_, text)| has(text));
            let name = ["a", "b"].into_iter().find(|n| has(token(n).as_bytes()));
            if let Some(((action, _), name)) = action.zip(name) {
                let call = format!("{action} {name}");
                if let Some(script) = self.faults.get(call.as_str()) {
                    let script = redis::Script::new(script);
                    commands[..40].copy_from_slice(script.get_hash().as_bytes());
                }
                self.seen.insert(call);
            }
        }
    }
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}

async fn relay(client: TcpStream, server: UnixStream, state: Arc<Mutex<State>>) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    tokio::spawn(async move { io::copy(&mut from_server, &mut to_client).await });
    // A lock call is one small write, so it arrives whole.
    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = from_client.read(&mut buffer).await? {
        state.lock().unwrap().divert(&mut buffer[..length]);
        to_server.write_all(&buffer[..length]).await?;
    }
    Ok(())
}
