//! A minimal client for PostgreSQL's streaming replication protocol, which the SQL driver does not
//! support.
//!
//! It does what SQL cannot. For example, SQL creates a slot only at the current LSN, whereas a
//! replication client can set a slot to any LSN by reporting it as flushed. Such a connection
//! counts against `max_wal_senders` and not `max_connections`.

use std::io;

use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use regent_core::role::Lsn;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};

use crate::orders::{CopySourceServer, Secret};
use crate::postgres::auth::passfile;
use crate::postgres::auth::ssl::VerifyingConnector;
use crate::postgres::auth::unchecked::unverified_connector;
use crate::postgres::connection::link;
use crate::postgres::names::REPLICATION_ROLE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::pg_control;

const PROTOCOL_VERSION: i32 = 3 << 16;
pub(crate) const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// Maximum accepted message size. It exceeds any expected reply, since WAL arrives in messages of
/// 128 KiB.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

trait DuplexIo: AsyncRead + AsyncWrite + Unpin + Send + Sync {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> DuplexIo for T {}

/// A connection that uses the streaming replication protocol.
pub(crate) struct ReplicationClient(Box<dyn DuplexIo>);

fn protocol_error(what: &str) -> io::Error {
    io::Error::other(what.to_owned())
}

/// Parses an `ErrorResponse`, in which each field is a type byte followed by a zero-terminated
/// string.
fn parse_error_response(body: &[u8]) -> io::Error {
    let field = |letter| body.split(|byte| *byte == 0).find_map(|it| it.strip_prefix(&[letter]));
    let kind = match field(b'C') {
        Some(b"42710") => io::ErrorKind::AlreadyExists,
        // cannot_connect_now: the server is starting or shutting down.
        Some(b"57P03") => io::ErrorKind::ResourceBusy,
        Some(b"58P01") => io::ErrorKind::NotFound,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, String::from_utf8_lossy(field(b'M').unwrap_or_default()))
}

/// Parses a `DataRow`: a column count, then each column's length and text. NULL becomes an empty
/// string.
fn parse_data_row(body: &[u8]) -> Option<Vec<String>> {
    let (_, mut rest) = body.split_first_chunk::<2>()?;
    let mut columns = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let (text, after) = after.split_at_checked(length)?;
        columns.push(String::from_utf8_lossy(text).into_owned());
        rest = after;
    }
    Some(columns)
}

impl ReplicationClient {
    /// Logs in at another instance. Where TLS is configured, that instance has to prove its
    /// identity.
    pub(crate) async fn open(
        options: &PostgresOptions,
        source: &CopySourceServer,
    ) -> io::Result<Self> {
        Self::open_on(Self::connect(source).await?, options, source).await
    }

    pub(crate) async fn connect(source: &CopySourceServer) -> io::Result<TcpStream> {
        let tcp = regent_names::connect(&format!("{}:{}", source.host, source.port)).await?;
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }

    /// Logs in over an open TCP connection. For an external primary, the login declared for that
    /// primary is used.
    pub(crate) async fn open_on(
        tcp: TcpStream,
        options: &PostgresOptions,
        source: &CopySourceServer,
    ) -> io::Result<Self> {
        let outside = options.external_source_at(&source.host, source.port);
        let role = outside.as_ref().map_or(REPLICATION_ROLE, |it| &it.user);
        let password = passfile::password(&options.passfile, role).map_err(io::Error::other)?;
        let words = ["replication", "true", "options", "-c default_transaction_read_only=off"];
        Self::log_in(tcp, options, source, (role, &password), &words).await
    }

    /// Opens a logical replication connection to `database`, which accepts SQL as well as commands
    /// for logical slots.
    pub(crate) async fn open_database(
        options: &PostgresOptions,
        source: &CopySourceServer,
        login: (&str, &Secret),
        database: &str,
    ) -> io::Result<Self> {
        let version = pg_control::data_version(&options.data_dir).map_err(io::Error::other)?;
        let settings = link::session_options(version.unwrap_or(0));
        let words = ["replication", "database", "database", database, "options", &settings];
        Self::log_in(Self::connect(source).await?, options, source, login, &words).await
    }

