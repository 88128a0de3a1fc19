//! `regent haproxy-sync`: notifies HAProxy of a new primary immediately, instead of leaving the
//! change to HAProxy's next health check.
//!
//! It steers writes only by setting the health state of servers, which HAProxy's own checks later
//! overwrite. If this process dies or is wrong, those checks alone therefore decide where writes
//! go. It also sets the weights of the read backend.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::route::haproxy;
use regent_core::spec::ReadWeights;
use regent_rpc::pb::v1;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::routes::follow::{RouteFollower, RouteSubscription, default_router_name};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliErrorKind, CliResult};
use crate::render::text;

/// Timeout for a request on HAProxy's stats socket. It is short because HAProxy responds directly
/// from its event loop.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying a failed update of HAProxy.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// HAProxy's answer for a server that its configuration does not have.
const UNKNOWN_SERVER: &str = "No such server.";
/// Maximum number of bytes read from a response of HAProxy. The response is empty on success.
const MAX_RESPONSE_BYTES: u64 = 4_096;

/// Options of `haproxy-sync`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run HAProxy with the configuration that `regent routes export --format haproxy --socket PATH`
prints. In a configuration of your own, name the backend for writes <service>-write, and give its
servers the names of the instances.

Examples:
  regent haproxy-sync orders --socket /run/haproxy/admin.sock
")]
pub struct HaproxySyncArgs {
    /// Name of the service
    pub service: String,
    /// Path of HAProxy's stats socket, which must be configured with `level admin`
    #[arg(long, value_name = "PATH")]
    pub socket: PathBuf,
    /// Name of the HAProxy backend for writes; default: SERVICE-write
    #[arg(long, value_name = "NAME")]
    pub backend: Option<String>,
    /// Name under which `regent routes` lists this process; default: haproxy-sync-PID@HOST
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
}

/// Runs `regent haproxy-sync` until it receives a stop signal.
pub async fn run(context: &CommandContext, args: HaproxySyncArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let mut stop = crate::context::ShutdownSignals::listen()?;
    let backend = args.backend.unwrap_or_else(|| match args.service.parse() {
        Ok(service) => format!("{}-write", haproxy::section_name(&service)),
        Err(_) => format!("{}-write", args.service),
    });
    let subscription = RouteSubscription {
        service: args.service,
        client: None,
        router: Some(args.name.unwrap_or_else(|| default_router_name("haproxy-sync"))),
    };
    let mut follower = RouteFollower::new(&cluster, subscription);
    // Weights are sent only while one of them is reduced, and once more afterwards, because
    // operators may have configured their own.
    let mut weighed = false;
    // The newest routing table, if it has not been sent to HAProxy yet.
    let mut pending_routes: Option<v1::Routes> = None;
    loop {
        tokio::select! {
            next = follower.next() => match next {
                Ok((_, routes)) => pending_routes = Some(routes),
                // Like HAProxy itself, this process keeps running while the coordinators are
                // unreachable.
                Err(error) if error.kind == CliErrorKind::Unreachable => {
                    tracing::warn!(%error,
                        "no coordinator is reachable; HAProxy relies on its own health checks \
                         meanwhile");
                    continue;
                }
                Err(error) => return Err(error),
            },
            () = tokio::time::sleep(RETRY_DELAY), if pending_routes.is_some() => {}
            () = stop.recv() => return Ok(()),
        }
        let Some(routes) = pending_routes.take() else { continue };
        let Some(commands) = health_commands(&backend, &routes) else { continue };
        if commands == HealthCommands::default() {
            follower.acknowledge(&routes).await;
            continue;
        }
        if let Err(why) = commands.push(&args.socket).await {
            // Until the retry succeeds, HAProxy relies on its own health checks.
            tracing::warn!(why, "could not send the new routes to HAProxy; retrying");
            pending_routes = Some(routes);
            continue;
        }
        follower.acknowledge(&routes).await;
        print_primary(context, &routes);
        if let Some(weights) =
            weight_commands(&routes).filter(|now| std::mem::replace(&mut weighed, now.1) || now.1)
        {
            // HAProxy's configuration may have no read backend, so the text of the response is
            // ignored.
            if send_commands(&args.socket, &weights.0).await.is_err() {
                (weighed, pending_routes) = (true, Some(routes));
            }
        }
    }
}

fn print_primary(context: &CommandContext, routes: &v1::Routes) {
    let epoch = routes.epoch.as_ref().map(text::epoch).unwrap_or_default();
    let primary = routes.write.as_ref().map(|one| &one.instance);
    context.out.print(
        || json!({ "epoch": epoch, "primary": primary }),
        || match primary {
            Some(primary) => format!("epoch {epoch}: {primary} accepts writes"),
            None => format!("epoch {epoch}: no instance accepts writes: {}", routes.closed),
        },
    );
}

/// HAProxy socket commands that mark the primary as up and all other servers as down.
#[derive(Debug, Default, PartialEq, Eq)]
struct HealthCommands {
    /// Commands that mark the non-primary servers as down, joined by semicolons.
    down: String,
    /// Command that marks the primary as up, or `None` if there is no primary.
    up: Option<String>,
}

