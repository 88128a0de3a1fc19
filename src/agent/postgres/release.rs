//! `regent agent release`: turns a managed data directory back into an ordinary PostgreSQL cluster.
//!
//! This takes two steps, and the operator deletes the service between them. The first step stops
//! the server while the coordinators still know which instance is the primary. The second step lets
//! the directory accept clients again, once the service is deleted and no instance can be promoted.
//! Only the last primary's directory may start as a primary, because otherwise there would be two.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regent_core::id::Nonce;
use regent_engine::postgres::{Postgres, ReleasedConfig};
use regent_engine::{
    DataDirInspection, DiskError, Engine as _, RebuildError, ReplicationName, ServerStartRole,
    Upstream,
};
use regent_fencer::AgentRunId;
use regent_fencer::wire::StopMode;
use regent_files::AtomicWrite;
use regent_rpc::tls::Tls;
use tokio::sync::mpsc;

use super::options::engine_options;
use crate::config::AgentConfig;
use crate::guard::{FencerHandle, FencerRequestError, fencer_options};
use crate::local::host_and_port;
use crate::postgres::declared;
use crate::state::file::AgentStateFile;

/// Name of the marker file in `state_dir` that records that the first step is done.
const MARKER_FILE: &str = "released";
/// First line of the marker file if the service never had a primary.
const NEVER_STARTED: &str = "the service never had a primary\n";
/// Starts the marker's line with the checksum of `pg_control`. Releases up to 0.3.0 wrote no such line.
const CONTROL_PREFIX: &str = "pg_control ";

/// The outcome of `regent agent release`, which shows how far the release has progressed.
#[derive(Clone, Debug)]
pub struct ReleaseOutcome {
    /// The reasons that prevent the release. If there are any, nothing was done.
    pub obstacles: Vec<String>,
    /// True once the server is stopped and the directory rejects clients, so that the service can
    /// be deleted.
    pub stopped: bool,
    /// True once the directory is an ordinary PostgreSQL data directory.
    pub done: bool,
    /// True if the server would start as a standby.
    pub is_standby: bool,
    /// The server's configuration files, once the release is done.
    pub config: Option<ReleasedConfig>,
}

