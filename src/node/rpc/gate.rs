//! In front of all services: what a caller may make this node hold before a request is complete.
//!
//! tonic reads the whole body of a unary call before it calls the handler, so a handler's check of rights
//! comes too late. Here the body of a caller without the right ends after a few KiB: enough to record what
//! it was after, nothing to fill a memory with. For all others the messages that are not complete yet are
//! counted, by connection and by certificate.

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
use regent_core::authz::{Role, Verb, allows};
use regent_rpc::convert::status;
use regent_rpc::tls::PeerIdentity;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::guard::Needs;
use super::rights::verb_of;
use crate::context::NodeContext;
use crate::error_status::RETRY_AFTER;

/// Flag and length in front of each message of gRPC.
const HEAD_BYTES: usize = 5;
/// Messages up to this size are not counted: a stream of HTTP/2 has buffers of about that size anyway.
const SMALL: usize = 4 * 1024;
/// How long a caller without the right may take for the little that is read of its request.
const REFUSED_WITHIN: Duration = Duration::from_secs(1);
/// Largest requests that one connection, and one certificate, may have under way.
const PER_CONNECTION: usize = 4;
const PER_CERTIFICATE: usize = 16;

/// Puts a [`Gate`] in front of the routes.
#[derive(Clone)]
pub struct GateLayer {
    context: Arc<NodeContext>,
    held: Arc<Held>,
}

impl GateLayer {
    /// For all connections of one port.
    pub fn new(context: Arc<NodeContext>) -> Self {
        let held = Held::new(context.config.limits.max_request_bytes as usize);
        Self { context, held: Arc::new(held) }
    }
}

impl<S> Layer<S> for GateLayer {
    type Service = Gate<S>;
    fn layer(&self, inner: S) -> Gate<S> {
        Gate { inner, layer: self.clone() }
    }
}

/// Bounds the bodies of requests on their way to `S`.
#[derive(Clone)]
pub struct Gate<S> {
    inner: S,
    layer: GateLayer,
}

impl<S: Service<http::Request<Body>>> Service<http::Request<Body>> for Gate<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> S::Future {
        let verb = verb_of(request.uri().path());
        if let Some(verb) = verb.filter(|_| cfg!(debug_assertions)) {
            request.extensions_mut().insert(Needs(verb));
        }
        let peer = request.extensions().get::<PeerIdentity>();
        let role = peer.and_then(|peer| peer.principal.as_ref().ok()).map(|known| known.role);
        // Entries and snapshots are large, and a node is trusted with more than memory.
        if role == Some(Role::Node) {
            return self.inner.call(request);
        }
        let refused = verb.filter(|verb| !role.is_some_and(|role| allows(role, *verb)));
        let refused = refused.map(|verb| Refused {
            context: self.layer.context.clone(),
            peer: peer.cloned(),
            verb,
            left: SMALL,
            until: Box::pin(tokio::time::sleep(REFUSED_WITHIN)),
        });
        let share = peer.map(|peer| Share::of(&self.layer.held, peer));
        self.inner.call(
            request
                .map(|inner| Body::new(Bounded { inner, refused, share, meter: Meter::default() })),
        )
    }
}

/// A caller without the right: what is still read of its request.
struct Refused {
    context: Arc<NodeContext>,
    peer: Option<PeerIdentity>,
    verb: Verb,
    left: usize,
    until: Pin<Box<Sleep>>,
}

impl Refused {
    /// Records the attempt, whose resource stays unknown, and says no.
    fn refuse(&self) -> Status {
        let mut request = tonic::Request::new(());
        if let Some(peer) = &self.peer {
            request.extensions_mut().insert(peer.clone());
        }
        match self.context.authorize(&request, self.verb, "") {
            Err(status) => status,
            Ok(who) => status::not_allowed(format!("{who} may not {}", self.verb)),
        }
    }
}

/// The body of a request, which ends with an error where it would hold too much.
struct Bounded {
    inner: Body,
    refused: Option<Refused>,
    /// A request without an identity has none: it is refused.
    share: Option<Share>,
    meter: Meter,
}

