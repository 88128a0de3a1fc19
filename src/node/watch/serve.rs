//! Serves watches without encoding each message once per watcher, as the generated gRPC servers
//! would.
//!
//! A wrapper intercepts the streaming call, and answers it with a codec that copies bytes that were
//! encoded once:
//!
//! ```text
//! let server = ElectionServiceServer::new(node.clone());
//! let server = Preencoded::new(server, "/regent.v1.ElectionService/Observe", handler);
//! Server::builder().add_service(server)
//! ```

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures::Stream;
use futures::future::BoxFuture;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{Grpc, NamedService, ServerStreamingService};
use tonic::{Request, Response, Status};
use tower::Service;

/// Handles one kind of watch call: authorizes the caller, brings the state up to date, and
/// subscribes.
pub trait WatchCall: Send + Sync + 'static {
    /// The protobuf type of the request.
    type RequestMessage: Message + Default + 'static;
    /// The stream of encoded responses.
    type EncodedStream: Stream<Item = Result<Bytes, Status>> + Send + 'static;
    /// Starts a watch for one request.
    fn watch(
        &self,
        request: Request<Self::RequestMessage>,
    ) -> BoxFuture<'static, Result<Self::EncodedStream, Status>>;
}

/// Wraps a gRPC service, and serves one of its streaming calls from messages that are already
/// encoded.
pub struct PreencodedStreamService<S, C> {
    inner: S,
    path: &'static str,
    call: Arc<C>,
}

impl<S: Clone, C> Clone for PreencodedStreamService<S, C> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), path: self.path, call: self.call.clone() }
    }
}

impl<S, C> PreencodedStreamService<S, C> {
    /// Intercepts calls to `path`, which has the form `/<package>.<service>/<method>`.
    pub fn new(inner: S, path: &'static str, call: C) -> Self {
        Self { inner, path, call: Arc::new(call) }
    }
}

impl<S: NamedService, C> NamedService for PreencodedStreamService<S, C> {
    const NAME: &'static str = S::NAME;
}

impl<S, C> Service<http::Request<Body>> for PreencodedStreamService<S, C>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
    C: WatchCall,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != self.path {
            return Box::pin(self.inner.call(request));
        }
        let call = WatchCallService(self.call.clone());
        Box::pin(async move {
            let mut grpc = Grpc::new(PreencodedCodec::<C::RequestMessage>::default());
            Ok(grpc.server_streaming(call, request).await)
        })
    }
}

struct WatchCallService<C>(Arc<C>);

impl<C: WatchCall> ServerStreamingService<C::RequestMessage> for WatchCallService<C> {
    type Response = Bytes;
    type ResponseStream = C::EncodedStream;
    type Future = BoxFuture<'static, Result<Response<C::EncodedStream>, Status>>;

    fn call(&mut self, request: Request<C::RequestMessage>) -> Self::Future {
        let watching = self.0.watch(request);
        Box::pin(async move { watching.await.map(Response::new) })
    }
}

/// A codec that decodes requests with prost, and copies already encoded responses unchanged.
struct PreencodedCodec<Ask>(PhantomData<fn() -> Ask>);

impl<Ask> Default for PreencodedCodec<Ask> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Ask: Message + Default + 'static> Codec for PreencodedCodec<Ask> {
    type Encode = Bytes;
    type Decode = Ask;
    type Encoder = PassthroughEncoder;
    type Decoder = RequestDecoder<Ask>;

    fn encoder(&mut self) -> PassthroughEncoder {
        PassthroughEncoder
    }
    fn decoder(&mut self) -> RequestDecoder<Ask> {
        RequestDecoder(PhantomData)
    }
}

struct PassthroughEncoder;

impl Encoder for PassthroughEncoder {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.reserve(item.len());
        to.put_slice(&item);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        // Watch messages are small and infrequent. An 8 KiB buffer for each of 20,000 watchers
        // would waste 160 MiB.
        BufferSettings::new(1024, 32 * 1024)
    }
}

struct RequestDecoder<Ask>(PhantomData<fn() -> Ask>);

impl<Ask: Message + Default> Decoder for RequestDecoder<Ask> {
    type Item = Ask;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Ask>, Status> {
        let bytes = from.copy_to_bytes(from.remaining());
        let invalid =
            |error| Status::invalid_argument(format!("cannot decode the request: {error}"));
        Ask::decode(bytes).map(Some).map_err(invalid)
    }
}
