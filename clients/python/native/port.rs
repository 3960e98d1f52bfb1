//! Carries outcomes to an event loop or a thread, which watches one socket for all of them.

use crate::locked;
use crate::outcome::Outcome;
use pyo3::prelude::*;
use std::io::{self, Read as _, Write as _};
#[cfg(windows)]
use std::net::TcpStream as Stream;
#[cfg(unix)]
use std::os::unix::net::UnixStream as Stream;
use std::sync::{Arc, Mutex};

pub struct Mailbox {
    outcomes: Mutex<Vec<(u64, Outcome)>>,
    reader: Stream,
    writer: Stream,
}

impl Mailbox {
    pub fn push(&self, id: u64, outcome: Outcome) {
        let mut outcomes = locked(&self.outcomes);
        outcomes.push((id, outcome));
        let is_first = outcomes.len() == 1;
        drop(outcomes);
        if is_first {
            self.wake();
        }
    }

    pub fn len(&self) -> usize {
        locked(&self.outcomes).len()
    }

    fn wake(&self) {
        // A full buffer is already readable.
        let _ = (&self.writer).write(&[0]);
    }
}

#[pyclass(frozen, module = "claimlock._native")]
pub struct Port(Arc<Mailbox>);

impl Port {
    pub fn mailbox(&self) -> Arc<Mailbox> {
        self.0.clone()
    }
}

#[pymethods]
impl Port {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        let outcomes = Mutex::default();
        Ok(Self(Arc::new(Mailbox {
            outcomes,
            reader,
            writer,
        })))
    }

    /// The socket that becomes readable when there are outcomes, or after `wake`.
    fn fileno(&self) -> impl for<'py> IntoPyObject<'py> {
        #[cfg(unix)]
        return std::os::fd::AsRawFd::as_raw_fd(&self.0.reader);
        #[cfg(windows)]
        return std::os::windows::io::AsRawSocket::as_raw_socket(&self.0.reader);
    }

    fn wake(&self) {
        self.0.wake();
    }

    /// Keeps the GIL, which a computing thread would not return for 5 ms.
    fn drain(&self) -> Vec<(u64, Outcome)> {
        let _ = (&self.0.reader).read(&mut [0; 512]);
        std::mem::take(&mut *locked(&self.0.outcomes))
    }
}

#[cfg(unix)]
fn pair() -> io::Result<(Stream, Stream)> {
    Stream::pair()
}

#[cfg(windows)]
fn pair() -> io::Result<(Stream, Stream)> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let writer = Stream::connect(listener.local_addr()?)?;
    writer.set_nodelay(true)?;
    loop {
        let (reader, peer) = listener.accept()?;
        if peer == writer.local_addr()? {
            return Ok((reader, writer));
        }
    }
}
