//! `regent agent release`: turns a managed data directory back into an ordinary PostgreSQL cluster.
//!
//! This takes two steps, and the operator deletes the service between them. The first step stops
//! the server while the coordinators still know which instance is the primary. The second step lets
//! the directory accept clients again, once the service is deleted and no instance can be promoted.
//! Only the last primary's directory may start as a primary, because otherwise there would be two
//! (the last primary release rule, G5).

mod marker;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::release::{LastPrimaryCheck, check_last_primary};
use regent_core::id::Nonce;
use regent_engine::postgres::{Postgres, ReleasedConfig};
use regent_engine::{
    DataDirInspection, DiskError, Engine as _, RebuildError, ReplicationName, ServerStartRole,
    Upstream,
};
use regent_fencer::AgentRunId;
use regent_fencer::wire::StopMode;
use regent_rpc::tls::Tls;
use tokio::sync::mpsc;

use self::marker::FirstStepMarker;
use super::options::engine_options;
use crate::config::AgentConfig;
use crate::guard::{FencerHandle, FencerRequestError, fencer_options};
use crate::local::host_and_port;
use crate::postgres::declared;
use crate::state::file::AgentStateFile;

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
    let marker = FirstStepMarker::read(&config.state_dir).map_err(ReleaseError::State)?;
    let mut release = ReleaseOutcome {
        obstacles: Vec::new(),
        stopped: marker.is_some(),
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
    if let Some(why) = postgres.configuration_error().await? {
        release.obstacles.push(format!(
            "PostgreSQL rejects its configuration files, so it could not start without Regent: {why}"
        ));
    }
    let declared = match declared::fetch_declaration(config, tls).await {
        Ok(declared) => declared,
        Err(why) => {
            release.obstacles.push(why);
            return Ok(release);
        }
    };
    if declared.is_service_declared {
        // A primary that was replaced after its first step must repeat that step to become a standby.
        let is_replaced =
            declared.latest_primary().is_some_and(|it| it != config.instance.as_str());
        release.stopped &= is_standby || !is_replaced;
        release.obstacles.extend(first_step_obstacles(config, &declared));
        if release.obstacles.is_empty() && apply {
            stop(config, program, stop_within).await?;
            release.is_standby = close(config, &postgres, &declared, is_standby).await?;
            release.stopped = true;
        }
        return Ok(release);
    }
    let service = &config.service;
    let Some(marker) = marker else {
        release.obstacles.push(format!(
            "{service} is not declared, so Regent cannot tell whether this data directory is the \
             primary's: release the instances before you delete the service"
        ));
        return Ok(release);
    };
    let check = (!is_standby).then(|| check_last_primary(marker.read_at, declared.no_grant_after));
    if check == Some(LastPrimaryCheck::PossiblyReplaced) {
        release.stopped = false;
        release.obstacles.push(format!(
            "another instance of {service} may have become primary since the first step of this \
             release, so this server could start as a second primary: see \"A host that missed the \
             release\" in docs/postgres-adopt.md"
        ));
    }
    if !release.obstacles.is_empty() || !apply {
        return Ok(release);
    }
    let mut files = match marker.is_abandoned_adoption && postgres.is_unused_since_adoption()? {
        true => postgres.undo_adoption().await?,
        false => postgres.release_data_directory().await?,
    };
    if check == Some(LastPrimaryCheck::Unsupported) {
        files.notes.push(
            "the coordinators or the first step used an older release of Regent, so it is unknown \
             whether this server was the last primary; before you start it, check that no other \
             host has been released as a primary"
                .to_owned(),
        );
    }
    FirstStepMarker::remove(&config.state_dir).map_err(ReleaseError::State)?;
    Ok(ReleaseOutcome { done: true, config: Some(files), ..release })
}

/// Returns the reasons why the primary could still change while the servers are being stopped.
fn first_step_obstacles(
    config: &AgentConfig,
    declared: &declared::DeclarationStatus,
) -> Vec<String> {
    let (service, mut obstacles) = (&config.service, Vec::new());
    let Some(role) = &declared.role else { return obstacles };
    if role.paused.is_none() {
        obstacles.push(format!("{service} is not paused: run `regent pause {service}` first"));
    }
    if role.fence.is_some() {
        obstacles.push(format!(
            "a failover or switchover of {service} is in progress: wait until it has finished"
        ));
    }
    obstacles
}

/// Completes the first step on a stopped server. Returns true if the server will start as a standby.
async fn close(
    config: &AgentConfig,
    postgres: &Postgres,
    declared: &declared::DeclarationStatus,
    was_standby: bool,
) -> Result<bool, ReleaseError> {
    let is_primary = declared.latest_primary() == Some(config.instance.as_str());
    // An adoption that is abandoned before the service gets its first primary has changed no
    // roles, so the adopted primary must remain the primary.
    let is_abandoned_adoption =
        declared.latest_primary().is_none() && postgres.is_unused_since_adoption()?;
    let is_former_primary = !is_primary && !was_standby && !is_abandoned_adoption;
    if is_former_primary {
        postgres.prepare_start(&ServerStartRole::Standby { upstream: None }).await?;
    }
    if let Some(primary) =
        primary_as_upstream(declared, config.instance.as_str()).filter(|_| !is_primary)
    {
        postgres.stream_directly_from(primary).await?;
    }
    let marker = FirstStepMarker { is_abandoned_adoption, read_at: declared.read_at };
    marker.write(&config.state_dir).map_err(ReleaseError::State)?;
    Ok(was_standby || is_former_primary)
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
