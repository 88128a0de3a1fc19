//! Middleware that limits how much memory a caller can occupy with incomplete requests.
//!
//! tonic reads the whole body of a unary call before the handler can check permissions. This layer
//! therefore cuts off an unauthorized caller's body after a few KiB, which is enough to audit the
//! attempt. For other callers, it limits the bytes of incomplete messages per connection and per
//! certificate.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use regent_core::authz::{AccessRole, Permission, role_has_permission};
use regent_rpc::convert::status;
use regent_rpc::tls::PeerIdentity;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::guard::RequiredPermission;
use super::permissions::required_permission;
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

/// Size of the flag and length prefix of a gRPC message.
const MESSAGE_PREFIX_BYTES: usize = 5;
/// Messages up to this size are not counted, because an HTTP/2 stream has buffers of about that
/// size anyway.
const SMALL_MESSAGE_BYTES: usize = 4 * 1024;
/// Time that an unauthorized caller gets to send the part of its request that is read.
const UNAUTHORIZED_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of maximum-size requests that one connection may have incomplete at a time. The next
/// constant is the same limit per certificate.
const MAX_LARGE_REQUESTS_PER_CONNECTION: usize = 4;
const MAX_LARGE_REQUESTS_PER_CERTIFICATE: usize = 16;

/// Wraps the gRPC services in a [`BodyLimitService`].
#[derive(Clone)]
pub struct BodyLimitLayer {
    context: Arc<NodeContext>,
    budget: Arc<RequestMemoryBudget>,
}

impl BodyLimitLayer {
    /// Creates the layer, whose limits are shared by all connections of one port.
    pub fn new(context: Arc<NodeContext>) -> Self {
        let held = RequestMemoryBudget::new(context.config.limits.max_request_bytes as usize);
        Self { context, budget: Arc::new(held) }
    }
}

impl<S> Layer<S> for BodyLimitLayer {
    type Service = BodyLimitService<S>;
    fn layer(&self, inner: S) -> BodyLimitService<S> {
        BodyLimitService { inner, layer: self.clone() }
    }
}

/// Limits the size of request bodies before they reach `S`.
#[derive(Clone)]
pub struct BodyLimitService<S> {
    inner: S,
    layer: BodyLimitLayer,
}

impl<S: Service<http::Request<Body>>> Service<http::Request<Body>> for BodyLimitService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> S::Future {
        let verb = required_permission(request.uri().path());
        if let Some(verb) = verb.filter(|_| cfg!(debug_assertions)) {
            request.extensions_mut().insert(RequiredPermission(verb));
        }
        let peer = request.extensions().get::<PeerIdentity>();
        let role = peer.and_then(|peer| peer.principal.as_ref().ok()).map(|known| known.role);
        // Coordinators are exempt, because their entries and snapshots are large and they are fully
        // trusted anyway.
        if role == Some(AccessRole::Node) {
            return self.inner.call(request);
        }
        let refused =
            verb.filter(|verb| !role.is_some_and(|role| role_has_permission(role, *verb)));
        let refused = refused.map(|verb| UnauthorizedRequest {
            context: self.layer.context.clone(),
            peer: peer.cloned(),
            verb,
            remaining_bytes: SMALL_MESSAGE_BYTES,
            until: Box::pin(tokio::time::sleep(UNAUTHORIZED_READ_TIMEOUT)),
        });
        let reservation = peer.map(|peer| MemoryReservation::of(&self.layer.budget, peer));
        self.inner.call(request.map(|inner| {
            Body::new(LimitedRequestBody {
                inner,
                refused,
                reservation,
                meter: MessageFramer::default(),
            })
        }))
    }
}

/// Limits how much of an unauthorized caller's request is read, and for how long.
struct UnauthorizedRequest {
    context: Arc<NodeContext>,
    peer: Option<PeerIdentity>,
    verb: Permission,
    remaining_bytes: usize,
    until: Pin<Box<Sleep>>,
}

