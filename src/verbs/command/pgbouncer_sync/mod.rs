//! `regent pgbouncer-sync`: PgBouncer holds its clients while no instance takes writes, and lets
//! them go on at the new primary.
//!
//! ```text
//! no instance takes writes ── PAUSE ── all server connections are free: acknowledged
//! an instance takes writes ── file of databases ── RELOAD ── (KILL, if PAUSE hangs) ── RESUME
//! ```
//!
//! Clients must not wait for ever. After `--pause-limit` without a new primary they go on to the
//! old one, and get whatever that instance answers. This process may be ended and started at any
//! time: it begins with what the nodes say now.

mod admin;
mod file;

use std::path::PathBuf;
use std::time::Duration;

use regent_core::id::ServiceName;
use regent_rpc::convert::common::service_name;
use regent_rpc::pb::v1;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::admin::Admin;
use super::routes::follow::{Follower, Wanted, own_name};
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Kind, Outcome};
use crate::render::text;

/// Pause between two tries to reach a PgBouncer that does not answer.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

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
pub struct Args {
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

/// What the routes ask of PgBouncer.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Wish {
    /// Clients go there.
    Serve(String),
    /// Clients wait.
    Hold,
    /// What was done before stands, because this node cannot prove anything.
    Leave,
}

fn wish(routes: &v1::Routes) -> Wish {
    match &routes.write {
        Some(one) => Wish::Serve(one.address.clone()),
        None if routes.holds || routes.unproven => Wish::Leave,
        None => Wish::Hold,
    }
}

/// Runs it until it is told to end.
pub async fn run(context: &Context, mut args: Args) -> Outcome {
    let service = service_name("service", &args.service).map_err(|bad| {
        CliError::usage(format!("{:?} is not a valid service name", args.service))
            .because(bad.to_string())
    })?;
    if args.databases.is_empty() {
        args.databases.push(args.service.clone());
    }
    file::check(&args.databases, args.read_ending.as_deref(), &args.settings)?;
    let admin = Admin::new(&args.admin, args.databases.clone())?;
    let cluster = Cluster::open(&context.globals)?;
    let mut stop = crate::context::Stop::listen()?;
    let name = args.name.clone().unwrap_or_else(|| own_name("pgbouncer-sync"));
    let wanted = Wanted { service: args.service.clone(), client: None, router: Some(name) };
    let mut follower = Follower::new(&cluster, wanted);
    let mut sync = Sync::new(context, &args, service, admin);
    let ended = loop {
        // Slow work is done after this `select!`, because it may drop any of its branches half-way.
        let mut paused = None;
        tokio::select! {
            next = follower.next() => match next {
                Ok((_, routes)) => sync.wanted = Some(routes),
                // This process goes on without the nodes, as PgBouncer does.
                Err(error) if error.kind == Kind::Unreachable => {
                    tracing::warn!(%error, "no coordinator is reachable; retrying");
                }
                Err(error) => break Err(error),
            },
            said = sync.wakes() => paused = said,
            () = stop.told() => break Ok(()),
        }
        if let Some(said) = paused {
            sync.paused(said).await;
        }
        sync.limit().await;
        match sync.go_on().await {
            Done::Applied(routes) => {
                follower.applied(&routes).await;
                sync.told(&routes);
            }
            Done::Nothing => {}
            Done::Unproven => follower.leave().await,
        }
    };
    // This process ends and could not let clients go on later, so they must not be held.
    if sync.holds_since.is_some()
        && let Err(why) = sync.admin.resume().await
    {
        tracing::warn!(
            why,
            "could not resume PgBouncer before exiting; its clients may still be paused"
        );
    }
    ended
}

/// How far PAUSE is.
enum Pause {
    /// Not asked for.
    No,
    /// It waits for the last server connection.
    Pending(JoinHandle<Result<(), String>>),
    /// No client goes on.
    Done,
}

/// What came of the newest table.
enum Done {
    /// PgBouncer does what it says.
    Applied(Box<v1::Routes>),
    /// Not yet, or it was done before.
    Nothing,
    /// The node cannot prove anything.
    Unproven,
}

/// PgBouncer, and what it was told.
struct Sync<'a> {
    context: &'a Context,
    args: &'a Args,
    service: ServiceName,
    admin: Admin,
    /// The newest table, while PgBouncer does not do what it says.
    wanted: Option<v1::Routes>,
    /// The address that it has surely read from its file.
    loaded: Option<String>,
    /// The file has changed since PgBouncer read it.
    is_unread: bool,
    pause: Pause,
    /// Since when PgBouncer may hold clients. An earlier run of this verb may have paused it.
    holds_since: Option<Instant>,
    /// Clients were held for the longest allowed time. They are not held again before an instance
    /// takes writes.
    limit_passed: bool,
    /// No new try before this time, because PgBouncer refused something.
    again_at: Instant,
}

impl<'a> Sync<'a> {
    fn new(context: &'a Context, args: &'a Args, service: ServiceName, admin: Admin) -> Self {
        let now = Instant::now();
        Self {
            context,
            args,
            service,
            admin,
            wanted: None,
            loaded: None,
            is_unread: false,
            pause: Pause::No,
            holds_since: Some(now),
            limit_passed: false,
            again_at: now,
        }
    }

