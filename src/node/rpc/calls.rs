//! Middleware for client-facing services. It assigns each call a request id, counts its outcome,
//! and logs a refusal or failure once, with the id that the caller also sees.
//!
//! Calls between coordinators bypass it, because they are numerous and result from client calls. A
//! stream is counted when it starts.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::uri::PathAndQuery;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::Service;
use tracing::Instrument as _;
use tracing::instrument::Instrumented;

use crate::http::Metrics;
use crate::http::metrics::CallOutcomeLabel;
use crate::telemetry::request::{
    CallFrequency, REQUEST_ID_HEADER, RequestId, trace_linked_call_span, with_request_id_sync,
};

/// Wraps a gRPC service to give its calls request ids, count them, and log failures.
#[derive(Clone)]
pub struct InstrumentedService<S> {
    inner: S,
    call_rate: CallFrequency,
    metrics: Arc<Metrics>,
}

impl<S> InstrumentedService<S> {
    /// Wraps `inner`. `call_rate` specifies whether its calls are frequent or rare, for tracing.
    pub fn of(inner: S, call_rate: CallFrequency, metrics: Arc<Metrics>) -> Self {
        Self { inner, call_rate, metrics }
    }
}

impl<S: NamedService> NamedService for InstrumentedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for InstrumentedService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Unpin,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = InstrumentedCall<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let id = RequestId::from_headers(request.headers());
        let span = trace_linked_call_span(self.call_rate, &id, &request);
        // This clone shares the request's buffer.
        let method = request.uri().path_and_query().cloned();
        // Inside the span, because some services begin their work before they are polled.
        let inner = span.in_scope(|| self.inner.call(request)).instrument(span.clone());
        InstrumentedCall { inner, id, method, counted: CallOutcomeRecorder::begin(&self.metrics) }
    }
}

/// Counts a call exactly once: by its response, or as abandoned if it is dropped first.
pub struct CallOutcomeRecorder {
    metrics: Arc<Metrics>,
    answered: bool,
}

impl CallOutcomeRecorder {
    /// Starts tracking a call.
    pub fn begin(metrics: &Arc<Metrics>) -> Self {
        Self { metrics: metrics.clone(), answered: false }
    }

    /// Counts the call under the outcome for `code`.
    pub fn record_response(&mut self, code: Code) {
        self.answered = true;
        self.metrics.requests.inc(code.into());
    }
}

impl Drop for CallOutcomeRecorder {
    fn drop(&mut self) {
        if !self.answered {
            self.metrics.requests.inc(CallOutcomeLabel::Abandoned);
        }
    }
}

/// Logs a failed or refused call. Errors that every caller gets during an election, or that the
/// caller caused, are logged only at debug level.
pub fn log_failure(id: &RequestId, method: &str, status: &Status) {
    let (code, why) = (status.code(), status.message());
    match code {
        // tonic reports this when a caller disconnects between its headers and its message.
        Code::Internal if why == "Missing request message." => {
            tracing::debug!(%id, method, "a client disconnected before it sent its request");
        }
        Code::Internal | Code::Unknown | Code::DataLoss => {
            tracing::error!(%id, method, ?code, why, "a call failed");
        }
        Code::PermissionDenied | Code::Unauthenticated => {
            tracing::warn!(%id, method, ?code, why, "a call was refused");
        }
        _ => tracing::debug!(%id, method, ?code, why, "a call was refused"),
    }
}

/// The response future of one instrumented call.
pub struct InstrumentedCall<F> {
    inner: Instrumented<F>,
    id: RequestId,
    method: Option<PathAndQuery>,
    counted: CallOutcomeRecorder,
}

