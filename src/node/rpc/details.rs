//! Middleware that converts error details into the format that the caller understands.
//!
//! Handlers produce only Regent's own format. For callers that expect the standard gRPC format,
//! this layer converts the details in the response headers or trailers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either};
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use regent_rpc::convert::standard_errors;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{Binary, MetadataValue};
use tower::{Layer, Service};

const DETAILS_HEADER: &str = "grpc-status-details-bin";

/// Wraps the gRPC services in a [`ErrorDetailsTranslator`].
#[derive(Clone, Copy, Debug)]
pub struct ErrorDetailsLayer;

impl<S> Layer<S> for ErrorDetailsLayer {
    type Service = ErrorDetailsTranslator<S>;
    fn layer(&self, inner: S) -> ErrorDetailsTranslator<S> {
        ErrorDetailsTranslator(inner)
    }
}

/// Converts the error details in the responses of `S` to the standard gRPC format, if the caller
/// expects it.
#[derive(Clone, Debug)]
pub struct ErrorDetailsTranslator<S>(S);

impl<S> Service<Request<Body>> for ErrorDetailsTranslator<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let agent = request.headers().get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        let translates = standard_errors::expects_standard_details(agent);
        let answer = self.0.call(request);
        if !translates {
            return Either::Left(answer);
        }
        let translated = answer.map(|answer| {
            let mut answer = answer?;
            translate(answer.headers_mut());
            Ok(answer.map(|body| Body::new(TranslatedBody(body))))
        });
        Either::Right(translated.boxed())
    }
}

/// Replaces the details of a status, if there are any.
fn translate(headers: &mut HeaderMap) {
    if !headers.contains_key(DETAILS_HEADER) {
        return;
    }
    let details = Status::from_header_map(headers)
        .as_ref()
        .and_then(standard_errors::encode_standard_details);
    let value = details.and_then(|details| {
        let encoded = MetadataValue::<Binary>::from_bytes(&details);
        HeaderValue::from_bytes(encoded.as_encoded_bytes()).ok()
    });
    match value {
        Some(value) => headers.insert(DETAILS_HEADER, value),
        // Drop details that cannot be converted, because the client could misread them as another
        // status code.
        None => headers.remove(DETAILS_HEADER),
    };
}

/// A response body that converts the error details in its trailers.
struct TranslatedBody(Body);

impl HttpBody for TranslatedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut frame = ready!(Pin::new(&mut self.0).poll_frame(cx));
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            translate(trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
