//! One Unix socket connection from the agent to a fencer. It sends requests and reads replies and
//! events. The socket is non-blocking and every wait has a deadline, so a frozen fencer cannot
//! block the agent indefinitely.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use regent_core::id::Nonce;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use super::{FencerClientError, ReplyTimeoutExtension};
use crate::wire::{
    self, FencerEvent, FencerMessage, FencerRefusal, FencerReply, FencerRequest, MAX_LINE_BYTES,
};

/// Maximum number of events to buffer while waiting for a reply. When the buffer is full, the
/// oldest event is dropped.
const MAX_BUFFERED_EVENTS: usize = 64;

#[derive(Debug)]
pub(super) struct FencerConnection {
    stream: UnixStream,
    read_buffer: Vec<u8>,
    events: VecDeque<FencerEvent>,
    /// True if `FencerRequest::Hello` has been sent but its reply has not been read yet.
    is_hello_pending: bool,
    /// An optional callback that decides whether to keep waiting for a reply after the timeout.
    pub(super) timeout_extension: Option<ReplyTimeoutExtension>,
    /// If set, requests are sent only to the fencer with this identifier. A restarted container
    /// listens on the same socket path, and the agent takeover rule (E2) forbids treating its new
    /// fencer as the old one.
    pub(super) expected_fencer: Option<Nonce>,
}

impl FencerConnection {
    pub(super) fn connect(path: &Path) -> Result<Self, FencerClientError> {
        let absent = |source| FencerClientError::Absent { path: path.to_owned(), source };
        let address = SocketAddrUnix::new(path).map_err(|e| absent(e.into()))?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
            .map_err(|e| absent(e.into()))?;
        match connect(&socket, &address) {
            Ok(()) => {}
            // The listen queue is full because the fencer is not accepting connections. The
            // standard library's blocking `connect` would wait here forever.
            Err(rustix::io::Errno::AGAIN) => return Err(FencerClientError::Silent(Duration::ZERO)),
            Err(error) => return Err(absent(error.into())),
        }
        let stream = UnixStream::from(socket);
        let (read_buffer, events) = (Vec::new(), VecDeque::new());
        Ok(Self {
            stream,
            read_buffer,
            events,
            is_hello_pending: false,
            timeout_extension: None,
            expected_fencer: None,
        })
    }

    pub(super) fn stream(&self) -> &UnixStream {
        &self.stream
    }

    pub(super) fn expect_hello_reply(&mut self) {
        self.is_hello_pending = true;
    }

