//! Prepares a data directory for a start and builds the server's command line.
//!
//! The configuration on disk rejects clients. Only the agent's command line supplies the listen
//! addresses and the `hba_file` that can admit them.

use std::ffi::OsString;

use super::{durable, lock_files, marker, pg_control};
use crate::error::DiskError;
use crate::facts::Cluster;
use crate::orders::{ServerStartRole, StartCommand};
use crate::postgres::auth::borrowed;
use crate::postgres::auth::pg_hba;
use crate::postgres::basebackup::{layout, owned};
use crate::postgres::config::bypass;
use crate::postgres::config::managed::ManagedSettings;
use crate::postgres::connection::loopback;
use crate::postgres::instance::Postgres;
use crate::postgres::names::ACTIVE_HBA_FILE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::site;
use crate::postgres::wal::{interrupted_promotion, pg_wal, timeline_history, waldump};

/// Prepares the directory and its WAL for a start.
pub(crate) async fn prepare_all(
    pg: &Postgres,
    start: ServerStartRole,
) -> Result<StartCommand, DiskError> {
    let is_standby = matches!(start, ServerStartRole::Standby { .. });
    pg.run_file_io(|options, _| check_usable(options)).await?;
    let cluster = pg_control::read(&pg.options.data_dir, pg.programs()).await?;
    // Interrupted promotion rule (D17): started as a primary, this standby would do crash recovery
    // and then write on another primary's timeline.
    if !is_standby && cluster.state.is_in_recovery() {
        return Err(DiskError::NotPromoted);
    }
    let command =
        pg.modify_files(move |options, programs| prepare(options, programs, &start)).await?;
    write_history_files(pg, cluster, is_standby).await?;
    // PostgreSQL itself refuses a start beside a server of the same directory.
    if pg_control::running_server(&pg.options.data_dir)?.is_none() {
        loopback::check_port_free(&pg.options).await?;
    }
    Ok(command)
}

fn check_usable(options: &PostgresOptions) -> Result<(), DiskError> {
    if let Some(what) = marker::interrupted(options)? {
        return Err(DiskError::Quarantined(what));
    }
    match marker::generation(&options.data_dir)? {
        Some(_) => Ok(()),
        None => Err(DiskError::NotAdopted(options.data_dir.clone())),
    }
}

/// Durably writes the role, settings and access rules for a start, and returns the start command.
pub(crate) fn prepare(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    start: &ServerStartRole,
) -> Result<StartCommand, DiskError> {
    check_usable(options)?;
    let dir = &options.data_dir;
    let signal = dir.join("standby.signal");
    // For a fence acknowledgement (D1), the agent treats a stopped standby with no upstream on disk
    // as detached. A standby that is already running would not read these files, and would keep
    // acknowledging commits.
    if let Some(running) = pg_control::running_server(dir)?.filter(|_| signal.exists()) {
        return Err(DiskError::ForeignStandby(running.pid));
    }
    lock_files::remove_stale_locks(options)?;
    layout::remove_unfinished(dir)?;
    layout::fix_lost_and_found(dir, programs.owner);
    owned::init_record(options, programs.owner)?;
    let mut managed = ManagedSettings::load(dir, programs.owner)?;
    managed.apply_base_settings(options);
    match start {
        ServerStartRole::Standby { upstream } => {
            // Write `standby.signal` first, so that the directory can never start as a primary in
            // between.
            durable::write_if_changed(&signal, "", programs.owner)?;
            match upstream {
                Some(upstream) => managed.set_upstream(upstream, options),
                None => managed.clear_upstream(options),
            }
            managed.keep_delay(options);
            managed.reset_sync_standbys();
            managed.store()?;
        }
        ServerStartRole::Primary { names } => {
            managed.clear_upstream(options);
            managed.set_sync_standbys(names);
            managed.store()?;
        }
    }
    borrowed::admit_borrowed_superuser(options, programs.owner)?;
    pg_hba::install(options, None, programs.owner)?;
    durable::remove(&dir.join("recovery.signal"))?;
    durable::remove(&dir.join(site::PASSFILE))?;
    if matches!(start, ServerStartRole::Primary { .. }) {
        durable::remove(&signal)?;
    }
    // With the options of an earlier start, `pg_ctl restart` would start a server that accepts
    // clients.
    remove_start_options(options)?;
    Ok(command(options, programs))
}

