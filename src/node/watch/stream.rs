//! The response stream of one watcher: first its snapshot or replayed changes, then the live
//! changes from its mailbox.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::Stream;
use prost::Message;
use regent_rpc::pb::v1;
use tonic::Status;

use super::hub::WatchHubShared;
use super::mailbox::{MailboxPoll, WatchEndReason, Watcher};

/// A stream of encoded `ObserveResponse` or `WatchServicesResponse` messages, depending on the
/// topic. Dropping the stream ends the watch.
pub struct WatchStream {
    hub: Arc<WatchHubShared>,
    watcher: Arc<Watcher>,
}

impl WatchStream {
    pub(super) fn new(hub: Arc<WatchHubShared>, watcher: Arc<Watcher>) -> Self {
        Self { hub, watcher }
    }

    /// Decodes the messages, for the generated gRPC trait and for tests. Production serves the
    /// encoded messages directly (see [`super::serve`]).
    pub fn decoded<T: Message + Default>(self) -> DecodedStream<T> {
        DecodedStream::new(self)
    }

    /// Decodes the messages as responses of `ElectionService.Observe`.
    pub fn elections(self) -> DecodedStream<v1::ObserveResponse> {
        self.decoded()
    }

    /// Decodes the messages as responses of `TopologyService.WatchServices`.
    pub fn services(self) -> DecodedStream<v1::WatchServicesResponse> {
        self.decoded()
    }
}

impl Stream for WatchStream {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // A watcher that was ended while it read its snapshot gets the error immediately, because
        // the rest of the snapshot has been freed.
        self.watcher.register(cx.waker());
        match self.watcher.take_next() {
            MailboxPoll::Message(bytes) => Poll::Ready(Some(Ok(bytes))),
            MailboxPoll::Ended(why) => Poll::Ready(Some(Err(why.status()))),
            MailboxPoll::Over => Poll::Ready(None),
            MailboxPoll::Nothing => Poll::Pending,
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.hub.unregister_watcher(&self.watcher);
        // The hub may keep a reference to the watcher a little longer, so free its unread messages
        // now.
        self.watcher.end(WatchEndReason::Closing);
    }
}

/// A stream adapter that decodes the messages of a watch.
pub struct DecodedStream<T, S = WatchStream> {
    stream: S,
    message: PhantomData<fn() -> T>,
}

impl<T, S> DecodedStream<T, S> {
    /// Wraps a stream of encoded messages.
    pub fn new(stream: S) -> Self {
        Self { stream, message: PhantomData }
    }
}

impl<T, S> Stream for DecodedStream<T, S>
where
    T: Message + Default,
    S: Stream<Item = Result<Bytes, Status>> + Unpin,
{
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let decode = |bytes: Bytes| {
            T::decode(bytes).map_err(|error| Status::internal(format!("a message: {error}")))
        };
        Pin::new(&mut self.stream).poll_next(cx).map(|item| item.map(|got| got.and_then(decode)))
    }
}
