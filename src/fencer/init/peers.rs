//! The connections of the init: a listening Unix socket, and per connection one buffer each way, all
//! without ever waiting. Bytes in here are whatever a peer sent.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use crate::wire::{self, AgentId, FencerMessage, FencerRefusal, FencerReply, MAX_LINE_BYTES};

/// Connections at a time. An agent has two; the rest is room for its predecessor's and strangers'.
const MAX_PEERS: usize = 16;
/// Bytes waiting for a peer that does not read; more ends the connection.
const MAX_UNSENT_BYTES: usize = 1024 * 1024;
/// Requests taken from one connection before the loop turns to its deadlines again.
const MAX_REQUESTS_PER_ITERATION: usize = 16;

pub(super) struct AgentConnection {
    pub(super) stream: UnixStream,
    pub(super) agent: Option<AgentId>,
    pub(super) is_subscribed: bool,
    /// Ends as soon as what it was told is sent.
    is_closing: bool,
    is_disconnected: bool,
    read_buffer: Vec<u8>,
    write_buffer: Vec<u8>,
}

pub(super) struct AgentConnections {
    pub(super) listener: UnixListener,
    pub(super) connections: Vec<AgentConnection>,
    /// Whether peers from inside the namespace can be told, and are turned away.
    rejects_namespace_clients: bool,
}

impl AgentConnections {
    /// Listens on `path`, which the caller's lock makes this process's own.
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
        // A bounded number, for the same reason as with lines.
        for _ in 0..MAX_PEERS {
            let Ok((stream, _)) = self.listener.accept() else { return };
            if !self.is_authorized(&stream) || stream.set_nonblocking(true).is_err() {
                continue;
            }
            if self.connections.len() >= MAX_PEERS {
                // A peer that never said hello goes first; else the oldest one.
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

    /// Whether this peer may connect: it has the same user or is root, and is not inside the
    /// namespace. A fenced program must not move its own deadline. A process outside the namespace
    /// has no pid in it, which the kernel shows as zero.
    fn is_authorized(&self, stream: &UnixStream) -> bool {
        let Ok(peer) = getsockopt(stream, PeerCredentials) else { return false };
        let same = peer.uid() == 0 || peer.uid() == nix::unistd::geteuid().as_raw();
        same && !(self.rejects_namespace_clients && peer.pid() != 0)
    }

    /// Forgets peers that are gone, and refused peers once the reason has been sent to them.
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

    /// Says why, and ends.
    pub(super) fn refuse_and_close(&mut self, refusal: FencerRefusal) {
        self.send(&FencerMessage::Reply(FencerReply::Refused(refusal)));
        self.is_closing = true;
    }

    /// Reads what is there and gives the whole lines of it; at most [`MAX_LINES_A_ROUND`].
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

    /// Whole lines are waiting that [`Peer::lines`] did not give yet.
    pub(super) fn has_buffered_lines(&self) -> bool {
        !self.is_closing && !self.is_disconnected && self.read_buffer.contains(&b'\n')
    }
}
