//! A TLS connection that another task can close, because the peer's certificate may be revoked
//! while the connection is open.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

use super::accept::OpenConnectionGuard;
use super::connection_slots::ConnectionSlotGuard;
use super::identity::PeerIdentity;
use super::registry::ConnectionRegistration;
use super::write_coalescing::CoalescingStream;

/// Closes one connection from another task. Waking the reader is enough, because hyper drives both
/// directions from one task, which always has a read pending.
#[derive(Debug, Default)]
pub(super) struct ConnectionKillSwitch {
    killed: AtomicBool,
    waker: AtomicWaker,
}

impl ConnectionKillSwitch {
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Release);
        self.waker.wake();
    }

    fn check(&self) -> io::Result<()> {
        if self.killed.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the peer's certificate is no longer accepted",
            ));
        }
        Ok(())
    }
}

/// An authenticated connection, accepted or dialled.
#[derive(Debug)]
pub struct Connection {
    stream: CoalescingStream<TlsStream<TcpStream>>,
    peer: PeerIdentity,
    kill: Arc<ConnectionKillSwitch>,
    _registered: ConnectionRegistration,
    _place: Option<(ConnectionSlotGuard, OpenConnectionGuard)>,
}

impl Connection {
    pub(super) fn new(
        stream: TlsStream<TcpStream>,
        peer: PeerIdentity,
        registered: ConnectionRegistration,
        place: Option<(ConnectionSlotGuard, OpenConnectionGuard)>,
    ) -> Self {
        let kill = registered.kill_switch();
        Self {
            stream: CoalescingStream::new(stream),
            peer,
            kill,
            _registered: registered,
            _place: place,
        }
    }

    /// The identity of the peer.
    pub fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    /// Returns the peer's address.
    pub fn addr(&self) -> SocketAddr {
        self.peer.addr
    }
}

impl Connected for Connection {
    type ConnectInfo = PeerIdentity;
    fn connect_info(&self) -> PeerIdentity {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Register the waker before checking the flag, so that a concurrent kill is not missed.
        self.kill.waker.register(cx.waker());
        self.kill.check()?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.kill.check()?;
        Pin::new(&mut self.stream).poll_write(cx, data)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.kill.check()?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.kill.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