impl HealthCommands {
    /// Sends the `down` commands before the `up` command, because HAProxy rejects all sessions
    /// while two servers are up. A non-primary server that HAProxy does not know, such as a
    /// recently added one, is tolerated; an unknown primary is an error.
    async fn push(&self, socket: &Path) -> Result<(), String> {
        let refused = |response: &str| format!("{}: {response}", socket.display());
        if !self.down.is_empty() {
            let response = send_commands(socket, &self.down).await?;
            let mut lines = response.lines().map(str::trim).filter(|line| !line.is_empty());
            if let Some(line) = lines.find(|line| *line != UNKNOWN_SERVER) {
                return Err(refused(line));
            }
        }
        let Some(up) = &self.up else { return Ok(()) };
        match send_commands(socket, up).await?.trim() {
            "" => Ok(()),
            response => Err(refused(response)),
        }
    }
}

/// Builds the health commands for a routing table. Returns `None`, so that HAProxy keeps its state,
/// if no primary is advertised but the primary may continue in failsafe mode (without the
/// coordinators).
fn health_commands(backend: &str, routes: &v1::Routes) -> Option<HealthCommands> {
    if routes.write.is_none() && routes.holds {
        return None;
    }
    if routes.drains {
        // A switchover is draining clients. HAProxy could pause them only with a setting that would
        // outlive this process, so nothing is sent and the switchover need not wait. Sessions
        // continue until the old primary is fenced.
        return Some(HealthCommands::default());
    }
    let primary = routes.write.as_ref().map(|one| one.instance.as_str());
    let set =
        |instance: &str, health: &str| format!("set server {backend}/{instance} health {health}");
    let others = routes.instances.iter().map(|one| one.instance.as_str());
    let down = others.filter(|one| Some(*one) != primary).map(|one| set(one, "down"));
    let up = primary.map(|one| set(one, "up"));
    Some(HealthCommands { down: down.collect::<Vec<_>>().join(";"), up })
}

/// Returns the commands that set the weights of the read backend, and whether any weight is
/// reduced.
fn weight_commands(routes: &v1::Routes) -> Option<(String, bool)> {
    let section = haproxy::section_name(&routes.service.parse().ok()?);
    let set = |one: &v1::RouteEndpoint| {
        format!("set server {section}-read/{} weight {}", one.instance, one.weight)
    };
    let commands: Vec<_> = routes.instances.iter().map(set).collect();
    Some((commands.join(";"), routes.instances.iter().any(|one| one.weight < ReadWeights::FULL)))
}

/// Sends `commands` to HAProxy's stats socket and returns the response, which has one line for each
/// failed command.
async fn send_commands(socket: &Path, commands: &str) -> Result<String, String> {
    let at = |error: std::io::Error| format!("{}: {error}", socket.display());
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await.map_err(at)?;
        stream.write_all(format!("{commands}\n").as_bytes()).await.map_err(at)?;
        let mut answer = String::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut answer).await.map_err(at)?;
        Ok(answer)
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await {
        Ok(exchange) => exchange,
        Err(_) => Err(format!("{}: no answer within {RESPONSE_TIMEOUT:?}", socket.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(instance: &str) -> v1::RouteEndpoint {
        v1::RouteEndpoint { instance: instance.into(), ..Default::default() }
    }

    fn routes(primary: Option<&str>) -> v1::Routes {
        let instances = ["a", "b", "c"].map(one).into();
        v1::Routes { write: primary.map(one), instances, ..Default::default() }
    }

    #[test]
    fn the_others_are_down_before_the_primary_is_up() {
        let exchange = health_commands("w", &routes(Some("b"))).expect("something to say");
        assert_eq!(exchange.down, "set server w/a health down;set server w/c health down");
        assert_eq!(exchange.up.as_deref(), Some("set server w/b health up"));
        let none = health_commands("w", &routes(None)).expect("something to say");
        assert!(none.up.is_none() && none.down.matches("down").count() == 3, "{none:?}");
    }

    #[tokio::test]
    async fn haproxy_may_lack_a_standby_but_not_the_primary() {
        let path = std::env::temp_dir().join(format!("regent-haproxy-{}.sock", std::process::id()));
        let _ = std::fs::remove_file(&path);
        let listener = tokio::net::UnixListener::bind(&path).expect("a socket");
        // It knows the servers a and b.
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut asked = vec![0; 1024];
                let read = stream.read(&mut asked).await.unwrap_or(0);
                let asked = String::from_utf8_lossy(&asked[..read]).into_owned();
                let unknown = asked.split(';').filter(|one| one.contains("w/c "));
                let response = unknown.map(|_| "No such server.\n\n").collect::<String>();
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        let exchange =
            |primary| health_commands("w", &routes(Some(primary))).expect("something to say");
        assert_eq!(exchange("b").push(&path).await, Ok(()));
        let error = exchange("c").push(&path).await.expect_err("it lacks the primary");
        assert!(error.contains("No such server"), "{error}");
        std::fs::remove_file(&path).expect("ours");
    }

    #[test]
    fn what_a_node_cannot_prove_is_not_taken_back_from_a_primary_that_holds() {
        assert_eq!(health_commands("w", &v1::Routes { holds: true, ..routes(None) }), None);
    }
}