impl UnauthorizedRequest {
    /// Records the refusal without a resource name, and returns the error for the caller.
    fn refuse(&self) -> Status {
        let mut request = tonic::Request::new(());
        if let Some(peer) = &self.peer {
            request.extensions_mut().insert(peer.clone());
        }
        match self.context.authorize(&request, self.verb, "") {
            Err(status) => status,
            Ok(who) => status::permission_denied(format!("{who} may not {}", self.verb)),
        }
    }
}

/// A request body that fails when it exceeds the caller's limits.
struct LimitedRequestBody {
    inner: Body,
    refused: Option<UnauthorizedRequest>,
    /// `None` for a request without an identity, which is refused anyway.
    reservation: Option<MemoryReservation>,
    meter: MessageFramer,
}

impl HttpBody for LimitedRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        if polled.is_pending()
            && let Some(refused) = &mut self.refused
            && refused.until.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Some(Err(refused.refuse())));
        }
        let Some(frame) = ready!(polled).transpose()? else { return Poll::Ready(None) };
        if let Some(data) = frame.data_ref() {
            let Self { refused, reservation, meter, .. } = &mut *self;
            if let Some(refused) = refused {
                match refused.remaining_bytes.checked_sub(data.len()) {
                    Some(left) => refused.remaining_bytes = left,
                    None => return Poll::Ready(Some(Err(refused.refuse()))),
                }
            }
            if let Some(reservation) = reservation {
                meter.read(data, |message| reservation.reserve(message))?;
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Finds the boundaries of gRPC messages in the bytes of a body.
#[derive(Default)]
struct MessageFramer {
    head: [u8; MESSAGE_PREFIX_BYTES],
    /// Number of prefix bytes received so far.
    prefix_bytes_read: usize,
    /// Number of bytes of the current message that have not yet arrived.
    remaining_bytes: usize,
}

impl MessageFramer {
    /// Consumes `data`, and calls `begins` with the length of each message that starts in it.
    fn read(
        &mut self,
        mut data: &[u8],
        mut begins: impl FnMut(usize) -> Result<(), Status>,
    ) -> Result<(), Status> {
        while !data.is_empty() {
            let skipped = self.remaining_bytes.min(data.len());
            self.remaining_bytes -= skipped;
            data = &data[skipped..];
            let of_head = (MESSAGE_PREFIX_BYTES - self.prefix_bytes_read).min(data.len());
            self.head[self.prefix_bytes_read..self.prefix_bytes_read + of_head]
                .copy_from_slice(&data[..of_head]);
            self.prefix_bytes_read += of_head;
            data = &data[of_head..];
            if self.prefix_bytes_read == MESSAGE_PREFIX_BYTES {
                let [_, length @ ..] = self.head;
                (self.prefix_bytes_read, self.remaining_bytes) =
                    (0, u32::from_be_bytes(length) as usize);
                begins(self.remaining_bytes)?;
            }
        }
        Ok(())
    }
}

/// Bytes reserved for incomplete messages, by connection and by certificate.
struct RequestMemoryBudget {
    max_request_bytes: usize,
    counts: Mutex<ReservedBytes>,
}

#[derive(Default)]
struct ReservedBytes {
    by_connection: HashMap<SocketAddr, usize>,
    by_certificate: HashMap<Arc<str>, usize>,
}

impl RequestMemoryBudget {
    fn new(max_request_bytes: usize) -> Self {
        Self { max_request_bytes, counts: Mutex::default() }
    }
}

/// The bytes that one request has reserved for its current message.
struct MemoryReservation {
    budget: Arc<RequestMemoryBudget>,
    connection: SocketAddr,
    certificate: Arc<str>,
    reserved_bytes: usize,
}

impl MemoryReservation {
    fn of(held: &Arc<RequestMemoryBudget>, peer: &PeerIdentity) -> Self {
        let (connection, certificate) = (peer.addr, peer.spiffe.clone());
        Self { budget: held.clone(), connection, certificate, reserved_bytes: 0 }
    }

    /// Reserves memory for the next message, and releases the previous message's reservation.
    fn reserve(&mut self, message: usize) -> Result<(), Status> {
        self.release();
        // tonic refuses a message above the limit before it reads any of it.
        if message <= SMALL_MESSAGE_BYTES || message > self.budget.max_request_bytes {
            return Ok(());
        }
        let mut counts = self.budget.counts.lock();
        let of_connection = counts.by_connection.get(&self.connection).copied().unwrap_or(0);
        let of_certificate = counts.by_certificate.get(&self.certificate).copied().unwrap_or(0);
        if of_connection + message
            > MAX_LARGE_REQUESTS_PER_CONNECTION * self.budget.max_request_bytes
            || of_certificate + message
                > MAX_LARGE_REQUESTS_PER_CERTIFICATE * self.budget.max_request_bytes
        {
            let text = "this coordinator is busy: too many large requests are still being received";
            return Err(status::overloaded(text, RETRY_AFTER));
        }
        *counts.by_connection.entry(self.connection).or_default() += message;
        *counts.by_certificate.entry(self.certificate.clone()).or_default() += message;
        self.reserved_bytes = message;
        Ok(())
    }

    fn release(&mut self) {
        if self.reserved_bytes > 0 {
            let mut counts = self.budget.counts.lock();
            release_bytes(&mut counts.by_connection, &self.connection, self.reserved_bytes);
            release_bytes(&mut counts.by_certificate, &self.certificate, self.reserved_bytes);
            self.reserved_bytes = 0;
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.release();
    }
}

fn release_bytes<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: &K, bytes: usize) {
    if let Some(count) = counts.get_mut(key) {
        *count -= bytes;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(length: usize) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(u32::try_from(length).expect("small").to_be_bytes());
        bytes.extend(std::iter::repeat_n(7, length));
        bytes
    }

    #[test]
    fn messages_are_found_however_the_bytes_are_cut() {
        let lengths = [0, 3, 70_000, 1, 0, 12];
        let bytes: Vec<u8> = lengths.into_iter().flat_map(message).collect();
        for chunk in [1, 2, 5, 7, 4_096, 1 << 20] {
            let (mut meter, mut found) = (MessageFramer::default(), Vec::new());
            for data in bytes.chunks(chunk) {
                let begun = meter.read(data, |length| {
                    found.push(length);
                    Ok(())
                });
                begun.expect("nothing refuses");
            }
            assert_eq!(found, lengths, "in pieces of {chunk}");
        }
    }

    #[test]
    fn a_connection_and_a_certificate_hold_so_much_and_get_it_back() {
        const LARGE: usize = 1 << 20;
        let held = Arc::new(RequestMemoryBudget::new(LARGE));
        let share = |port: u16| MemoryReservation {
            budget: held.clone(),
            connection: ([10, 0, 0, 1], port).into(),
            certificate: "spiffe://here/operator/ann".into(),
            reserved_bytes: 0,
        };
        let mut all = Vec::new();
        for port in 1..=4 {
            for nth in 0..=MAX_LARGE_REQUESTS_PER_CONNECTION {
                let mut one = share(port);
                assert_eq!(
                    one.reserve(LARGE).is_ok(),
                    nth < MAX_LARGE_REQUESTS_PER_CONNECTION,
                    "{port} {nth}"
                );
                all.push(one);
            }
        }
        let mut more = share(5);
        assert!(more.reserve(LARGE).is_err(), "the certificate has its share");
        assert!(more.reserve(SMALL_MESSAGE_BYTES).is_ok() && more.reserve(LARGE + 1).is_ok());
        all.truncate(1);
        assert!(more.reserve(LARGE).is_ok());
        drop((more, all));
        let counts = held.counts.lock();
        assert!(counts.by_connection.is_empty() && counts.by_certificate.is_empty());
    }
}
