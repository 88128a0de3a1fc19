//! Assigns a request id to every client call. The id appears in the response and in all log lines
//! that the call causes, so that a user's error can be matched with the logs.
//!
//! A caller may supply its own id. Because the id is logged, it is accepted only if it is short and
//! has no special characters.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use regent_core::id::NodeId;
use regent_rpc::tls::PeerIdentity;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The header (gRPC metadata) that carries the request id in requests and responses.
pub const REQUEST_ID_HEADER: HeaderName =
    HeaderName::from_static(regent_rpc::calls::REQUEST_ID_METADATA_KEY);
/// The `tracing` target of request spans. The log filter `regent::request=debug` also shows the
/// spans of frequent calls.
pub const REQUEST_SPAN_TARGET: &str = "regent::request";

/// Maximum length of a caller's request id, which is enough for a UUID with a prefix.
const MAX_ID_BYTES: usize = 64;

/// Identifies one call in the logs. Creating and cloning an id does not allocate.
#[derive(Clone, Debug)]
pub enum RequestId {
    /// An id that the caller supplied and that passed validation.
    Theirs(HeaderValue),
    /// A random id that this process generated.
    Ours(u64),
}

impl RequestId {
    /// Returns the caller's request id if it is safe to log, and otherwise a new random id.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let sent = headers.get(&REQUEST_ID_HEADER).filter(|id| is_safe_to_log(id.as_bytes()));
        sent.map_or_else(Self::generate, |id| Self::Theirs(id.clone()))
    }

    /// Returns `id`, which arrived inside a message, if it is safe to log, and otherwise a new
    /// random id.
    pub fn from_message_field(id: &str) -> Self {
        match HeaderValue::try_from(id) {
            Ok(id) if is_safe_to_log(id.as_bytes()) => Self::Theirs(id),
            _ => Self::generate(),
        }
    }

    fn generate() -> Self {
        Self::Ours(rand::random())
    }

    /// Returns the id as a header value for the response.
    pub fn to_header(&self) -> HeaderValue {
        match self {
            Self::Theirs(id) => id.clone(),
            Self::Ours(_) => HeaderValue::try_from(self.to_string())
                .expect("hexadecimal digits are a header value"),
        }
    }
}

fn is_safe_to_log(id: &[u8]) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    !id.is_empty() && id.len() <= MAX_ID_BYTES && id.iter().all(plain)
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Theirs(id) => f.write_str(id.to_str().unwrap_or_default()),
            Self::Ours(id) => write!(f, "{id:016x}"),
        }
    }
}

tokio::task_local! {
    static CURRENT_REQUEST_ID: RequestId;
}

/// Returns the id of the call that this task is serving, or `None` in background work.
pub fn current_request_id() -> Option<RequestId> {
    CURRENT_REQUEST_ID.try_with(RequestId::clone).ok()
}

/// Runs the future `work` with `id` as the request id that [`current_request_id`] returns.
pub fn with_request_id<F: Future>(id: RequestId, work: F) -> impl Future<Output = F::Output> {
    CURRENT_REQUEST_ID.scope(id, work)
}

/// Runs the synchronous function `work` with `id` as the current request id.
pub fn with_request_id_sync<T>(id: &RequestId, work: impl FnOnce() -> T) -> T {
    CURRENT_REQUEST_ID.sync_scope(id.clone(), work)
}

/// How often a gRPC service is called, which determines the log level of its request spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFrequency {
    /// Calls from operators and their tools. Each call gets a span at `info` level.
    Rare,
    /// Thousands of calls per second. They get spans only if [`REQUEST_SPAN_TARGET`] is logged at
    /// `debug` level or traced.
    Frequent,
}

/// Creates a span for one call, with its method, request id and caller. The span joins the caller's
/// trace if the request has a W3C `traceparent` header. This costs almost nothing if spans are
/// neither logged nor traced.
pub fn trace_linked_call_span<B>(
    frequency: CallFrequency,
    id: &RequestId,
    request: &http::Request<B>,
) -> tracing::Span {
    let span = call_span(frequency, id, request.uri().path(), request.extensions().get());
    if !span.is_disabled() && request.headers().contains_key("traceparent") {
        let parent = TraceContextPropagator::new().extract(&HeaderExtractor(request.headers()));
        // Fails only when no trace layer is set up, and then there is nothing to link.
        let _ = span.set_parent(parent);
    }
    span
}

/// Creates a span for one call by `peer`, without linking it to the caller's trace.
pub fn call_span(
    frequency: CallFrequency,
    id: &RequestId,
    method: &str,
    peer: Option<&PeerIdentity>,
) -> tracing::Span {
    let caller = || CallerDisplay(peer);
    match frequency {
        CallFrequency::Rare => tracing::info_span!(
            target: REQUEST_SPAN_TARGET, "request", method, %id, caller = %caller()
        ),
        CallFrequency::Frequent => tracing::debug_span!(
            target: REQUEST_SPAN_TARGET, "request", method, %id, caller = %caller()
        ),
    }
}

/// Creates a span for a log entry that coordinator `from` forwarded while it served the call `id`.
pub fn forwarded_span(id: &RequestId, from: NodeId) -> tracing::Span {
    tracing::debug_span!(target: REQUEST_SPAN_TARGET, "forwarded", %id, %from)
}

/// Formats the caller's identity for a log line.
struct CallerDisplay<'a>(Option<&'a PeerIdentity>);

impl fmt::Display for CallerDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(PeerIdentity { principal: Ok(principal), .. }) => principal.fmt(f),
            Some(peer) => f.write_str(&peer.spiffe),
            None => Ok(()),
        }
    }
}

struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }
    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_for(sent: &'static str) -> String {
        let mut headers = HeaderMap::new();
        headers.insert(REQUEST_ID_HEADER, HeaderValue::from_static(sent));
        let id = RequestId::from_headers(&headers);
        assert_eq!(id.to_header().to_str().expect("plain"), id.to_string());
        id.to_string()
    }

    #[tokio::test]
    async fn what_runs_on_behalf_of_a_call_knows_its_id() {
        assert!(current_request_id().is_none());
        let work = async {
            tokio::task::yield_now().await;
            current_request_id().map(|id| id.to_string())
        };
        let reported = with_request_id(RequestId::from_message_field("deploy-42"), work).await;
        assert_eq!(reported.as_deref(), Some("deploy-42"));
        let reported = with_request_id_sync(&RequestId::Ours(7), current_request_id);
        assert_eq!(reported.map(|id| id.to_string()).as_deref(), Some("0000000000000007"));
        assert!(current_request_id().is_none());
    }

    #[test]
    fn a_plain_id_is_kept_and_anything_else_is_replaced() {
        assert_eq!(id_for("deploy-42.a_b"), "deploy-42.a_b");
        for bad in ["", "two words", "quote\"", "a=b;c"] {
            let id = id_for(bad);
            assert_ne!(id, bad);
            assert_eq!(id.len(), 16);
        }
        let long: &'static str = Box::leak("x".repeat(MAX_ID_BYTES + 1).into_boxed_str());
        assert_eq!(id_for(long).len(), 16);
    }
}
