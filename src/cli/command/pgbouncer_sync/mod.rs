//! `regent pgbouncer-sync`: pauses PgBouncer's clients while no instance accepts writes, and
//! resumes them on the new primary.
//!
//! ```text
//! no primary  ── PAUSE ── all server connections released ── acknowledge the routes
//! new primary ── write databases file ── RELOAD ── (KILL, if PAUSE hangs) ── RESUME
//! ```
//!
//! If no new primary appears within `--pause-limit`, clients are resumed on the old address, so
//! that they do not wait forever. The process can be restarted at any time, because it starts from
//! the coordinators' current routes.

mod admin;
mod file;

use std::path::PathBuf;
use std::time::Duration;

use regent_core::id::ServiceName;
use regent_rpc::convert::common::parse_service_name;
use regent_rpc::pb::v1;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::admin::AdminConsole;
use super::routes::follow::{RouteFollower, RouteSubscription, default_router_name};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::render::text;

/// Delay before retrying a PgBouncer command that failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Options of `pgbouncer-sync`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run PgBouncer with the configuration that `regent routes export --format pgbouncer` prints. In a
configuration of your own, use transaction pooling, and include the --databases-file. Start this
command before PgBouncer, because it creates that file.

To make a switchover wait until PgBouncer has paused its clients, add this to the service's
declaration:
  [policy.await_routers]
  percent = 100
  within_ms = 5000

Examples:
  regent pgbouncer-sync orders --database app --databases-file /etc/pgbouncer/regent.ini
  regent pgbouncer-sync orders --database app --read-ending _ro --settings pool_size=20
  regent pgbouncer-sync orders --admin postgres://pgbouncer@127.0.0.1:6432
")]
pub struct PgbouncerSyncArgs {
    /// Name of the service
    pub service: String,
    /// Name of a database, as clients specify it; default: the name of the service
    #[arg(long = "database", value_name = "NAME")]
    pub databases: Vec<String>,
    /// File to write the database entries to; PgBouncer's configuration must include it
    #[arg(long, value_name = "FILE", default_value = "/etc/pgbouncer/regent.ini")]
    pub databases_file: PathBuf,
    /// Also offer every database on the standbys, under its name plus this suffix, such as `_ro`
    ///
    /// Use these databases for read-only sessions. This needs PgBouncer 1.17 or later.
    #[arg(long, value_name = "SUFFIX")]
    pub read_ending: Option<String>,
    /// Additional PgBouncer settings for every database entry, such as pool_size=20
    #[arg(long, value_name = "KEY=VALUE", default_value = "")]
    pub settings: String,
    /// Connection string for PgBouncer's admin console
    ///
    /// The user `pgbouncer` needs no password over the Unix socket if this command runs as the same
    /// operating system user as PgBouncer. For another user, set the password in PGPASSWORD.
    #[arg(
        long,
        value_name = "DSN",
        default_value = "host=/var/run/postgresql port=6432 user=pgbouncer"
    )]
    pub admin: String,
    /// Maximum time to keep clients paused while no instance accepts writes
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = crate::duration::parse)]
    pub pause_limit: Duration,
    /// Name under which `regent routes` lists this process; default: pgbouncer-sync-PID@HOST
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
}

/// The action that the current routes require of PgBouncer.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RouteAction {
    /// Send clients to the primary at this address.
    Serve(String),
    /// Pause clients, because no instance accepts writes.
    Hold,
    /// Change nothing, because the coordinator cannot confirm whether a primary accepts writes.
    Leave,
}

fn required_action(routes: &v1::Routes) -> RouteAction {
    match &routes.write {
        Some(one) => RouteAction::Serve(one.address.clone()),
        None if routes.holds || routes.unproven => RouteAction::Leave,
        None => RouteAction::Hold,
    }
}

