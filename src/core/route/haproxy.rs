//! Generates a complete HAProxy configuration for one service, with one port for writes and one for
//! reads.
//!
//! HAProxy polls each instance's agent for its role. It knows nothing about fencing, and relies on
//! the old primary failing its check before the new one passes. The configuration works around
//! these properties of HAProxy:
//!
//! - Each server is polled on its own schedule, and counts as up until its first check. The write
//!   port therefore accepts no client while more than one server is up.
//! - A server that is marked down keeps its sessions by default, so they are shut down explicitly.
//! - A refused connection is retried on the same server after a second. Retries are disabled,
//!   because the client retries sooner.
//! - A check fails if it has not connected within `inter`, regardless of the timeouts, so `inter`
//!   grows with the round-trip time.
//! - A lost packet delays a connection by a second, which fails a check. A server is therefore
//!   marked down only after several consecutive failures, and the checks after a failure follow
//!   immediately.
//! - An agent's weight is a percentage of the server's weight, rounded down, so with the default
//!   weight of 1 anything below 100% would be 0. Also, `leastconn` ignores weights for short
//!   sessions.
//! - Without `maxconn`, HAProxy allocates for as many sessions as the file descriptor limit allows,
//!   which in some containers is a billion.

use std::fmt::Write as _;

use super::distance::{self, RouterRoundTripTime};
use super::fitness::MAX_READ_LAG_BYTES;
use super::partition::health_check_path;
use crate::id::{InstanceName, PartitionName, ServiceName};
use crate::spec::ReadWeights;

/// Number of consecutive failed checks that mark a server as down, which terminates all its
/// sessions. If one packet in 200 is lost, four checks fail by chance once in several months.
const FAILED_CHECKS_UNTIL_DOWN: u32 = 4;
/// Milliseconds between the checks that follow a failed one.
const RECHECK_INTERVAL_MS: u64 = 10;
/// An idle session is closed after this long. TCP keepalives close the sessions of dead peers
/// sooner.
const IDLE_HOURS: u64 = 24;
/// The factor by which the HTTP check interval grows when agent-check is also in use.
const HTTP_INTERVAL_FACTOR: u64 = 2;
/// The factor by which the read port's check interval exceeds the write port's. Removing a standby
/// late costs only one error.
const READ_INTERVAL_FACTOR: u64 = 5;

/// The inputs from which an HAProxy configuration is generated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaproxyConfig {
    /// The service, whose name also labels the two ports in HAProxy's logs and statistics.
    pub service: ServiceName,
    /// The partition that these routes are for.
    pub partition: Option<PartitionName>,
    /// `host:port` where clients write.
    pub write: String,
    /// `host:port` where clients read.
    pub read: String,
    /// How often HAProxy checks whether an instance is primary. A role change is noticed after half
    /// of this interval on average, and after all of it at worst.
    pub check_interval_ms: u64,
    pub check_method: HaproxyCheckMethod,
    /// A Unix socket for the program that notifies HAProxy of role changes. Any process that can
    /// write to it has full control of HAProxy.
    pub socket: Option<String>,
    /// Maximum number of concurrent sessions on both ports together.
    pub max_sessions: u32,
    /// The round-trip time from HAProxy to the farthest agent.
    pub round_trip: RouterRoundTripTime,
    /// How long a host may be unreachable before its sessions are closed, or `None` to close them
    /// after the fewest failed checks. Use it with agent-check, because HTTP checks alone would
    /// notice a role change only after as many failures.
    pub tolerated_pause_ms: Option<u64>,
    /// The instances, in the order of the declaration.
    pub servers: Vec<BackendServer>,
}

/// How HAProxy queries an agent for its instance's role. Both methods terminate sessions when the
/// answer changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HaproxyCheckMethod {
    /// By an HTTP health check.
    Http,
    /// By HAProxy's agent-check, whose answers carry a weight and a reason that appear in the
    /// statistics. An additional HTTP check detects an unresponsive agent, which agent-check does
    /// not.
    AgentCheck,
}

