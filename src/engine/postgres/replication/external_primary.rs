//! Queries the hosts of an external primary, which Regent does not manage.
//!
//! Only the replication login is needed. Nothing is written there, except for the replication slot
//! that the service's declaration requests.

use std::io::{self, ErrorKind};
use std::time::Duration;

use regent_core::agent::outside::ExternalHostStatus;
use regent_core::role::{Lsn, Position};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::{DiskError, SqlError};
use crate::facts::{PeerPrimaryTimeline, TimelineHistoryFile};
use crate::orders::{CopySourceServer, ExternalPrimarySource};
use crate::postgres::instance::Postgres;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::pg_control;
use crate::postgres::replication::identify_system::{history, identify, is_primary};
use crate::postgres::replication::protocol::ReplicationClient;
use crate::postgres::wal::waldump;

const WAL_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

async fn show(stream: &mut ReplicationClient, setting: &str) -> io::Result<String> {
    Ok(stream.row(&format!("SHOW {setting}")).await?.pop().unwrap_or_default())
}

/// Creates the instance's replication slot if it is missing. The tool that manages the source may
/// have dropped it.
async fn ensure_slot(
    stream: &mut ReplicationClient,
    outside: &ExternalPrimarySource,
) -> io::Result<()> {
    let Some(slot) = &outside.slot else { return Ok(()) };
    match stream.command(&format!("CREATE_REPLICATION_SLOT \"{slot}\" PHYSICAL RESERVE_WAL")).await
    {
        Ok(()) => tracing::info!(
            slot,
            "the source server had no replication slot for this instance; created the slot"
        ),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns the external primary's timeline history and major version, and ensures that the slot
/// exists. Called before each new stream and clone.
pub(crate) async fn fetch_external_history(
    options: &PostgresOptions,
    (host, outside): (&CopySourceServer, &ExternalPrimarySource),
    within: Duration,
) -> Result<(PeerPrimaryTimeline, Option<u32>), SqlError> {
    let ask = async {
        let mut stream = ReplicationClient::open(options, host).await?;
        if !is_primary(&mut stream).await? {
            return Err(io::Error::other("the server is not a primary"));
        }
        let it = identify(&mut stream).await?;
        let history = TimelineHistoryFile {
            timeline: it.timeline,
            text: history(&mut stream, it.timeline).await?,
        };
        let version = show(&mut stream, "server_version_num").await?.parse::<u32>().ok();
        ensure_slot(&mut stream, outside).await?;
        stream.close().await;
        let line = PeerPrimaryTimeline {
            system_identifier: it.system_identifier,
            history,
            oldest_segment: String::new(),
        };
        Ok((line, version.map(|it| it / 10_000)))
    };
    let answer =
        timeout(within, ask).await.map_err(|_| SqlError::TimedOut("read the source's timeline"))?;
    answer.map_err(SqlError::Source)
}

fn is_connection_closed(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

async fn refuses_connections(host: &CopySourceServer, by: Instant) -> bool {
    let connected = timeout_at(by, ReplicationClient::connect(host)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

impl Postgres {
    /// See [`crate::ExternalStandbyOperations::ask_source`].
    pub async fn ask_source(
        &self,
        host: &CopySourceServer,
        within: Duration,
    ) -> ExternalHostStatus {
        let by = Instant::now() + within;
        let tcp = match timeout_at(by, ReplicationClient::connect(host))
            .await
            .map(|it| it.map_err(|it| (it.kind(), it)))
        {
            Ok(Ok(tcp)) => tcp,
            Ok(Err((ErrorKind::ConnectionRefused, _))) => return ExternalHostStatus::Down,
            Ok(Err((_, error))) if crate::is_local_resource_error(&error) => {
                return ExternalHostStatus::Unclear(error.to_string());
            }
            Ok(Err(_)) | Err(_) => return ExternalHostStatus::Silent,
        };
        let ask = async {
            let mut stream = ReplicationClient::open_on(tcp, &self.options, host).await?;
            let is_writable = is_primary(&mut stream).await?;
            let it = identify(&mut stream).await?;
            let sync_names = show(&mut stream, "synchronous_standby_names").await?;
            stream.close().await;
            let wal_end = Position { end: it.end, timeline: it.timeline, ..Position::default() };
            io::Result::Ok(ExternalHostStatus::Answers {
                system_id: it.system_identifier,
                wal_end,
                is_writable,
                sync_names,
            })
        };
        let late = |_| Err(io::Error::other("the server accepts connections but does not respond"));
        let answer = timeout_at(by, ask).await.unwrap_or_else(late);
        match answer {
            Ok(host) => host,
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                ExternalHostStatus::NotReady(error.to_string())
            }
            // A server that exits resets the connections that it has not accepted yet.
            Err(error) if is_connection_closed(&error) && refuses_connections(host, by).await => {
                ExternalHostStatus::Down
            }
            Err(error) => ExternalHostStatus::Unclear(error.to_string()),
        }
    }

    /// See [`crate::ExternalStandbyOperations::lacks_wal`].
    pub async fn lacks_wal(&self, host: &CopySourceServer, from: Position) -> bool {
        let Ok(cluster) = pg_control::read(&self.options.data_dir, self.programs()).await else {
            return false;
        };
        // Streaming starts at the beginning of the segment that contains the local WAL end.
        let begin = Lsn(from.end.0 - from.end.0 % cluster.segment_bytes);
        let ask = async {
            ReplicationClient::open(&self.options, host)
                .await?
                .wait_for_first_wal(begin, from.timeline)
                .await
        };
        matches!(timeout(WAL_CHECK_TIMEOUT, ask).await, Ok(Err(error)) if error.kind() == ErrorKind::NotFound)
    }

    /// See [`crate::ExternalStandbyOperations::ends_with_shutdown`].
    pub async fn ends_with_shutdown(&self, end: Position) -> Result<bool, DiskError> {
        let dir = &self.options.data_dir;
        let cluster = pg_control::read(dir, self.programs()).await?;
        waldump::is_end_of_shutdown(dir, self.programs(), end, cluster.segment_bytes).await
    }
}