impl<F> Future for InstrumentedCall<F>
where
    F: Future<Output = Result<http::Response<Body>, Infallible>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { inner, id, .. } = &mut *self;
        let polled = with_request_id_sync(id, || Pin::new(inner).poll(cx));
        let Ok(mut response) = ready!(polled);
        // A failed call has its status in the headers. A successful one has it in the trailers.
        let failed = Status::from_header_map(response.headers()).filter(|s| s.code() != Code::Ok);
        self.counted.record_response(failed.as_ref().map_or(Code::Ok, Status::code));
        if let Some(status) = &failed {
            let method = self.method.as_ref().map_or("", PathAndQuery::path);
            self.inner.span().in_scope(|| log_failure(&self.id, method, status));
        }
        if failed.is_some() || matches!(self.id, RequestId::Theirs(_)) {
            response.headers_mut().insert(REQUEST_ID_HEADER, self.id.to_header());
        }
        Poll::Ready(Ok(response))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::BoxFuture;

    /// Answers each call with the status of its `x-code`, or never.
    #[derive(Clone)]
    struct Answering;

    impl Service<http::Request<Body>> for Answering {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            let code = request.headers().get("x-code").and_then(|c| c.to_str().ok()?.parse().ok());
            Box::pin(async move {
                tracing::info!("at work");
                match code {
                    None => std::future::pending().await,
                    Some(0) => Ok(http::Response::new(Body::empty())),
                    Some(code) => Ok(Status::new(Code::from_i32(code), "told so").into_http()),
                }
            })
        }
    }

    fn ask(code: Option<i32>, id: Option<&str>) -> http::Request<Body> {
        let request = http::Request::builder().uri("/regent.v1.Any/Call");
        let request = code.iter().fold(request, |r, code| r.header("x-code", *code));
        let request = id.iter().fold(request, |r, id| r.header(REQUEST_ID_HEADER, *id));
        request.body(Body::empty()).expect("a request")
    }

    #[tokio::test]
    async fn every_call_is_counted_once_by_how_it_was_answered() {
        let metrics = Arc::new(Metrics::new());
        let mut calls =
            InstrumentedService::of(Answering, CallFrequency::Frequent, metrics.clone());
        for code in [Code::Ok, Code::NotFound, Code::NotFound, Code::Unavailable] {
            let answered = calls.call(ask(Some(code as i32), None)).await;
            assert!(answered.is_ok());
        }
        drop(calls.call(ask(None, None)));
        let text = metrics.render();
        for (kind, count) in [("ok", 1), ("refused", 2), ("error", 1), ("abandoned", 1)] {
            let line = format!("regent_rpc_requests_count_total{{kind=\"{kind}\"}} {count}\n");
            assert!(text.contains(&line), "{kind}: {text}");
        }
    }

    /// What is logged at `info` and above.
    #[derive(Clone, Default)]
    struct Lines(Arc<parking_lot::Mutex<Vec<u8>>>);

    impl std::io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// The lines that one call leaves behind.
    async fn logged(call_rate: CallFrequency, code: Code) -> Vec<String> {
        let mut calls = InstrumentedService::of(Answering, call_rate, Arc::new(Metrics::new()));
        lines_of(async {
            assert!(calls.call(ask(Some(code as i32), Some("deploy-42"))).await.is_ok())
        })
        .await
    }

    #[tokio::test]
    async fn a_caller_that_leaves_before_its_message_is_no_error_of_the_node() {
        let lines = async |why: &str| {
            let id = RequestId::from_headers(&http::HeaderMap::new());
            lines_of(async { log_failure(&id, "/a/b", &Status::internal(why)) }).await
        };
        assert!(lines("Missing request message.").await.is_empty());
        assert!(lines("anything else").await[0].contains("ERROR"));
    }

    async fn lines_of(work: impl Future<Output = ()>) -> Vec<String> {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::INFO)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        // While there is but one subscriber, whether a line is wanted at all is asked of the thread
        // that comes by first, and remembered for all: a test on another thread has none, and says no.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let _guard = tracing::subscriber::set_default(subscriber);
        work.await;
        let text = String::from_utf8(lines.0.lock().clone()).expect("text");
        text.lines().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn a_rare_call_shows_its_id_in_every_line_and_a_frequent_one_where_it_fails() {
        let rare = logged(CallFrequency::Rare, Code::Ok).await;
        assert!(rare.len() == 1 && rare[0].contains("id=deploy-42"), "{rare:?}");
        let fine = logged(CallFrequency::Frequent, Code::Ok).await;
        assert!(fine.len() == 1 && !fine[0].contains("deploy-42"), "{fine:?}");
        for (code, level) in [(Code::Internal, "ERROR"), (Code::PermissionDenied, "WARN")] {
            let failed = logged(CallFrequency::Frequent, code).await;
            assert_eq!(failed.len(), 2, "{failed:?}");
            assert!(failed[1].contains(level) && failed[1].contains("id=deploy-42"), "{failed:?}");
        }
        // An election makes thousands of these a second.
        assert_eq!(logged(CallFrequency::Frequent, Code::Unavailable).await.len(), 1);
    }

    #[tokio::test]
    async fn an_answer_that_says_no_carries_the_id_and_a_good_one_the_id_that_was_sent() {
        let mut calls =
            InstrumentedService::of(Answering, CallFrequency::Rare, Arc::new(Metrics::new()));
        for (code, sent, carried) in [
            (Code::Ok, None, false),
            (Code::Ok, Some("deploy-42"), true),
            (Code::NotFound, Some("deploy-42"), true),
            (Code::NotFound, None, true),
        ] {
            let Ok(answer) = calls.call(ask(Some(code as i32), sent)).await;
            let id = answer.headers().get(REQUEST_ID_HEADER).map(|id| id.to_str().expect("plain"));
            assert_eq!(id.is_some(), carried, "{code:?} {sent:?}");
            if let Some(sent) = sent {
                assert_eq!(id, Some(sent));
            }
        }
    }
}