/// An instance, as a router reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendServer {
    pub name: InstanceName,
    /// `host:port` for clients.
    pub address: String,
    /// The `host:port` at which the instance's agent answers HTTP checks. If the host differs from
    /// that in `address`, it is an IP address.
    pub health: String,
}

/// Returns the text of the configuration. It sets neither HAProxy's user nor its file locations,
/// which are chosen where HAProxy is started.
pub fn render(plan: &HaproxyConfig) -> String {
    let mut text = String::new();
    let mut line = |words: String| {
        // Writing into a string cannot fail.
        let _ = writeln!(text, "{words}");
    };
    let (service, far) = (section_name(&plan.service), plan.round_trip);
    let every = plan.check_interval_ms;
    line(format!(
        "# Service {}. Generated by Regent: do not edit, generate it again instead.",
        plan.service
    ));
    if far > RouterRoundTripTime::SAME_REGION {
        line(format!(
            "# The farthest agent responds after {} ms, and the check timeouts allow for that.",
            far.0
        ));
    }
    line("global".to_owned());
    line(format!("    maxconn {}", plan.max_sessions));
    if let Some(socket) = &plan.socket {
        let is_plain =
            socket.bytes().all(|it| it.is_ascii_alphanumeric() || b"/-._@".contains(&it));
        let socket =
            if is_plain { socket.clone() } else { format!("'{}'", socket.replace('\'', r"'\''")) };
        line(format!("    stats socket {socket} mode 600 level admin"));
    }
    line(String::new());
    line("defaults".to_owned());
    line("    mode tcp".to_owned());
    line("    # No retries: a client reconnects sooner than HAProxy would retry.".to_owned());
    line("    retries 0".to_owned());
    line(format!("    timeout connect {}ms", distance::CONNECT_TIMEOUT_MS));
    line(format!("    timeout check {}ms", far.health_check_timeout_ms()));
    line(format!("    timeout client {IDLE_HOURS}h"));
    line(format!("    timeout server {IDLE_HOURS}h"));
    line("    option clitcpka".to_owned());
    line("    option srvtcpka".to_owned());
    line("    option httpchk".to_owned());
    line("    http-check expect status 200".to_owned());
    line(String::new());
    line(format!("listen {service}-write"));
    line(format!("    bind {}", plan.write));
    line(
        "    # Servers are checked independently, and count as up until their first check."
            .to_owned(),
    );
    line(format!("    tcp-request connection reject unless {{ nbsrv({service}-write) eq 1 }}"));
    line(format!("    http-check send meth GET uri {}", check_uri(plan, "/primary")));
    line(default_server(plan, every));
    plan.servers.iter().for_each(|one| line(server_line(one, plan, "write", every)));
    line(String::new());
    line(format!("listen {service}-read"));
    line(format!("    bind {}", plan.read));
    line("    balance roundrobin".to_owned());
    let replica = format!("/replica?lag={MAX_READ_LAG_BYTES}");
    line(format!("    http-check send meth GET uri {}", check_uri(plan, &replica)));
    let slower = every.saturating_mul(READ_INTERVAL_FACTOR);
    line(format!("{} weight {}", default_server(plan, slower), ReadWeights::FULL));
    plan.servers.iter().for_each(|one| line(server_line(one, plan, "read", slower)));
    text
}

/// Returns the URI for the HTTP check. With agent-check, HTTP tests only that the agent is alive,
/// because a server is up only when both checks pass and the slower one would delay each role
/// change.
fn check_uri(plan: &HaproxyConfig, path: &str) -> String {
    match plan.check_method {
        HaproxyCheckMethod::Http => health_check_path(path, plan.partition.as_ref()),
        HaproxyCheckMethod::AgentCheck => "/liveness".to_owned(),
    }
}

/// Returns the service's name for use in HAProxy section names, which must not contain a slash.
pub fn section_name(service: &ServiceName) -> String {
    service.as_str().replace('/', ".")
}

