//! The fencer's listening Unix socket and its client connections. Each connection has a read buffer
//! and a write buffer, and all I/O is non-blocking, so that a slow client cannot delay the lease
//! deadline. The received bytes are untrusted and are not parsed here.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use crate::wire::{self, AgentRunId, FencerMessage, FencerRefusal, FencerReply, MAX_LINE_BYTES};

/// Maximum number of simultaneous connections. An agent uses two; the rest allow for connections
/// from a previous agent or from other clients.
const MAX_PEERS: usize = 16;
/// Maximum number of bytes to buffer for a client that is not reading. The connection is closed if
/// this limit is exceeded.
const MAX_UNSENT_BYTES: usize = 1024 * 1024;
/// Maximum number of requests to take from one connection in one iteration of the main loop, so
/// that a busy client cannot delay deadline handling.
const MAX_REQUESTS_PER_ITERATION: usize = 16;

pub(super) struct AgentConnection {
    pub(super) stream: UnixStream,
    pub(super) agent: Option<AgentRunId>,
    pub(super) is_subscribed: bool,
    /// True if the connection should be closed as soon as its pending output has been sent.
    is_closing: bool,
    is_disconnected: bool,
    read_buffer: Vec<u8>,
    write_buffer: Vec<u8>,
}

pub(super) struct AgentConnections {
    pub(super) listener: UnixListener,
    pub(super) connections: Vec<AgentConnection>,
    /// True if connections from processes inside the fencer's PID namespace are rejected. Such
    /// processes can be recognized only if the fencer has a namespace of its own.
    rejects_namespace_clients: bool,
}

impl AgentConnections {
    /// Listens on the Unix socket at `path`, replacing any stale socket file. The caller must hold
    /// the lock on the state directory, which guarantees that no other fencer uses the path.
    pub(super) fn bind(path: &Path, rejects_namespace_clients: bool) -> io::Result<Self> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, connections: Vec::new(), rejects_namespace_clients })
    }

    pub(super) fn accept(&mut self) {
        // Accept a limited number of connections per iteration, so that a flood of connections
        // cannot delay deadline handling.
        for _ in 0..MAX_PEERS {
            let Ok((stream, _)) = self.listener.accept() else { return };
            if !self.is_authorized(&stream) || stream.set_nonblocking(true).is_err() {
                continue;
            }
            if self.connections.len() >= MAX_PEERS {
                // The limit is reached. Evict a connection that has not sent
                // `FencerRequest::Hello`, or the oldest connection if there is none.
                let at = self.connections.iter().position(|p| p.agent.is_none()).unwrap_or(0);
                self.connections.remove(at);
            }
            self.connections.push(AgentConnection {
                stream,
                agent: None,
                is_subscribed: false,
                is_closing: false,
                is_disconnected: false,
                read_buffer: Vec::new(),
                write_buffer: Vec::new(),
            });
        }
    }

    /// True if the connecting process runs as root or as the fencer's user, and is outside the
    /// fencer's PID namespace (if there is one). Otherwise the managed server could connect and
    /// extend its own deadline.
    ///
    /// The kernel reports a PID of zero for a peer outside the namespace.
    fn is_authorized(&self, stream: &UnixStream) -> bool {
        let Ok(peer) = getsockopt(stream, PeerCredentials) else { return false };
        let same = peer.uid() == 0 || peer.uid() == nix::unistd::geteuid().as_raw();
        same && !(self.rejects_namespace_clients && peer.pid() != 0)
    }

    /// Removes connections that are disconnected, and refused connections whose refusal message has
    /// been sent.
    pub(super) fn remove_closed(&mut self) {
        self.connections
            .retain(|p| !(p.is_disconnected || p.is_closing && p.write_buffer.is_empty()));
    }
}

impl AgentConnection {
    pub(super) fn has_pending_output(&self) -> bool {
        !self.write_buffer.is_empty()
    }

    pub(super) fn send(&mut self, message: &FencerMessage) {
        self.write_buffer.extend(wire::encode_line(message));
        if self.write_buffer.len() > MAX_UNSENT_BYTES {
            self.is_disconnected = true;
        }
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        while !self.write_buffer.is_empty() && !self.is_disconnected {
            match self.stream.write(&self.write_buffer) {
                Ok(0) => self.is_disconnected = true,
                Ok(count) => drop(self.write_buffer.drain(..count)),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.is_disconnected = true,
            }
        }
    }

    /// Sends `refusal` to the client, and marks the connection to be closed once the message is
    /// sent.
    pub(super) fn refuse_and_close(&mut self, refusal: FencerRefusal) {
        self.send(&FencerMessage::Reply(FencerReply::Refused(refusal)));
        self.is_closing = true;
    }

    /// Reads the available data without blocking, and returns up to `MAX_REQUESTS_PER_ITERATION`
    /// complete lines. A client that sends an overlong line is refused and disconnected.
    pub(super) fn read_lines(&mut self) -> Vec<Vec<u8>> {
        let mut chunk = [0; 16 * 1024];
        while self.read_buffer.len() <= MAX_LINE_BYTES && !self.is_disconnected && !self.is_closing
        {
            match self.stream.read(&mut chunk) {
                Ok(0) => {
                    self.is_disconnected = true;
                    break;
                }
                Ok(count) => self.read_buffer.extend_from_slice(&chunk[..count]),
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.is_disconnected = true,
            }
        }
        let mut lines = Vec::new();
        while lines.len() < MAX_REQUESTS_PER_ITERATION {
            let Some(end) = self.read_buffer.iter().position(|b| *b == b'\n') else { break };
            let rest = self.read_buffer.split_off(end + 1);
            lines.push(std::mem::replace(&mut self.read_buffer, rest));
        }
        if self.read_buffer.len() > MAX_LINE_BYTES && !self.read_buffer.contains(&b'\n') {
            self.refuse_and_close(FencerRefusal::Malformed("too long a line".into()));
            self.read_buffer.clear();
        }
        lines
    }

    /// True if the connection is open and its buffer has complete lines that
    /// `AgentConnection::read_lines` has not returned yet.
    pub(super) fn has_buffered_lines(&self) -> bool {
        !self.is_closing && !self.is_disconnected && self.read_buffer.contains(&b'\n')
    }
}