/// Keeps PgBouncer in sync with the service's routes until a stop signal arrives.
pub async fn run(context: &CommandContext, mut args: PgbouncerSyncArgs) -> CliResult {
    let service = parse_service_name("service", &args.service).map_err(|bad| {
        CliError::usage(format!("{:?} is not a valid service name", args.service))
            .with_cause_text(bad.to_string())
    })?;
    if args.databases.is_empty() {
        args.databases.push(args.service.clone());
    }
    file::validate_options(&args.databases, args.read_ending.as_deref(), &args.settings)?;
    let admin = AdminConsole::new(&args.admin, args.databases.clone())?;
    let cluster = ClusterClient::open(&context.globals)?;
    let mut stop = crate::context::ShutdownSignals::listen()?;
    let name = args.name.clone().unwrap_or_else(|| default_router_name("pgbouncer-sync"));
    let subscription =
        RouteSubscription { service: args.service.clone(), client: None, router: Some(name) };
    let mut follower = RouteFollower::new(&cluster, subscription);
    let mut sync = PgBouncerSync::new(context, &args, service, admin);
    let ended = loop {
        // Slow work happens after this `select!`, because `select!` can cancel a branch midway.
        let mut paused = None;
        tokio::select! {
            next = follower.next() => match next {
                Ok((_, routes)) => sync.pending_routes = Some(routes),
                // Keep running while the coordinators are unreachable, as PgBouncer does.
                Err(error) if error.kind == CliErrorKind::Unreachable => {
                    tracing::warn!(%error, "no coordinator is reachable; retrying");
                }
                Err(error) => break Err(error),
            },
            pause_result = sync.wait_for_event() => paused = pause_result,
            () = stop.recv() => break Ok(()),
        }
        if let Some(pause_result) = paused {
            sync.finish_pause(pause_result).await;
        }
        sync.enforce_pause_limit().await;
        match sync.apply_routes().await {
            ApplyOutcome::Applied(routes) => {
                follower.acknowledge(&routes).await;
                sync.print_applied(&routes);
            }
            ApplyOutcome::Nothing => {}
            ApplyOutcome::Unproven => follower.switch_coordinator().await,
        }
    };
    // Resume paused clients before exiting, because nothing would resume them afterwards.
    if sync.paused_since.is_some()
        && let Err(why) = sync.admin.resume().await
    {
        tracing::warn!(
            why,
            "could not resume PgBouncer before exiting; its clients may still be paused"
        );
    }
    ended
}

/// Progress of PgBouncer's `PAUSE` command.
enum PauseProgress {
    /// No `PAUSE` is in effect or in progress.
    No,
    /// `PAUSE` is waiting for the last server connection to be released.
    Pending(JoinHandle<Result<(), String>>),
    /// `PAUSE` has completed, so no client can run a query.
    Done,
}

/// Result of an attempt to apply the latest routes to PgBouncer.
enum ApplyOutcome {
    /// PgBouncer now follows these routes.
    Applied(Box<v1::Routes>),
    /// There was nothing to apply, or applying has not finished yet.
    Nothing,
    /// The coordinator cannot confirm the write route, so another coordinator should be tried.
    Unproven,
}

/// Applies routes to one PgBouncer, and tracks what that PgBouncer has loaded and whether it is
/// paused.
struct PgBouncerSync<'a> {
    context: &'a CommandContext,
    args: &'a PgbouncerSyncArgs,
    service: ServiceName,
    admin: AdminConsole,
    /// The latest routes, or `None` if they need no further action.
    pending_routes: Option<v1::Routes>,
    /// The primary address that PgBouncer is known to have loaded from the databases file. `None`
    /// before the first reload.
    loaded_address: Option<String>,
    /// True if the databases file has changed since PgBouncer last read it.
    needs_reload: bool,
    pause: PauseProgress,
    /// Time since which clients may have been paused, or `None` if they are not paused. It is set
    /// at startup, because an earlier run of this command may have left PgBouncer paused.
    paused_since: Option<Instant>,
    /// True if `--pause-limit` has expired. Clients are then not paused again until an instance has
    /// accepted writes.
    limit_passed: bool,
    /// Earliest time for the next attempt after a PgBouncer command has failed.
    retry_at: Instant,
}

