//! `regent demo`: demonstrates Regent with real processes in a temporary lab (a local test
//! cluster), and fails if any of its checks fails. The demo removes its processes and files when it
//! ends.

mod candidate;
mod elections;
mod failover;
mod playground;
mod report;
mod timeline;
mod valkey;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use regent_lab::Lab;
use tokio::signal::unix::{SignalKind, signal};

use super::lab::{EngineName, from_lab_error};
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult, ErrorContext as _};
pub use playground::Playground;
use timeline::DemoTimeline;

/// Options of `demo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Starts three coordinators, three PostgreSQL instances and a client that writes to them (through
HAProxy, if it is installed). Then kills the primary's host, and shows the failover until the old
primary is back as a standby.
Everything runs on this machine, in a temporary directory, and is removed afterwards.
Exit code 0 means that every check passed; with PostgreSQL, that no acknowledged row was lost.
")]
pub struct DemoArgs {
    /// Working directory [default: a new temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Database engine. Valkey needs root, and may lose writes up to the limit that the demo shows
    #[arg(long, value_enum, default_value_t, conflicts_with_all = ["elections", "console"])]
    pub engine: EngineName,
    /// Demonstrate leader election for applications, without a database: kill the elected client,
    /// then the leading coordinator
    #[arg(long)]
    pub elections: bool,
    /// Run a test cluster with two regions until Ctrl-C, so that you can inject faults from the web
    /// console
    #[arg(long, conflicts_with = "elections")]
    pub console: bool,
}

/// Runs the selected demo, and cleans up afterwards even if the demo fails or is interrupted.
pub async fn run(context: &CommandContext, args: DemoArgs) -> CliResult {
    let dir = choose_lab_dir(args.dir)?;
    let mut stop = ShutdownSignals::listen()?;
    let timeline = Arc::new(DemoTimeline::new(context.out));
    let demo_result = tokio::select! {
        demo_result = run_scenario(&dir, &timeline, args.elections, args.engine) => demo_result,
        () = stop.recv() => Err(CliError::refused("the demo was interrupted")),
    };
    let cleaned = clean_up(&dir, &timeline).await;
    timeline.print_if_json();
    demo_result.and(cleaned)?;
    timeline.require_checks_passed()
}

/// Runs `regent demo --console` until it is interrupted. The caller passes `serve`, which runs the
/// web console, because this crate does not depend on the console.
pub async fn run_with_console<Serving: Future<Output = CliResult>>(
    context: &CommandContext,
    args: DemoArgs,
    serve: impl FnOnce(Playground) -> Serving,
) -> CliResult {
    let (dir, mut stop) = (choose_lab_dir(args.dir)?, ShutdownSignals::listen()?);
    // Handle SIGHUP, so that closing the terminal does not leave the lab running.
    let mut hangup =
        signal(SignalKind::hangup()).or_internal(|| "cannot listen for signals".to_owned())?;
    let timeline = DemoTimeline::new(context.out);
    let served = tokio::select! {
        served = async { serve(Playground::up(&dir, &timeline).await?).await } => served,
        () = stop.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    };
    served.and(clean_up(&dir, &timeline).await)
}

fn choose_lab_dir(given: Option<PathBuf>) -> CliResult<PathBuf> {
    let name = format!("regent-demo-{}", std::process::id());
    let dir = given.unwrap_or_else(|| std::env::temp_dir().join(name));
    if Lab::exists(&dir) {
        // Fail before the cleanup can run, because the existing lab does not belong to this demo.
        return Err(from_lab_error("cannot start the demo", regent_lab::LabError::Exists { dir }));
    }
    Ok(dir)
}

async fn run_scenario(
    dir: &Path,
    timeline: &Arc<DemoTimeline>,
    elections: bool,
    engine: EngineName,
) -> CliResult {
    if elections {
        elections::run_demo(dir, timeline).await
    } else if engine == EngineName::Valkey {
        valkey::run_demo(dir, timeline).await
    } else {
        failover::run_demo(dir, timeline).await
    }
}

async fn clean_up(dir: &Path, timeline: &DemoTimeline) -> CliResult {
    if !Lab::exists(dir) {
        return Ok(());
    }
    let ended =
        regent_lab::down(dir).await.map_err(|error| from_lab_error("cannot clean up", error))?;
    timeline.record(format!("stopped {ended} processes and removed {}", dir.display()));
    Ok(())
}