    /// Returns when something is to be done without news from the nodes. The result is what PAUSE
    /// said at its end.
    async fn wakes(&mut self) -> Option<Result<(), String>> {
        let limit =
            self.holds_since.map(|since| (since + self.args.pause_limit).max(self.again_at));
        let is_pending = matches!(self.pause, Pause::Pending(_));
        let again = (self.wanted.is_some() && !is_pending).then_some(self.again_at);
        let until = |at: Option<Instant>| tokio::time::sleep_until(at.unwrap_or_else(Instant::now));
        let pause = &mut self.pause;
        let paused = async {
            match pause {
                Pause::Pending(pause) => pause.await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            said = paused => {
                self.pause = Pause::No;
                Some(said.unwrap_or_else(|end| Err(end.to_string())))
            }
            () = until(limit), if limit.is_some() => None,
            () = until(again), if again.is_some() => None,
        }
    }

    /// PAUSE has come to its end.
    async fn paused(&mut self, said: Result<(), String>) {
        match said {
            Ok(()) => self.pause = Pause::Done,
            Err(why) => {
                tracing::warn!(why, "could not pause PgBouncer; resuming its clients");
                // Some of several databases may be paused already.
                self.release().await;
            }
        }
    }

    /// Lets clients go on where they were; what fails is tried again.
    async fn release(&mut self) {
        self.again_at = Instant::now() + AGAIN_AFTER;
        match self.admin.resume().await {
            Ok(()) => (self.pause, self.holds_since) = (Pause::No, None),
            Err(why) => tracing::warn!(why, "could not resume PgBouncer's clients; retrying"),
        }
    }

    /// Lets clients go on once they have been held for the longest allowed time.
    async fn limit(&mut self) {
        let limit = self.args.pause_limit;
        let is_over = self.holds_since.is_some_and(|since| since.elapsed() >= limit);
        if is_over && Instant::now() >= self.again_at {
            tracing::warn!(
                ?limit,
                "no instance accepted writes within --pause-limit; resuming PgBouncer's clients"
            );
            self.limit_passed = true;
            self.release().await;
        }
    }

    /// Makes PgBouncer do what the newest table says.
    async fn go_on(&mut self) -> Done {
        if Instant::now() < self.again_at {
            return Done::Nothing;
        }
        let Some(routes) = self.wanted.clone() else { return Done::Nothing };
        let done = match wish(&routes) {
            Wish::Leave => {
                self.wanted = None;
                return if routes.holds { Done::Nothing } else { Done::Unproven };
            }
            Wish::Hold => self.hold(&routes).await,
            Wish::Serve(address) => self.serve(&routes, &address).await,
        };
        match done {
            Ok(true) => {
                self.wanted = None;
                Done::Applied(Box::new(routes))
            }
            Ok(false) => Done::Nothing,
            Err(why) => {
                self.again_at = Instant::now() + AGAIN_AFTER;
                tracing::warn!(why, "could not apply the current routes to PgBouncer; retrying");
                Done::Nothing
            }
        }
    }

    async fn hold(&mut self, routes: &v1::Routes) -> Result<bool, String> {
        // PgBouncer does not start without its file, and there may never have been a primary.
        if let Some(one) = routes.instances.first()
            && !self.args.databases_file.exists()
        {
            self.write(routes, &one.address)?;
        }
        match self.pause {
            Pause::Done => Ok(true),
            Pause::Pending(_) => Ok(false),
            // Nothing is acknowledged, because PgBouncer holds no clients.
            Pause::No if self.limit_passed => {
                self.again_at = Instant::now() + AGAIN_AFTER;
                Ok(false)
            }
            Pause::No => {
                let pause = self.admin.pause().await?;
                self.pause = Pause::Pending(tokio::spawn(pause));
                self.holds_since = Some(Instant::now());
                Ok(false)
            }
        }
    }

    async fn serve(&mut self, routes: &v1::Routes, address: &str) -> Result<bool, String> {
        self.write(routes, address)?;
        let moved = self.loaded.as_deref() != Some(address);
        if moved || self.is_unread {
            self.admin.reload().await?;
            self.is_unread = false;
        }
        // PAUSE has not ended, and the address is a new one: a client waits for the old server,
        // which may never answer. With the same address, no client has to be ended.
        if moved && self.loaded.is_some() && matches!(self.pause, Pause::Pending(_)) {
            self.admin.kill_who_hangs().await?;
        }
        self.loaded = Some(address.to_owned());
        if self.holds_since.is_some() {
            self.admin.resume().await?;
        }
        (self.pause, self.holds_since, self.limit_passed) = (Pause::No, None, false);
        Ok(true)
    }

    fn write(&mut self, routes: &v1::Routes, address: &str) -> Result<(), String> {
        let names = &self.args.databases;
        let settings = &self.args.settings;
        let mut text = file::text(&self.service, routes, names, address, settings);
        if let Some(ending) = &self.args.read_ending {
            text += &file::reads(routes, names, ending, settings);
        }
        self.is_unread |= file::replace(&self.args.databases_file, &text)?;
        Ok(())
    }

    fn told(&self, routes: &v1::Routes) {
        let epoch = routes.epoch.as_ref().map(text::epoch).unwrap_or_default();
        let primary = routes.write.as_ref().map(|one| &one.instance);
        self.context.out.value(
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
        assert_eq!(wish(&nobody), Wish::Hold);
        assert_eq!(wish(&v1::Routes { drains: true, ..nobody.clone() }), Wish::Hold);
        assert_eq!(wish(&v1::Routes { holds: true, ..nobody.clone() }), Wish::Leave);
        assert_eq!(wish(&v1::Routes { unproven: true, ..nobody.clone() }), Wish::Leave);
        let write = Some(v1::RouteEndpoint { address: "a:1".into(), ..Default::default() });
        assert_eq!(wish(&v1::Routes { write, ..nobody }), Wish::Serve("a:1".into()));
    }
}
