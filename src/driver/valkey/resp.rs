//! A blocking client for RESP2, the Valkey wire protocol, in which every operation is limited by a
//! deadline.
//!
//! A connection must not be reused after a timeout, because the late reply would be mistaken for
//! the reply to the next command.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SendFlags, SocketAddrUnix, SocketType};

use super::error::{Error, Result};

/// Maximum size of a reply. The largest expected reply is `CLIENT LIST`, with about 500 bytes
/// per client.
const MAX_REPLY_BYTES: u64 = 64 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(left) }
}

/// Sleeps for one poll interval. Returns false if too little time remains before `deadline` for
/// another poll.
pub fn wait_for_next_poll(deadline: Instant) -> bool {
    thread::sleep(POLL_INTERVAL);
    Instant::now() + POLL_INTERVAL < deadline
}

struct DeadlineSocket {
    fd: OwnedFd,
    deadline: Instant,
}

impl Read for DeadlineSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        set_socket_timeout(&self.fd, Timeout::Recv, Some(time_left(self.deadline)?))?;
        Ok(rustix::io::read(&self.fd, into)?)
    }
}

impl Write for DeadlineSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        set_socket_timeout(&self.fd, Timeout::Send, Some(time_left(self.deadline)?))?;
        Ok(rustix::net::send(&self.fd, bytes, SendFlags::NOSIGNAL)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct RespConnection {
    socket: BufReader<DeadlineSocket>,
    awaits_reply: bool,
}

impl RespConnection {
    fn new(fd: OwnedFd, deadline: Instant) -> Self {
        Self { socket: BufReader::new(DeadlineSocket { fd, deadline }), awaits_reply: false }
    }

    pub fn connect_unix(path: &Path, deadline: Instant) -> io::Result<Self> {
        let fd = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
        // Without this timeout, the full accept queue of a frozen server would block the driver.
        set_socket_timeout(&fd, Timeout::Send, Some(time_left(deadline)?))?;
        rustix::net::connect(&fd, &SocketAddrUnix::new(path)?)?;
        Ok(Self::new(fd, deadline))
    }

    /// Connects to `address`, trying each IP address of the host. Fails with [`Error::Down`] only
    /// if all of them refuse the connection.
    pub fn connect_tcp(address: &str, deadline: Instant) -> Result<Self> {
        let (all, mut failure) = (resolve(address, deadline)?, Error::Down);
        for (nth, one) in all.iter().enumerate() {
            let share = time_left(deadline)? / (all.len() - nth) as u32;
            match TcpStream::connect_timeout(one, share).map_err(Error::from) {
                Ok(stream) => return Ok(Self::new(stream.into(), deadline)),
                Err(Error::Down) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    pub fn is_reusable(&self) -> bool {
        !self.awaits_reply
    }

    pub fn deadline(&self) -> Instant {
        self.socket.get_ref().deadline
    }

    pub fn set_deadline(&mut self, deadline: Instant) {
        self.socket.get_mut().deadline = deadline;
    }

    /// Sends a command, and leaves its reply unread.
    pub fn send(&mut self, words: &[&str]) -> Result {
        if std::mem::replace(&mut self.awaits_reply, true) {
            return Err(Error::Silent);
        }
        let mut bytes = format!("*{}\r\n", words.len());
        bytes.extend(words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())));
        Ok(self.socket.get_mut().write_all(bytes.as_bytes())?)
    }

    /// Runs a command. The reply is flattened: nil has no element, and a scalar has one.
    pub fn run(&mut self, words: &[&str]) -> Result<Vec<String>> {
        // A server at `maxclients` sends its error and closes, perhaps before the command is sent.
        match self.send(words) {
            Ok(()) | Err(Error::Closed) => {}
            Err(error) => return Err(error),
        }
        let reply = read_reply(&mut self.socket)?;
        self.awaits_reply = false;
        reply.map_err(|reply| Error::Reply { command: words[0].into(), reply })
    }

    /// Runs a command, and returns the last element of its reply.
    pub fn run_for_text(&mut self, words: &[&str]) -> Result<String> {
        Ok(self.run(words)?.pop().unwrap_or_default())
    }

    pub fn config_get(&mut self, setting: &str) -> Result<String> {
        self.run_for_text(&["CONFIG", "GET", setting])
    }

    pub fn config_set(&mut self, setting: &str, value: &str) -> Result {
        self.run(&["CONFIG", "SET", setting, value]).map(drop)
    }
}

/// Runs `work` on the cached connection, and retries on a new connection if the server has closed
/// it. `work` must be safe to repeat.
pub fn with_cached_connection<T>(
    kept: &mut Option<RespConnection>,
    deadline: Instant,
    connect: impl Fn() -> Result<RespConnection>,
    mut work: impl FnMut(&mut RespConnection) -> Result<T>,
) -> Result<T> {
    loop {
        let result = kept.take().map_or_else(&connect, Ok).and_then(|mut connection| {
            connection.set_deadline(deadline);
            let result = work(&mut connection);
            *kept = Some(connection).filter(RespConnection::is_reusable);
            result
        });
        if !matches!(result, Err(Error::Closed)) || !wait_for_next_poll(deadline) {
            return result;
        }
    }
}

/// Resolves a name in a thread, because the system's resolver takes no deadline.
fn resolve(address: &str, deadline: Instant) -> Result<Vec<SocketAddr>> {
    if let Ok(numeric) = address.parse() {
        return Ok(vec![numeric]);
    }
    let (name, (result_tx, result_rx)) = (address.to_owned(), mpsc::channel());
    thread::Builder::new().spawn(move || drop(result_tx.send(name.to_socket_addrs())))?;
    let found = result_rx.recv_timeout(time_left(deadline)?).ok().and_then(io::Result::ok);
    found.map(Iterator::collect).ok_or_else(|| Error::other(format!("cannot resolve {address}")))
}

/// Reads one reply. The outer error is an I/O or protocol failure, and the inner error is an error
/// reply from the server.
fn read_reply(from: impl BufRead) -> Result<std::result::Result<Vec<String>, String>> {
    let malformed = || Error::other("the server's reply is not RESP2");
    let mut from = from.take(MAX_REPLY_BYTES);
    let (mut elements, mut refusal, mut missing_count) = (Vec::new(), None, 1_u64);
    while missing_count > 0 {
        missing_count -= 1;
        let mut line = String::new();
        from.read_line(&mut line)?;
        let line = line.strip_suffix("\r\n").ok_or(Error::Closed)?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(malformed)?;
        let length = || rest.parse::<u32>().map(u64::from).map_err(|_| malformed());
        match kind {
            "+" | ":" => elements.push(rest.to_owned()),
            "-" => refusal = Some(rest.to_owned()),
            "$" | "*" if rest == "-1" => {}
            "*" => missing_count += length()?,
            "$" => {
                let mut bytes = Vec::new();
                from.by_ref().take(length()?).read_to_end(&mut bytes)?;
                from.read_exact(&mut [0; 2])?;
                elements.push(String::from_utf8_lossy(&bytes).into_owned());
            }
            _ => return Err(malformed()),
        }
    }
    Ok(refusal.map_or(Ok(elements), Err))
}

/// Splits `host:port` or `[host]:port`.
pub fn split_address(address: &str) -> Result<(&str, &str)> {
    let is_valid = |(host, port): &(&str, &str)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|it| it > 0)
    };
    let parts = address.rsplit_once(':').filter(is_valid);
    let (host, port) =
        parts.ok_or_else(|| Error::other(format!("{address:?} is not host:port")))?;
    Ok((host.trim_matches(['[', ']']), port))
}

pub fn join_address(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_flattened_and_each_truncation_of_it_is_an_error() {
        let bytes = b"*3\r\n:7\r\n$-1\r\n*1\r\n$4\r\na\r\nb\r\n";
        assert_eq!(read_reply(&bytes[..]).expect("whole"), Ok(vec!["7".into(), "a\r\nb".into()]));
        assert!((0..bytes.len()).all(|end| read_reply(&bytes[..end]).is_err()));
    }

    #[test]
    fn an_address_comes_back_as_it_was_given() {
        for address in ["[::1]:6379", "127.0.0.1:1", "cache.example:6379"] {
            let (host, port) = split_address(address).expect("valid");
            assert_eq!(join_address(host, port), address);
        }
        assert!(["NO:ONE", "host", ":1", "host:0"].iter().all(|it| split_address(it).is_err()));
    }
}