    /// Starts TLS if it is configured, or if an external primary offers it. The flag is true if the
    /// connection is encrypted.
    async fn negotiate_tls(
        mut tcp: TcpStream,
        options: &PostgresOptions,
        source: &CopySourceServer,
    ) -> io::Result<(Self, bool)> {
        let outside = options.external_source_at(&source.host, source.port);
        let ca =
            outside.as_ref().map_or(options.tls.as_ref().map(|it| &it.ca), |it| it.ca.as_ref());
        if ca.is_none() && outside.is_none() {
            return Ok((Self(Box::new(tcp)), false));
        }
        tcp.write_all(&SSL_REQUEST).await?;
        let wire: Box<dyn DuplexIo> = match (tcp.read_u8().await?, ca) {
            (b'S', Some(ca)) => {
                let mut secure = VerifyingConnector::trusting(ca).map_err(io::Error::other)?;
                let shake =
                    MakeTlsConnect::<TcpStream>::make_tls_connect(&mut secure, &source.host)?;
                Box::new(shake.connect(tcp).await?)
            }
            (b'S', None) => {
                Box::new(unverified_connector()?.connect(tcp.peer_addr()?.ip().into(), tcp).await?)
            }
            (b'N', None) => return Ok((Self(Box::new(tcp)), false)),
            _ => return Err(protocol_error("the server does not support TLS")),
        };
        Ok((Self(wire), true))
    }

    async fn log_in(
        tcp: TcpStream,
        options: &PostgresOptions,
        source: &CopySourceServer,
        (role, password): (&str, &Secret),
        words: &[&str],
    ) -> io::Result<Self> {
        let (mut stream, has_tls) = Self::negotiate_tls(tcp, options, source).await?;
        let is_outside = options.external_source_at(&source.host, source.port).is_some();
        let words = [&["user", role, "application_name", "regent"], words, &[""]].concat();
        let words: Vec<u8> = words.iter().flat_map(|word| word.bytes().chain([0])).collect();
        let length = i32::try_from(8 + words.len()).map_err(io::Error::other)?;
        let head = [length.to_be_bytes(), PROTOCOL_VERSION.to_be_bytes()].concat();
        stream.0.write_all(&[head, words].concat()).await?;
        stream.authenticate((role, password.reveal()), is_outside, has_tls).await?;
        Ok(stream)
    }

    async fn send(&mut self, tag: u8, body: &[u8]) -> io::Result<()> {
        let length = i32::try_from(4 + body.len()).map_err(io::Error::other)?;
        self.0.write_all(&[&[tag], &length.to_be_bytes()[..], body].concat()).await?;
        self.0.flush().await
    }

    /// Sends `Terminate`, because the server logs an error for each connection that ends abruptly.
    pub(crate) async fn close(mut self) {
        // The session is over in either case.
        let _ = self.send(b'X', &[]).await;
    }

