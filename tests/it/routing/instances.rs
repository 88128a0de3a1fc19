//! The two listeners that a simulated instance runs in addition to its agent: one for health checks
//! and one for client sessions.

use std::net::SocketAddr;

use regent_core::id::InstanceName;
use regent_lab::simulated::SimulatedInstance;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Answers health checks as the agent of `one` does: `/primary` by whether it leads, all else with
/// yes. HAProxy's agent-check hears the same.
pub async fn answer_checks(listener: TcpListener, one: SimulatedInstance) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(answer(stream, one.clone()));
    }
}

async fn answer(mut stream: TcpStream, one: SimulatedInstance) -> std::io::Result<()> {
    let mut asked = Vec::new();
    loop {
        while !asked.ends_with(b"\r\n\r\n") {
            if stream.read_buf(&mut asked).await? == 0 {
                return Ok(());
            }
            // HAProxy's agent-check.
            if asked == b"write\n" || asked == b"read\n" {
                let up = asked == b"read\n" || one.is_writable();
                return stream.write_all(if up { b"up 100%\n" } else { b"down\n" }).await;
            }
        }
        let is_primary = asked.starts_with(b"GET /primary");
        let code = if is_primary && !one.is_writable() { 503 } else { 200 };
        let answer = format!("HTTP/1.1 {code} -\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(answer.as_bytes()).await?;
        asked.clear();
    }
}

/// Greets each client with the name of the instance, and holds the session.
pub async fn serve_sessions(listener: TcpListener, name: InstanceName) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let name = name.clone();
        tokio::spawn(async move {
            stream.write_all(name.as_str().as_bytes()).await?;
            // Until the client goes.
            stream.read(&mut [0]).await
        });
    }
}

/// Where a listener is.
pub fn address(listener: &TcpListener) -> SocketAddr {
    listener.local_addr().unwrap()
}
