//! Defines the RPCs of `regent.v1` as typed constants, and makes a single attempt to call one on
//! one coordinator.
//!
//! Requests are encoded before they reach tonic, so that tonic's generic client is compiled once
//! and not once per RPC.

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
pub use prost::Message;
use tonic::client::Grpc;
use tonic::codec::{Codec, Decoder};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::codec::{RawCodec, SmallBufferCodec};
use crate::limits::MAX_RESPONSE_BYTES;
use crate::pb::v1;

include!("generated/methods.rs");

/// The future of a single attempt to call an RPC.
pub type Attempt<T> = BoxFuture<'static, Result<Response<T>, Status>>;

/// An RPC with request type `Q` and response type `A`.
#[derive(Debug)]
pub struct Method<Q, A> {
    /// The gRPC path, such as `/regent.v1.ClusterService/Status`.
    pub path: &'static str,
    types: PhantomData<fn(Q) -> A>,
}

impl<Q, A> Copy for Method<Q, A> {}

impl<Q, A> Clone for Method<Q, A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, A> Method<Q, A> {
    const fn new(path: &'static str) -> Self {
        Self { path, types: PhantomData }
    }
}

impl<Q: Message, A: Message + Default + 'static> Method<Q, A> {
    /// Calls the RPC once on one coordinator, with the coordinator's default deadline. The caller
    /// must apply its own timeout.
    pub fn call(self, channel: Channel, request: &Q) -> Attempt<A> {
        self.call_within(channel, request, None)
    }

    /// Calls the RPC once, and tells the coordinator to give up after `left`.
    pub fn call_within(self, channel: Channel, request: &Q, left: Option<Duration>) -> Attempt<A> {
        let attempt = send(channel, self.path, encode(request), left);
        Box::pin(async { decode(attempt.await?.into_inner()).map(Response::new) })
    }
}

impl<Q: Message, A: Message + Default + Clone + 'static> Method<Q, Streaming<A>> {
    /// Opens a server-streaming RPC on one coordinator.
    pub fn open(self, channel: Channel, request: &Q) -> Attempt<Streaming<A>> {
        let (path, request) = (PathAndQuery::from_static(self.path), Request::new(encode(request)));
        let codec = EncodedRequestCodec(SmallBufferCodec::<(), A>::default().decoder());
        Box::pin(async move {
            ready_client(channel).await?.server_streaming(request, path, codec).await
        })
    }
}

pub(crate) fn encode<Q: Message>(request: &Q) -> Bytes {
    request.encode_to_vec().into()
}

pub(crate) fn decode<A: Message + Default>(answer: Bytes) -> Result<A, Status> {
    A::decode(answer).map_err(|error| Status::internal(error.to_string()))
}

/// Sends an encoded unary request as an ordinary gRPC call, without multiplexing.
pub(crate) fn send(
    channel: Channel,
    path: &'static str,
    body: Bytes,
    left: Option<Duration>,
) -> Attempt<Bytes> {
    let mut request = Request::new(body);
    if let Some(left) = left {
        request.set_timeout(left);
    }
    let path = PathAndQuery::from_static(path);
    Box::pin(async move { ready_client(channel).await?.unary(request, path, RawCodec).await })
}

async fn ready_client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    Ok(grpc)
}

/// A codec that sends an already encoded request, and decodes responses with `D`.
struct EncodedRequestCodec<D>(D);

impl<D: Decoder<Error = Status, Item: Send> + Clone + Send + 'static> Codec
    for EncodedRequestCodec<D>
{
    type Encode = Bytes;
    type Decode = D::Item;
    type Encoder = RawCodec;
    type Decoder = D;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> D {
        self.0.clone()
    }
}