/// The reason why a release failed partway. Running the command again continues it.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    /// A problem with PostgreSQL's files or binaries.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Writing the ordinary PostgreSQL settings failed.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// A request to the fencer failed.
    #[error(transparent)]
    Guard(#[from] FencerRequestError),
    /// The state directory cannot be read or written.
    #[error("the state directory cannot be used")]
    State(#[source] std::io::Error),
}

/// Checks for obstacles and, if `apply` is set, performs the next step of the release.
///
/// # Errors
/// [`ReleaseError`].
pub async fn release(
    config: &AgentConfig,
    tls: Arc<Tls>,
    program: PathBuf,
    apply: bool,
    stop_within: Duration,
) -> Result<ReleaseOutcome, ReleaseError> {
    let postgres = Postgres::new(engine_options(config))?;
    let is_standby = config.postgres.data_dir.join("standby.signal").exists();
    let mark = config.state_dir.join(MARKER_FILE);
    let marked = std::fs::read_to_string(&mark).ok();
    // If a primary has run since the first step, the operator has called that release off, and
    // another instance may have been promoted since.
    let is_current = |text: &String| {
        is_standby || !text.contains(CONTROL_PREFIX) || text.ends_with(&control_line(config))
    };
    let marked = marked.filter(is_current);
    let mut release = ReleaseOutcome {
        obstacles: Vec::new(),
        stopped: marked.is_some(),
        done: false,
        is_standby,
        config: None,
    };
    release.obstacles.extend(data_dir_obstacle(&postgres.check().await?));
    // The checks below would only mislead, because another program may be managing this server.
    if !release.obstacles.is_empty() {
        return Ok(release);
    }
    if std::net::TcpStream::connect(&config.http.address).is_ok() {
        release.obstacles.push(format!(
            "the agent is still running, or another program is listening on its address {}: stop \
             it and keep it from starting",
            config.http.address
        ));
    }
    let declared = match declared::fetch_declaration(config, tls).await {
        Ok(declared) => declared,
        Err(why) => {
            release.obstacles.push(why);
            declared::DeclarationStatus::default()
        }
    };
    // A primary that was replaced after its first step must repeat that step to become a standby.
    let is_replaced = declared.latest_primary().is_some_and(|it| it != config.instance.as_str());
    release.stopped &= is_standby || !is_replaced;
    let paused = declared.role.as_ref().is_none_or(|role| role.paused.is_some());
    let service = &config.service;
    if declared.is_service_declared && !paused {
        release
            .obstacles
            .push(format!("{service} is not paused: run `regent pause {service}` first"));
    }
    if declared.role.as_ref().is_some_and(|role| role.fence.is_some()) {
        release.obstacles.push(format!(
            "a failover or switchover of {service} is in progress: wait \
            until it has finished"
        ));
    }
    if !declared.is_service_declared && !release.stopped {
        release.obstacles.push(format!(
            "{service} is not declared, so Regent cannot tell whether this data directory is the \
             primary's: release the instances before you delete the service"
        ));
    }
    if !release.obstacles.is_empty() || !apply {
        return Ok(release);
    }
    if declared.is_service_declared {
        let holds = declared.latest_primary() == Some(config.instance.as_str());
        stop(config, program, stop_within).await?;
        // An adoption that is abandoned before the service gets its first primary has changed no
        // roles, so the adopted primary must remain the primary.
        let is_abandoned =
            declared.latest_primary().is_none() && postgres.is_unused_since_adoption()?;
        if !holds && !is_standby && !is_abandoned {
            // This is a former primary's directory, so it may only start as a standby.
            postgres.prepare_start(&ServerStartRole::Standby { upstream: None }).await?;
            release.is_standby = true;
        }
        if let Some(primary) =
            primary_as_upstream(&declared, config.instance.as_str()).filter(|_| !holds)
        {
            postgres.stream_directly_from(primary).await?;
        }
        let content = if is_abandoned { NEVER_STARTED } else { "" };
        let content = content.to_owned() + &control_line(config);
        AtomicWrite::PUBLIC.replace(&mark, content.as_bytes()).map_err(ReleaseError::State)?;
        release.stopped = true;
        return Ok(release);
    }
    let is_abandoned = marked.is_some_and(|it| it.starts_with(NEVER_STARTED));
    release.config = Some(match is_abandoned && postgres.is_unused_since_adoption()? {
        true => postgres.undo_adoption().await?,
        false => postgres.release_data_directory().await?,
    });
    std::fs::remove_file(&mark).map_err(ReleaseError::State)?;
    release.done = true;
    Ok(release)
}

/// Returns the marker's line for the current `pg_control`, which changes whenever a server starts.
fn control_line(config: &AgentConfig) -> String {
    let control = std::fs::read(config.postgres.data_dir.join("global/pg_control"));
    let checksum = xxhash_rust::xxh3::xxh3_64(&control.unwrap_or_default());
    format!("{CONTROL_PREFIX}{checksum:016x}\n")
}

/// Returns the last primary, as the upstream for the instance `me`.
fn primary_as_upstream(declared: &declared::DeclarationStatus, me: &str) -> Option<Upstream> {
    let holder =
        declared.instances.iter().find(|it| Some(&*it.name) == declared.latest_primary())?;
    let (host, port) = host_and_port(&holder.address)?;
    Some(Upstream { host, port, me: ReplicationName::parse(me).ok()?, slot: Some(me.to_owned()) })
}

/// Returns the reason why the data directory cannot be released, if there is one.
fn data_dir_obstacle(found: &DataDirInspection) -> Option<String> {
    match found {
        DataDirInspection::Cluster(cluster) if cluster.generation.is_some() => None,
        DataDirInspection::Cluster(_) => {
            Some("the data directory is not managed by Regent".to_owned())
        }
        DataDirInspection::Empty => {
            Some("the data directory contains no PostgreSQL cluster".to_owned())
        }
        DataDirInspection::Quarantined { interrupted } => {
            Some(format!("{interrupted} was interrupted"))
        }
        DataDirInspection::Foreign { .. } => {
            Some("the data directory belongs to a different PostgreSQL cluster".to_owned())
        }
        DataDirInspection::Unsafe { why } => Some(why.clone()),
    }
}

/// Shuts down the server cleanly, and then stops the fencer.
async fn stop(
    config: &AgentConfig,
    program: PathBuf,
    within: Duration,
) -> Result<(), ReleaseError> {
    let socket = config.state_dir.join("fencer/socket");
    if std::os::unix::net::UnixStream::connect(socket).is_err() {
        // No fencer is running, and a server never outlives its fencer.
        return Ok(());
    }
    let mut notes = AgentStateFile::open(&config.state_dir).map_err(ReleaseError::State)?;
    let fresh = Nonce(rand::random_range(1..=u64::MAX));
    let nonce =
        notes.update_durably(|book| book.begin_start(fresh)).map_err(ReleaseError::State)?;
    let options = fencer_options(
        &config.host(),
        program,
        AgentRunId { boot_count: notes.state.starts, nonce },
    );
    let (news, _heard) = mpsc::unbounded_channel();
    let opened =
        regent_tasks::spawn_blocking(move || FencerHandle::attach_or_launch(&options, news)).await;
    let guard = opened.map_err(|error| ReleaseError::State(std::io::Error::other(error)))??;
    guard.stop_server(StopMode::Fast, within).await?;
    guard.quit().await?;
    Ok(())
}
