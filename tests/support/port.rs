//! Reserves a loopback port for a test, so that nothing else takes it while the test's server is
//! down.

use std::net::SocketAddr;

use tokio::net::TcpSocket;

/// A socket that is bound to a free port and never listens. Until it is dropped, the kernel assigns the port
/// to no other socket, but a server that sets `SO_REUSEADDR` can still listen on it.
pub struct ReservedPort(TcpSocket);

impl ReservedPort {
    /// Reserves a port that the kernel chooses.
    pub fn any() -> Self {
        let socket = TcpSocket::new_v4().expect("a new socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        socket.set_reuseaddr(true).expect("a TCP socket accepts SO_REUSEADDR");
        Self(socket)
    }

    /// The address for the server to listen on.
    pub fn address(&self) -> SocketAddr {
        self.0.local_addr().expect("the socket is bound")
    }
}
