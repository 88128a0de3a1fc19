//! In front of all services: details of refused calls in the form that the caller reads.
//!
//! Handlers know one form. Callers that expect gRPC's get it here, in the head of an answer or behind the
//! last message of a stream.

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

/// Puts a [`Translator`] in front of the routes.
#[derive(Clone, Copy, Debug)]
pub struct DetailsLayer;

impl<S> Layer<S> for DetailsLayer {
    type Service = ErrorDetailsTranslator<S>;
    fn layer(&self, inner: S) -> ErrorDetailsTranslator<S> {
        ErrorDetailsTranslator(inner)
    }
}

/// Translates what `S` answers.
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
        let translates = standard_errors::wants_standard(agent);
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
        // Better none than some that end the call with another code.
        None => headers.remove(DETAILS_HEADER),
    };
}

/// The body of an answer, whose last frame may hold a status.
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
