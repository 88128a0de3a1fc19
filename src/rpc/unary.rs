//! The one path of all unary RPCs through a generated server.
//!
//! tonic's server is generic over both messages, so each RPC would compile a copy of it. Here tonic sees only
//! bytes. `tests/generate/servers.rs` makes the generated servers call [`serve`].

use std::convert::Infallible;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::StdError;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

type Answer<'a, A> = BoxFuture<'a, Result<Response<A>, Status>>;
type Served = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

/// An RPC over bytes. It is called once.
struct Handler(Option<Box<dyn FnOnce(Request<Bytes>) -> Answer<'static, Bytes> + Send>>);

impl UnaryService<Bytes> for Handler {
    type Response = Bytes;
    type Future = Answer<'static, Bytes>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0.take().expect("a unary call has one request")(request)
    }
}

/// The codec of one RPC. As plain functions, its two halves are compiled in this crate and not in the node.
pub(crate) struct Messages<Q, A> {
    pub read: fn(Request<Bytes>) -> Result<Request<Q>, Status>,
    pub write: fn(Response<A>) -> Response<Bytes>,
}

pub(crate) fn read<Q: Message + Default>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    let message = Q::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Request::from_parts(metadata, extensions, message))
}

pub(crate) fn write<A: Message>(response: Response<A>) -> Response<Bytes> {
    response.map(|message| message.encode_to_vec().into())
}

/// Answers one request with `method` of `service`.
pub(crate) fn serve<T, Q, A, B>(
    grpc: Grpc<Raw>,
    request: http::Request<B>,
    service: Arc<T>,
    Messages { read, write }: Messages<Q, A>,
    method: fn(&T, Request<Q>) -> Answer<'_, A>,
) -> Served
where
    T: Send + Sync + 'static,
    Q: 'static,
    A: 'static,
    B: http_body::Body<Error: Into<StdError> + Send> + Send + 'static,
{
    let handler = move |request| -> Answer<'static, Bytes> {
        Box::pin(async move {
            let answer = method(&service, read(request)?);
            answer.await.map(write)
        })
    };
    over_bytes(grpc, request, Handler(Some(Box::new(handler))))
}

fn over_bytes<B>(mut grpc: Grpc<Raw>, request: http::Request<B>, handler: Handler) -> Served
where
    B: http_body::Body<Error: Into<StdError> + Send> + Send + 'static,
{
    Box::pin(async move { Ok(grpc.unary(handler, request).await) })
}

/// Passes the bytes of a message on unchanged.
#[derive(Clone)]
pub(crate) struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, body: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(body);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(512, 32 * 1024)
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        Encoder::buffer_settings(self)
    }
}