    /// Reads the next message. An `ErrorResponse` from the server is returned as an error.
    async fn read_message(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let tag = self.0.read_u8().await?;
        let length = usize::try_from(self.0.read_i32().await?).unwrap_or(0);
        if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
            return Err(protocol_error("the response is not in PostgreSQL's protocol"));
        }
        let mut body = vec![0; length - 4];
        self.0.read_exact(&mut body).await?;
        if tag == b'E' { Err(parse_error_response(&body)) } else { Ok((tag, body)) }
    }

    /// Authenticates with SCRAM. Only an external primary may request MD5, or a cleartext password
    /// over TLS.
    async fn authenticate(
        &mut self,
        (role, password): (&str, &str),
        is_outside: bool,
        has_tls: bool,
    ) -> io::Result<()> {
        let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
        loop {
            let (tag, body) = self.read_message().await?;
            let (kind, data) = body.split_at(body.len().min(4));
            match (tag, kind) {
                (b'Z', _) => return Ok(()),
                (b'R', [0, 0, 0, 10]) => {
                    let first = scram.message();
                    let length = i32::try_from(first.len()).map_err(io::Error::other)?;
                    let name = [SCRAM_SHA_256.as_bytes(), &[0]].concat();
                    let answer = [&name, &length.to_be_bytes()[..], first].concat();
                    self.send(b'p', &answer).await?;
                }
                (b'R', [0, 0, 0, 11]) => {
                    scram.update(data)?;
                    let answer = scram.message().to_vec();
                    self.send(b'p', &answer).await?;
                }
                (b'R', [0, 0, 0, 12]) => scram.finish(data)?,
                (b'R', [0, 0, 0, 0]) => {}
                (b'R', [0, 0, 0, 5]) if is_outside => {
                    let salt = data.try_into().map_err(io::Error::other)?;
                    let hash = md5_hash(role.as_bytes(), password.as_bytes(), salt);
                    self.send(b'p', &[hash.as_bytes(), &[0]].concat()).await?;
                }
                (b'R', [0, 0, 0, 3]) if is_outside && has_tls => {
                    self.send(b'p', &[password.as_bytes(), &[0]].concat()).await?;
                }
                (b'R', _) => {
                    return Err(protocol_error(
                        "the server requires an authentication method other than SCRAM",
                    ));
                }
                _ => {}
            }
        }
    }

    /// Runs a command and waits for it to complete.
    pub(crate) async fn command(&mut self, text: &str) -> io::Result<()> {
        self.send(b'Q', &[text.as_bytes(), &[0]].concat()).await?;
        while self.read_message().await?.0 != b'Z' {}
        Ok(())
    }

    /// Runs a command and returns the first row of its result.
    pub(crate) async fn row(&mut self, text: &str) -> io::Result<Vec<String>> {
        self.send(b'Q', &[text.as_bytes(), &[0]].concat()).await?;
        let mut row = Vec::new();
        loop {
            match self.read_message().await? {
                (b'D', body) if row.is_empty() => row = parse_data_row(&body).unwrap_or_default(),
                (b'Z', _) => return Ok(row),
                _ => {}
            }
        }
    }

    /// Starts a command and returns at its first row. The connection is unusable afterwards.
    pub(crate) async fn until_first_row(&mut self, text: &str) -> io::Result<()> {
        self.send(b'Q', &[text.as_bytes(), &[0]].concat()).await?;
        while self.read_message().await?.0 != b'D' {}
        Ok(())
    }

    /// Starts streaming from `at` and returns when the first WAL arrives, without confirming any.
    /// The connection is unusable afterwards.
    pub(crate) async fn wait_for_first_wal(&mut self, at: Lsn, timeline: u32) -> io::Result<()> {
        self.send(
            b'Q',
            format!("START_REPLICATION PHYSICAL {at} TIMELINE {timeline}\0").as_bytes(),
        )
        .await?;
        loop {
            let (tag, body) = self.read_message().await?;
            if matches!((tag, body.first()), (b'Z' | b'c', _) | (b'd', Some(b'w'))) {
                return Ok(());
            }
        }
    }

    /// Makes `slot` retain WAL from `at` on `timeline`. Fails if that WAL has been removed.
    pub(crate) async fn set_slot_position(
        &mut self,
        slot: &str,
        at: Lsn,
        timeline: u32,
    ) -> io::Result<()> {
        let begin = format!("START_REPLICATION SLOT \"{slot}\" PHYSICAL {at} TIMELINE {timeline}");
        self.send(b'Q', &[begin.as_bytes(), &[0]].concat()).await?;
        loop {
            match self.read_message().await?.0 {
                b'W' => break,
                // The timeline ends at that LSN, so nothing is streamed and nothing can be
                // confirmed.
                b'Z' => {
                    return Err(protocol_error("the server has no WAL to stream from that LSN"));
                }
                _ => {}
            }
        }
        // A standby status update with the written, flushed and applied LSNs. The timestamp and the
        // reply flag are left zero.
        let position = at.0.to_be_bytes();
        let status = [&b"r"[..], &position, &position, &position, &[0; 9]].concat();
        self.send(b'd', &status).await?;
        self.send(b'c', &[]).await?;
        while self.read_message().await?.0 != b'Z' {}
        Ok(())
    }
}