fn default_server(plan: &HaproxyConfig, every: u64) -> String {
    // With agent-check, the HTTP check only detects an unresponsive agent, which is less urgent.
    let every = match plan.check_method {
        HaproxyCheckMethod::Http => every,
        HaproxyCheckMethod::AgentCheck => every.saturating_mul(HTTP_INTERVAL_FACTOR),
    };
    let mut inter = every.max(plan.round_trip.health_check_connect_ms());
    let mut fall = u64::from(FAILED_CHECKS_UNTIL_DOWN);
    if let Some(pause_ms) = plan.tolerated_pause_ms {
        // A check of an unreachable host fails after `inter`. A check of a hung agent fails after
        // the check timeout, which must not be longer, or the hung agent would count as up long
        // after the failover.
        inter = inter.max(plan.round_trip.health_check_timeout_ms());
        fall = fall.max(pause_ms.div_ceil(inter.saturating_add(RECHECK_INTERVAL_MS)));
    }
    format!(
        "    default-server inter {inter}ms fastinter {RECHECK_INTERVAL_MS}ms downinter {every}ms rise 1 \
         fall {fall} on-marked-down shutdown-sessions"
    )
}

fn server_line(server: &BackendServer, plan: &HaproxyConfig, side: &str, every: u64) -> String {
    let host_of = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
    let port = server.health.rsplit_once(':').map_or("", |(_, port)| port);
    let elsewhere =
        host_of(&server.health).filter(|host| host_of(&server.address).as_ref() != Some(host));
    let addr = elsewhere.as_ref().map(|host| format!(" addr {host}")).unwrap_or_default();
    let agent = match plan.check_method {
        HaproxyCheckMethod::Http => String::new(),
        HaproxyCheckMethod::AgentCheck => {
            let every = every.max(plan.round_trip.health_check_connect_ms());
            let side = plan.partition.as_ref().map_or(side.to_owned(), |it| format!("{side} {it}"));
            let host = elsewhere.map(|host| format!(" agent-addr {host}")).unwrap_or_default();
            format!(
                " agent-check{host} agent-port {port} agent-inter {every}ms agent-send \"{side}\\n\""
            )
        }
    };
    format!("    server {} {} check{addr} port {port}{agent}", server.name, server.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(name: &str, address: &str, health: &str) -> BackendServer {
        let name = InstanceName::parse(name).expect("a name");
        BackendServer { name, address: address.into(), health: health.into() }
    }

    fn kept(plan: &HaproxyConfig, file: &str) {
        let golden = format!("{}/testdata/{file}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&golden, render(plan)).expect("it can be written");
        }
        assert_eq!(render(plan), std::fs::read_to_string(golden).expect("it is kept"));
    }

    #[test]
    fn the_configurations_are_as_kept() {
        let plan = HaproxyConfig {
            check_method: HaproxyCheckMethod::Http,
            socket: None,
            partition: None,
            service: ServiceName::parse("orders").expect("a name"),
            write: "127.0.0.1:6432".into(),
            read: "127.0.0.1:6433".into(),
            check_interval_ms: 50,
            max_sessions: 400,
            round_trip: RouterRoundTripTime::SAME_REGION,
            tolerated_pause_ms: None,
            servers: vec![
                server("pg1", "10.0.1.1:5432", "10.0.1.1:8008"),
                server("pg2", "db-2.example.org:5432", "10.0.2.1:8008"),
            ],
        };
        kept(&plan, "haproxy.cfg");
        let socket = Some("/run/haproxy/admin.sock".to_owned());
        kept(
            &HaproxyConfig { check_method: HaproxyCheckMethod::AgentCheck, socket, ..plan.clone() },
            "haproxy_agent.cfg",
        );
        let patient = render(&HaproxyConfig {
            check_method: HaproxyCheckMethod::AgentCheck,
            tolerated_pause_ms: Some(6_000),
            ..plan.clone()
        });
        // The checks of both ports fail for a little more than 6 s before a server is down.
        assert!(patient.contains("inter 250ms fastinter 10ms downinter 100ms rise 1 fall 24 "));
        assert!(patient.contains("inter 500ms fastinter 10ms downinter 500ms rise 1 fall 12 "));
        // A service may have a slash in its name, and the names of sections may not.
        let (service, round_trip) =
            ("shop/orders".parse().expect("a name"), RouterRoundTripTime(120));
        kept(&HaproxyConfig { service, round_trip, ..plan }, "haproxy_far.cfg");
    }
}
