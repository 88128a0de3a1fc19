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
use regent_core::id::{Nonce, ServiceName};
use regent_engine::postgres::{Postgres, ReleasedConfig};
use regent_engine::{
    DataDirInspection, DiskError, Engine as _, ExternalStandbyOperations as _, RebuildError,
    ReplicationName, ServerStartRole, Upstream,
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
#[derive(Clone, Debug, Default)]
pub struct ReleaseOutcome {
    /// The reasons that prevent the release. If there are any, nothing was done.
    pub obstacles: Vec<String>,
    /// True once the server is stopped and the directory rejects clients, so that the service can
    /// be deleted.
    pub stopped: bool,
    /// True once the directory is an ordinary PostgreSQL data directory.
    pub done: bool,
    /// True once the service is deleted, so that the second step is next.
    pub is_service_deleted: bool,
    /// True if the server would start as a standby.
    pub is_standby: bool,
    /// What the operator should check. [`ReleasedConfig`] has further notes.
    pub notes: Vec<String>,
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
    let mut release = ReleaseOutcome { is_standby, ..ReleaseOutcome::default() };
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
    if let Some(running) = postgres.running_server().await?.filter(|_| !has_fencer(config)) {
        release.obstacles.push(format!(
            "a PostgreSQL server that Regent did not start is running (PID {}): stop it",
            running.pid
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
    let check = marker.map(|it| check_last_primary(it.read_at, declared.no_grant_after));
    // If the release was called off, the marker is still there, but the server may be running again.
    release.stopped =
        check.is_some_and(|it| it != LastPrimaryCheck::PossiblyReplaced) && !has_fencer(config);
    release.is_service_deleted = !declared.is_service_declared;
    match declared.is_service_declared {
        true => release.obstacles.extend(first_step_obstacles(
            &config.service,
            &declared,
            postgres.is_external_copy(),
        )),
        false => review_second_step(config, check, &mut release),
    }
    if !release.obstacles.is_empty() {
        return Ok(release);
    }
    if apply {
        stop(config, program, stop_within).await?;
        release.stopped = true;
    }
    if declared.is_service_declared {
        return first_step(config, &postgres, &declared, apply, release).await;
    }
    if apply {
        let is_abandoned_adoption = marker.is_some_and(|it| it.is_abandoned_adoption);
        release.config =
            Some(match is_abandoned_adoption && postgres.is_unused_since_adoption()? {
                true => postgres.undo_adoption().await?,
                false => postgres.release_data_directory().await?,
            });
        FirstStepMarker::remove(&config.state_dir).map_err(ReleaseError::State)?;
        release.done = true;
    }
    Ok(release)
}

/// Adds the obstacles and notes of the second step. `check` is `None` if the first step has not run.
fn review_second_step(
    config: &AgentConfig,
    check: Option<LastPrimaryCheck>,
    release: &mut ReleaseOutcome,
) {
    let service = &config.service;
    match (check, release.is_standby) {
        (None, _) => release.obstacles.push(format!(
            "{service} is not declared, so Regent cannot tell whether this data directory is the \
             primary's: release the instances before you delete the service"
        )),
        (Some(LastPrimaryCheck::PossiblyReplaced), false) => release.obstacles.push(format!(
            "another instance of {service} may have become primary since the first step of this \
             release, so this server could start as a second primary: see \"A host that missed the \
             release\" in docs/postgres-adopt.md"
        )),
        (Some(LastPrimaryCheck::PossiblyReplaced), true) => release.notes.push(
            "the primary may have changed since the first step of this release, so check that \
             primary_conninfo points to the released primary"
                .to_owned(),
        ),
        (Some(LastPrimaryCheck::Unsupported), false) => release.notes.push(
            "the coordinators run an older release of Regent, which cannot tell whether this \
             server was the last primary; before you start it, check that no other host has been \
             released as a primary"
                .to_owned(),
        ),
        (Some(LastPrimaryCheck::Confirmed), _) | (Some(LastPrimaryCheck::Unsupported), true) => {}
    }
}

/// Returns the reasons why the primary is unknown, or could change while the servers are stopped.
fn first_step_obstacles(
    service: &ServiceName,
    declared: &declared::DeclarationStatus,
    is_external_copy: bool,
) -> Vec<String> {
    let mut obstacles = Vec::new();
    // Every instance would become a standby, and nobody would know which one has the newest data.
    // `policy.follow` alone is no exception, because it can stay declared after a takeover.
    if declared.is_restored && !(declared.has_source && is_external_copy) {
        obstacles.push(format!(
            "the coordinators have been restored, and do not know the primary of {service} yet: \
             start the agents, resume the service, and wait until it has a primary"
        ));
    }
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

/// Chooses the role in which the server will start. If `apply` is set, the server is stopped by
/// now, and this writes the role and the marker.
async fn first_step(
    config: &AgentConfig,
    postgres: &Postgres,
    declared: &declared::DeclarationStatus,
    apply: bool,
    mut release: ReleaseOutcome,
) -> Result<ReleaseOutcome, ReleaseError> {
    let is_primary = declared.latest_primary() == Some(config.instance.as_str());
    // An adoption that is abandoned before the service gets its first primary has changed no
    // roles, so the adopted primary must remain the primary.
    let is_abandoned_adoption =
        declared.latest_primary().is_none() && postgres.is_unused_since_adoption()?;
    let is_demoted = !is_primary && !release.is_standby && !is_abandoned_adoption;
    if is_demoted {
        release.notes.push(demotion_note(declared));
        (release.is_standby, release.stopped) = (true, apply);
    }
    if !apply {
        return Ok(release);
    }
    if is_demoted {
        postgres.prepare_start(&ServerStartRole::Standby { upstream: None }).await?;
    }
    if let Some(primary) =
        primary_as_upstream(declared, config.instance.as_str()).filter(|_| !is_primary)
    {
        postgres.stream_directly_from(primary).await?;
    }
    let marker = FirstStepMarker { is_abandoned_adoption, read_at: declared.read_at };
    marker.write(&config.state_dir).map_err(ReleaseError::State)?;
    Ok(release)
}

/// Explains why a server that last ran as a primary becomes a standby, and what to do about it.
fn demotion_note(declared: &declared::DeclarationStatus) -> String {
    let start = "this server last ran as a primary, but becomes a standby, because";
    match declared.latest_primary() {
        Some(primary) => {
            format!("{start} {primary} has replaced it; rewind or clone it before it streams again")
        }
        None => format!(
            "{start} the coordinators know no primary of the service. Promote it only if you know \
             that it was the last primary, because another server may have newer commits"
        ),
    }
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

/// True if a fencer is running. A server never outlives its fencer.
fn has_fencer(config: &AgentConfig) -> bool {
    std::os::unix::net::UnixStream::connect(config.state_dir.join("fencer/socket")).is_ok()
}

/// Shuts down the server cleanly, and then stops the fencer.
async fn stop(
    config: &AgentConfig,
    program: PathBuf,
    within: Duration,
) -> Result<(), ReleaseError> {
    if !has_fencer(config) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_restore_only_a_copy_of_an_external_primary_can_be_released() {
        let service = ServiceName::parse("orders").expect("a valid name");
        let declared = declared::DeclarationStatus {
            is_restored: true,
            has_source: true,
            ..Default::default()
        };
        let is_refused = |is_copy| !first_step_obstacles(&service, &declared, is_copy).is_empty();
        assert_eq!([is_refused(true), is_refused(false)], [false, true]);
    }
}