/// Writes the timeline history files that this server and its standbys need.
///
/// Under the complete replay rule (D15), a starting standby must replay all its WAL, even without
/// an upstream. Its control file shows a new timeline only after a restartpoint or a page write, so
/// until then the server must find that timeline through its history file. Otherwise recovery would
/// stop at the end of the old timeline, and a promotion would lose acknowledged commits.
async fn write_history_files(
    pg: &Postgres,
    cluster: Cluster,
    is_standby: bool,
) -> Result<(), DiskError> {
    let dir = &pg.options.data_dir;
    let known = cluster.known_timeline();
    if is_standby {
        let cluster = cluster.clone();
        pg.modify_files(move |options, _| {
            interrupted_promotion::remove_unused_timeline(&options.data_dir, &cluster)
        })
        .await?;
    }
    let timelines = pg.run_file_io(move |options, _| {
        let dir = &options.data_dir;
        let newest =
            timeline_history::newest_real_timeline(dir, pg_wal::newest_timeline(dir, known)?)?;
        Ok((newest, timeline_history::newest_real_timeline(dir, u32::MAX)?))
    });
    let (mut newest, highest) = if is_standby { timelines.await? } else { (known, known) };
    // If the WAL cannot be read, no timeline is ruled out.
    let own = match highest > known {
        true => waldump::end_of_wal(dir, pg.programs(), &cluster).await.ok(),
        false => None,
    };
    // Skip a timeline without any record. It holds no data, and a server on it could not follow any
    // other timeline.
    if let Some((end, line)) = &own
        && let Some(parent) = line.ancestors.last().filter(|parent| *end <= parent.end)
    {
        newest = newest.min(parent.timeline);
    }
    let timeline = newest.max(known);
    pg.modify_files(move |options, programs| {
        if let Some((end, line)) = &own {
            timeline_history::remove_forks(&options.data_dir, line, *end)?;
        }
        timeline_history::backfill_history_files(&options.data_dir, timeline, programs.owner)
    })
    .await
}

/// Writes Regent's settings into a directory whose files came from elsewhere. The server then
/// rejects clients, has no upstream, and no standby can acknowledge its commits.
pub(crate) fn write_lockout_config(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<(), DiskError> {
    let mut managed = ManagedSettings::empty(&options.data_dir, programs.owner);
    managed.apply_base_settings(options);
    managed.clear_upstream(options);
    managed.reset_sync_standbys();
    managed.store()?;
    pg_hba::install(options, None, programs.owner)
}

/// Removes `postmaster.opts`, so that `pg_ctl restart` cannot reuse the agent's options.
pub(crate) fn remove_start_options(options: &PostgresOptions) -> Result<(), DiskError> {
    durable::remove(&options.data_dir.join("postmaster.opts"))
}

pub(crate) fn command(options: &PostgresOptions, programs: &PostgresPrograms) -> StartCommand {
    let (program, mut args) = match options.starter_changes_user {
        true => (programs.path("postgres"), Vec::new()),
        false => programs.command_line("postgres"),
    };
    args.extend([OsString::from("-D"), options.data_dir.clone().into()]);
    // Use cached addresses, because PostgreSQL would wait for an unavailable DNS server and then
    // start without the address.
    let addresses = |name: &String| match regent_names::cached_addresses(name) {
        known if known.is_empty() || name == "localhost" => vec![name.clone()],
        known => known.iter().map(ToString::to_string).collect(),
    };
    let mut listen: Vec<_> = options.listen.iter().flat_map(addresses).collect();
    if !listen.iter().any(|a| loopback::includes_loopback(a)) {
        listen.push("127.0.0.1".to_owned());
    }
    let sockets = options.socket_dir.as_deref().map(|d| d.display().to_string());
    let settings = [
        ("listen_addresses", listen.join(",")),
        ("unix_socket_directories", sockets.unwrap_or_default()),
        ("port", options.port.to_string()),
        ("restart_after_crash", "off".to_owned()),
        ("hba_file", options.data_dir.join(ACTIVE_HBA_FILE).display().to_string()),
    ];
    let emptied = bypass::settings_to_clear(&options.data_dir).map(|key| (key, String::new()));
    for (key, value) in settings.into_iter().chain(emptied) {
        args.extend([OsString::from("-c"), format!("{key}={value}").into()]);
    }
    let env = programs.environment.all().map(|(name, it)| (name.clone(), it.clone())).collect();
    StartCommand { program, args, env }
}