impl<'a> PgBouncerSync<'a> {
    fn new(
        context: &'a CommandContext,
        args: &'a PgbouncerSyncArgs,
        service: ServiceName,
        admin: AdminConsole,
    ) -> Self {
        let now = Instant::now();
        Self {
            context,
            args,
            service,
            admin,
            pending_routes: None,
            loaded_address: None,
            needs_reload: false,
            pause: PauseProgress::No,
            paused_since: Some(now),
            limit_passed: false,
            retry_at: now,
        }
    }

    /// Waits until a pending `PAUSE` finishes, the pause limit expires or a retry is due. Returns
    /// the result of `PAUSE` in the first case, and `None` otherwise.
    async fn wait_for_event(&mut self) -> Option<Result<(), String>> {
        let limit =
            self.paused_since.map(|since| (since + self.args.pause_limit).max(self.retry_at));
        let is_pending = matches!(self.pause, PauseProgress::Pending(_));
        let again = (self.pending_routes.is_some() && !is_pending).then_some(self.retry_at);
        let until = |at: Option<Instant>| tokio::time::sleep_until(at.unwrap_or_else(Instant::now));
        let pause = &mut self.pause;
        let paused = async {
            match pause {
                PauseProgress::Pending(pause) => pause.await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            pause_result = paused => {
                self.pause = PauseProgress::No;
                Some(pause_result.unwrap_or_else(|end| Err(end.to_string())))
            }
            () = until(limit), if limit.is_some() => None,
            () = until(again), if again.is_some() => None,
        }
    }

    /// Records the result of a finished `PAUSE`, and resumes the clients if it failed.
    async fn finish_pause(&mut self, pause_result: Result<(), String>) {
        match pause_result {
            Ok(()) => self.pause = PauseProgress::Done,
            Err(why) => {
                tracing::warn!(why, "could not pause PgBouncer; resuming its clients");
                // With several databases, some may have been paused before the failure.
                self.resume_clients().await;
            }
        }
    }

    /// Resumes the clients without changing the primary's address. A failure is logged and retried
    /// later.
    async fn resume_clients(&mut self) {
        self.retry_at = Instant::now() + RETRY_DELAY;
        match self.admin.resume().await {
            Ok(()) => (self.pause, self.paused_since) = (PauseProgress::No, None),
            Err(why) => tracing::warn!(why, "could not resume PgBouncer's clients; retrying"),
        }
    }

    /// Resumes the clients if they have been paused for `--pause-limit`.
    async fn enforce_pause_limit(&mut self) {
        let limit = self.args.pause_limit;
        let is_over = self.paused_since.is_some_and(|since| since.elapsed() >= limit);
        if is_over && Instant::now() >= self.retry_at {
            tracing::warn!(
                ?limit,
                "no instance accepted writes within --pause-limit; resuming PgBouncer's clients"
            );
            self.limit_passed = true;
            self.resume_clients().await;
        }
    }

    /// Applies the pending routes to PgBouncer, unless a retry delay is still running.
    async fn apply_routes(&mut self) -> ApplyOutcome {
        if Instant::now() < self.retry_at {
            return ApplyOutcome::Nothing;
        }
        let Some(routes) = self.pending_routes.clone() else { return ApplyOutcome::Nothing };
        let done = match required_action(&routes) {
            RouteAction::Leave => {
                self.pending_routes = None;
                return if routes.holds { ApplyOutcome::Nothing } else { ApplyOutcome::Unproven };
            }
            RouteAction::Hold => self.pause_clients(&routes).await,
            RouteAction::Serve(address) => self.route_to_primary(&routes, &address).await,
        };
        match done {
            Ok(true) => {
                self.pending_routes = None;
                ApplyOutcome::Applied(Box::new(routes))
            }
            Ok(false) => ApplyOutcome::Nothing,
            Err(why) => {
                self.retry_at = Instant::now() + RETRY_DELAY;
                tracing::warn!(why, "could not apply the current routes to PgBouncer; retrying");
                ApplyOutcome::Nothing
            }
        }
    }

    async fn pause_clients(&mut self, routes: &v1::Routes) -> Result<bool, String> {
        // PgBouncer cannot start without the databases file, so write it even if there has never
        // been a primary.
        if let Some(one) = routes.instances.first()
            && !self.args.databases_file.exists()
        {
            self.write_databases_file(routes, &one.address)?;
        }
        match self.pause {
            PauseProgress::Done => Ok(true),
            PauseProgress::Pending(_) => Ok(false),
            // Do not acknowledge the routes, because the clients are no longer paused.
            PauseProgress::No if self.limit_passed => {
                self.retry_at = Instant::now() + RETRY_DELAY;
                Ok(false)
            }
            PauseProgress::No => {
                let pause = self.admin.pause().await?;
                self.pause = PauseProgress::Pending(tokio::spawn(pause));
                self.paused_since = Some(Instant::now());
                Ok(false)
            }
        }
    }

    async fn route_to_primary(
        &mut self,
        routes: &v1::Routes,
        address: &str,
    ) -> Result<bool, String> {
        self.write_databases_file(routes, address)?;
        let moved = self.loaded_address.as_deref() != Some(address);
        if moved || self.needs_reload {
            self.admin.reload().await?;
            self.needs_reload = false;
        }
        // If `PAUSE` is still pending and the address has changed, a client is waiting for the old
        // server, which may never respond. If the address is unchanged, no client needs to be
        // disconnected.
        if moved && self.loaded_address.is_some() && matches!(self.pause, PauseProgress::Pending(_))
        {
            self.admin.kill_stuck_clients().await?;
        }
        self.loaded_address = Some(address.to_owned());
        if self.paused_since.is_some() {
            self.admin.resume().await?;
        }
        (self.pause, self.paused_since, self.limit_passed) = (PauseProgress::No, None, false);
        Ok(true)
    }

    fn write_databases_file(&mut self, routes: &v1::Routes, address: &str) -> Result<(), String> {
        let names = &self.args.databases;
        let settings = &self.args.settings;
        let mut text = file::primary_entries(&self.service, routes, names, address, settings);
        if let Some(ending) = &self.args.read_ending {
            text += &file::read_only_entries(routes, names, ending, settings);
        }
        self.needs_reload |= file::replace(&self.args.databases_file, &text)?;
        Ok(())
    }

    fn print_applied(&self, routes: &v1::Routes) {
        let epoch = routes.epoch.as_ref().map(text::epoch).unwrap_or_default();
        let primary = routes.write.as_ref().map(|one| &one.instance);
        self.context.out.print(
            || json!({ "epoch": epoch, "primary": primary, "paused": primary.is_none() }),
            || match primary {
                Some(primary) => format!("epoch {epoch}: clients are routed to {primary}"),
                None => format!("epoch {epoch}: clients are paused: {}", routes.closed),
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_wait_while_nobody_takes_writes_but_for_a_primary_that_holds() {
        let nobody = v1::Routes::default();
        assert_eq!(required_action(&nobody), RouteAction::Hold);
        assert_eq!(
            required_action(&v1::Routes { drains: true, ..nobody.clone() }),
            RouteAction::Hold
        );
        assert_eq!(
            required_action(&v1::Routes { holds: true, ..nobody.clone() }),
            RouteAction::Leave
        );
        assert_eq!(
            required_action(&v1::Routes { unproven: true, ..nobody.clone() }),
            RouteAction::Leave
        );
        let write = Some(v1::RouteEndpoint { address: "a:1".into(), ..Default::default() });
        assert_eq!(
            required_action(&v1::Routes { write, ..nobody }),
            RouteAction::Serve("a:1".into())
        );
    }
}
