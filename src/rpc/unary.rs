//! The shared code path of all unary RPCs in the generated servers.
//!
//! tonic's server is generic over the request and response types, so it would be compiled once per
//! RPC. Here it sees only bytes. `tests/support/generate/servers.rs` makes the generated servers call
//! [`serve`].

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use crate::codec::RawCodec;
use crate::method::{decode, encode};

type UnaryResponseFuture<'a, A> = BoxFuture<'a, Result<Response<A>, Status>>;
type HttpResponseFuture = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;
type BytesHandlerFn = Box<dyn FnOnce(Request<Bytes>) -> UnaryResponseFuture<'static, Bytes> + Send>;

/// A single-use RPC handler that takes and returns encoded bytes.
struct BytesHandler(Option<BytesHandlerFn>);

impl UnaryService<Bytes> for BytesHandler {
    type Response = Bytes;
    type Future = UnaryResponseFuture<'static, Bytes>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0.take().expect("a unary call has one request")(request)
    }
}

/// The decoder and encoder of one RPC. They are plain function pointers, so that they are compiled
/// in this crate and not in the coordinator's.
pub(crate) struct Messages<Q, A> {
    pub read: fn(Request<Bytes>) -> Result<Request<Q>, Status>,
    pub write: fn(Response<A>) -> Response<Bytes>,
}

pub(crate) fn read<Q: Message + Default>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(bytes)?))
}

pub(crate) fn write<A: Message>(response: Response<A>) -> Response<Bytes> {
    response.map(|message| encode(&message))
}

/// Serves one request by calling `method` on `service`.
pub(crate) fn serve<T, Q, A, B>(
    grpc: Grpc<RawCodec>,
    request: http::Request<B>,
    service: Arc<T>,
    Messages { read, write }: Messages<Q, A>,
    method: fn(&T, Request<Q>) -> UnaryResponseFuture<'_, A>,
) -> HttpResponseFuture
where
    T: Send + Sync + 'static,
    Q: 'static,
    A: 'static,
    B: http_body::Body<Error: Into<StdError> + Send> + Send + 'static,
{
    let handler = move |request| -> UnaryResponseFuture<'static, Bytes> {
        Box::pin(async move {
            let answer = method(&service, read(request)?);
            answer.await.map(write)
        })
    };
    serve_bytes(grpc, request, BytesHandler(Some(Box::new(handler))))
}

fn serve_bytes<B>(
    mut grpc: Grpc<RawCodec>,
    request: http::Request<B>,
    handler: BytesHandler,
) -> HttpResponseFuture
where
    B: http_body::Body<Error: Into<StdError> + Send> + Send + 'static,
{
    Box::pin(async move { Ok(grpc.unary(handler, request).await) })
}