impl HttpBody for Bounded {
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
            let Self { refused, share, meter, .. } = &mut *self;
            if let Some(refused) = refused {
                match refused.left.checked_sub(data.len()) {
                    Some(left) => refused.left = left,
                    None => return Poll::Ready(Some(Err(refused.refuse()))),
                }
            }
            if let Some(share) = share {
                meter.read(data, |message| share.hold(message))?;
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

/// Finds the messages in the bytes of a body.
#[derive(Default)]
struct Meter {
    head: [u8; HEAD_BYTES],
    /// Bytes of the head that have come.
    seen: usize,
    /// Bytes of the message that have not.
    missing: usize,
}

impl Meter {
    /// Reads on; calls `begins` with the length of each message that begins.
    fn read(
        &mut self,
        mut data: &[u8],
        mut begins: impl FnMut(usize) -> Result<(), Status>,
    ) -> Result<(), Status> {
        while !data.is_empty() {
            let skipped = self.missing.min(data.len());
            self.missing -= skipped;
            data = &data[skipped..];
            let of_head = (HEAD_BYTES - self.seen).min(data.len());
            self.head[self.seen..self.seen + of_head].copy_from_slice(&data[..of_head]);
            self.seen += of_head;
            data = &data[of_head..];
            if self.seen == HEAD_BYTES {
                let [_, length @ ..] = self.head;
                (self.seen, self.missing) = (0, u32::from_be_bytes(length) as usize);
                begins(self.missing)?;
            }
        }
        Ok(())
    }
}

/// What messages under way hold, by connection and by certificate.
struct Held {
    largest: usize,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    of_connection: HashMap<SocketAddr, usize>,
    of_certificate: HashMap<Arc<str>, usize>,
}

impl Held {
    fn new(largest: usize) -> Self {
        Self { largest, counts: Mutex::default() }
    }
}

/// One request's part of it.
struct Share {
    held: Arc<Held>,
    connection: SocketAddr,
    certificate: Arc<str>,
    counted: usize,
}

impl Share {
    fn of(held: &Arc<Held>, peer: &PeerIdentity) -> Self {
        let (connection, certificate) = (peer.addr, peer.spiffe.clone());
        Self { held: held.clone(), connection, certificate, counted: 0 }
    }

    /// The next message begins, so the one before has been taken.
    fn hold(&mut self, message: usize) -> Result<(), Status> {
        self.release();
        // tonic refuses a message above the limit before it reads any of it.
        if message <= SMALL || message > self.held.largest {
            return Ok(());
        }
        let mut counts = self.held.counts.lock();
        let of_connection = counts.of_connection.get(&self.connection).copied().unwrap_or(0);
        let of_certificate = counts.of_certificate.get(&self.certificate).copied().unwrap_or(0);
        if of_connection + message > PER_CONNECTION * self.held.largest
            || of_certificate + message > PER_CERTIFICATE * self.held.largest
        {
            let text = "this coordinator is busy: too many large requests are still being received";
            return Err(status::overloaded(text, RETRY_AFTER));
        }
        *counts.of_connection.entry(self.connection).or_default() += message;
        *counts.of_certificate.entry(self.certificate.clone()).or_default() += message;
        self.counted = message;
        Ok(())
    }

    fn release(&mut self) {
        if self.counted > 0 {
            let mut counts = self.held.counts.lock();
            give_back(&mut counts.of_connection, &self.connection, self.counted);
            give_back(&mut counts.of_certificate, &self.certificate, self.counted);
            self.counted = 0;
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.release();
    }
}

fn give_back<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: &K, bytes: usize) {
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
            let (mut meter, mut found) = (Meter::default(), Vec::new());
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
        let held = Arc::new(Held::new(LARGE));
        let share = |port: u16| Share {
            held: held.clone(),
            connection: ([10, 0, 0, 1], port).into(),
            certificate: "spiffe://here/operator/ann".into(),
            counted: 0,
        };
        let mut all = Vec::new();
        for port in 1..=4 {
            for nth in 0..=PER_CONNECTION {
                let mut one = share(port);
                assert_eq!(one.hold(LARGE).is_ok(), nth < PER_CONNECTION, "{port} {nth}");
                all.push(one);
            }
        }
        let mut more = share(5);
        assert!(more.hold(LARGE).is_err(), "the certificate has its share");
        assert!(more.hold(SMALL).is_ok() && more.hold(LARGE + 1).is_ok());
        all.truncate(1);
        assert!(more.hold(LARGE).is_ok());
        drop((more, all));
        let counts = held.counts.lock();
        assert!(counts.of_connection.is_empty() && counts.of_certificate.is_empty());
    }
}
