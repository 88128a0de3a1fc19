//! Agents for engines other than PostgreSQL: a program without data, and a database behind a
//! driver.
//!
//! Only the fencer starts and stops their servers, so no fencing proof depends on a driver or a
//! health check.

mod driver;
mod driver_probes;
mod process;
mod program;
mod redundancy;

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use regent_core::agent::{DataDirState, LocalInstanceState, StartupRole};
use regent_core::role::DesiredRole;
use regent_rpc::tls::Tls;
use regent_tasks::box_future;
use tokio::sync::Notify;

use crate::config::other::NonPostgresConfig;
use crate::runtime::context::AgentRuntime;
use crate::start_error::StartError;

pub(crate) async fn run_agent(
    config: NonPostgresConfig,
    program: PathBuf,
    tls: Arc<Tls>,
    stop: Arc<Notify>,
) -> Result<(), StartError> {
    let mut frame = AgentRuntime::open(config.host(), program).await?;
    let server = match config.driver {
        Some(table) => driver::start(table, &mut frame).await,
        None => program::start(config.program.unwrap_or_default(), &mut frame),
    };
    let server = match server {
        Ok(server) => server,
        Err(why) => {
            // The fencer refuses to quit if a server is running under it.
            let _ = frame.guard.quit().await;
            return Err(StartError::Engine(why));
        }
    };
    let mut known = LocalInstanceState::new(config.instance);
    known.engine = frame.host.engine;
    known.record_data_directory(server.inspect().await);
    known.is_exit_proven = crate::guard::is_stop_proven(&frame.guard.status());
    if frame.guard.is_server_running() {
        known.record_server_adopted();
        // Assume that the server is still the primary, because its deadline must be extended before
        // it first answers.
        let book = &frame.notes.state;
        let leads =
            book.directive.as_ref().filter(|it| matches!(it.order, DesiredRole::Lead { .. }));
        if leads.is_some_and(|it| it.epoch == book.led) {
            known.data = DataDirState::Present(StartupRole::Primary);
        }
        tracing::info!(
            "the server is already running under Regent's watchdog process (the fencer); the \
             agent resumes supervising it"
        );
    }
    let (ticker, page, reports) = (frame.ticker.clone(), frame.page.clone(), frame.reports.clone());
    let certificates = crate::postgres::monitor::certificates::watch(
        tls.clone(),
        None,
        None,
        ticker,
        page,
        reports,
    );
    frame.tasks.spawn(box_future(certificates));
    frame.run(server, known, tls, stop).await
}

/// Returns the configuration errors that can only be found on this host, such as a missing
/// executable. Starts nothing.
pub fn check(config: &NonPostgresConfig) -> Vec<String> {
    let of_program = config
        .program
        .iter()
        .flat_map(|it| [("program.command", &it.command), ("program.check", &it.check)]);
    let commands = config.driver.iter().map(|it| ("driver.command", &it.command)).chain(of_program);
    let commands = commands.chain([("hooks.role", &config.hooks.role)]);
    let missing = commands.filter_map(|(key, words)| {
        Some(format!("{key}: {}", process::find_executable(words.first()?).err()?))
    });
    let no_dir = config.program.iter().filter(|it| !it.dir.is_dir());
    let no_dir = no_dir.map(|it| format!("program.dir: {} is not a directory", it.dir.display()));
    let user = process::server_user(&config.host());
    let closed = config.program.as_ref().zip(user.clone().ok().flatten()).and_then(|(it, user)| {
        let log = it.log();
        let place = if log.exists() { &log } else { log.parent()? };
        // The group write bit may also represent an ACL, so treat it as possible write access.
        let is_closed = place
            .metadata()
            .is_ok_and(|it| it.uid() != user.uid.as_raw() && it.mode() & 0o022 == 0);
        is_closed
            .then(|| format!("program.log: the user {} cannot write {}", user.name, log.display()))
    });
    missing.chain(no_dir).chain(closed).chain(user.err()).collect()
}