    /// Checks that the fencer has not closed the connection. A frozen fencer still passes this
    /// check.
    pub(super) fn check_alive(&self) -> Result<(), FencerClientError> {
        let mut fds = [PollFd::new(&self.stream, PollFlags::OUT)];
        let lost = |e: io::Error| FencerClientError::Lost(e);
        poll(&mut fds, Some(&crate::clock::micros_to_timespec(0))).map_err(|e| lost(e.into()))?;
        if fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR) {
            return Err(lost(ErrorKind::ConnectionReset.into()));
        }
        Ok(())
    }

    pub(super) fn send(
        &mut self,
        request: &FencerRequest,
        within: Duration,
    ) -> Result<(), FencerClientError> {
        let bytes = wire::encode_line(request);
        if bytes.len() > MAX_LINE_BYTES {
            return Err(FencerRefusal::Malformed("too long a request".into()).into());
        }
        let until = Instant::now() + within;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            match self.stream.write(rest) {
                Ok(count) => rest = &rest[count..],
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => {
                    if !self.wait_until_ready(PollFlags::OUT, until)? {
                        return Err(FencerClientError::Silent(within));
                    }
                }
                // If the fencer sent a refusal before it closed the connection, report that
                // refusal, which is more useful than "broken pipe".
                Err(e) => {
                    return Err(self
                        .read_final_refusal(until)
                        .unwrap_or(FencerClientError::Lost(e)));
                }
            }
        }
        Ok(())
    }

    fn read_final_refusal(&mut self, until: Instant) -> Option<FencerClientError> {
        match self.read_message(until) {
            Ok(Some(FencerMessage::Reply(FencerReply::Refused(refusal)))) => Some(refusal.into()),
            _ => None,
        }
    }

    /// Sends one request and waits for its reply until `until`. A refusal of the request is
    /// returned as `FencerReply::Refused`. `within` is only the duration to report in a timeout
    /// error.
    pub(super) fn round_trip(
        &mut self,
        request: &FencerRequest,
        until: Instant,
        within: Duration,
    ) -> Result<FencerReply, FencerClientError> {
        self.finish_handshake(until, within)?;
        self.send(request, until.saturating_duration_since(Instant::now()))?;
        self.read_reply(until, within)
    }

    /// Reads the reply to `FencerRequest::Hello` if it is still outstanding. Fails if the fencer
    /// refused the agent, or is not the fencer that the client expects.
    pub(super) fn finish_handshake(
        &mut self,
        until: Instant,
        within: Duration,
    ) -> Result<(), FencerClientError> {
        if self.is_hello_pending {
            let reply = self.read_reply(until, within)?;
            if let (FencerReply::Status(status), Some(expected)) = (&reply, self.expected_fencer)
                && status.fencer != expected
            {
                return Err(FencerClientError::Lost(io::Error::other(
                    "its container has restarted",
                )));
            }
            if let FencerReply::Refused(refusal) = reply {
                // The fencer closes the connection after refusing `FencerRequest::Hello`, so no
                // further request on it can succeed.
                return Err(match refusal {
                    FencerRefusal::Superseded { .. } => refusal.into(),
                    other => FencerClientError::Strange(other.to_string()),
                });
            }
            self.is_hello_pending = false;
        }
        Ok(())
    }

    fn read_reply(
        &mut self,
        mut until: Instant,
        within: Duration,
    ) -> Result<FencerReply, FencerClientError> {
        let begun = Instant::now();
        loop {
            match self.read_message(until)? {
                Some(FencerMessage::Reply(reply)) => return Ok(reply),
                Some(FencerMessage::Event(event)) => self.buffer_event(event),
                None if self
                    .timeout_extension
                    .as_ref()
                    .is_some_and(|it| it.should_keep_waiting(begun.elapsed())) =>
                {
                    until = Instant::now() + ReplyTimeoutExtension::RECHECK_INTERVAL;
                }
                None => return Err(FencerClientError::Silent(within)),
            }
        }
    }

    fn buffer_event(&mut self, event: FencerEvent) {
        if self.events.len() >= MAX_BUFFERED_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    pub(super) fn read_event(
        &mut self,
        until: Instant,
    ) -> Result<Option<FencerEvent>, FencerClientError> {
        if let Some(event) = self.events.pop_front() {
            return Ok(Some(event));
        }
        loop {
            match self.read_message(until)? {
                Some(FencerMessage::Event(event)) => return Ok(Some(event)),
                Some(FencerMessage::Reply(_)) => {}
                None => return Ok(None),
            }
        }
    }

    /// Reads the next message from the fencer. Returns `None` if no complete message arrives by
    /// `until`.
    fn read_message(&mut self, until: Instant) -> Result<Option<FencerMessage>, FencerClientError> {
        let mut chunk = [0; 16 * 1024];
        loop {
            if let Some(end) = self.read_buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.read_buffer.drain(..=end).collect();
                return serde_json::from_slice(&line)
                    .map(Some)
                    .map_err(|e| FencerClientError::Strange(e.to_string()));
            }
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(FencerClientError::Lost(ErrorKind::UnexpectedEof.into())),
                Ok(count) => self.read_buffer.extend_from_slice(&chunk[..count]),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => {
                    if !self.wait_until_ready(PollFlags::IN, until)? {
                        return Ok(None);
                    }
                }
                Err(e) => return Err(FencerClientError::Lost(e)),
            }
        }
    }

    fn wait_until_ready(
        &self,
        flags: PollFlags,
        until: Instant,
    ) -> Result<bool, FencerClientError> {
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let left_us = u64::try_from(left.as_micros()).unwrap_or(u64::MAX);
            let mut fds = [PollFd::from_borrowed_fd(self.stream.as_fd(), flags)];
            match poll(&mut fds, Some(&crate::clock::micros_to_timespec(left_us))) {
                Ok(count) => return Ok(count > 0),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(FencerClientError::Lost(error.into())),
            }
        }
    }
}
