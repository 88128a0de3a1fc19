//! The replies to `SENTINEL` and `INFO`.
//!
//! They use Redis Sentinel's field names and flags. A field that Regent cannot fill truthfully,
//! such as the time of the last ping, is omitted.

use super::resp::RespValue::{self, Error, List, Map, Null, Status};
use super::resp::text;
use super::view::{ClusterView, SentinelSource, ServiceView, host_and_port, sentinel_id};

/// The version of Redis whose protocol the port speaks. Clients choose their commands by it.
pub(super) const REDIS_VERSION: &str = "7.0.0";
pub(super) const UNKNOWN_COMMAND: RespValue =
    Error("ERR unknown command; Regent supports only Sentinel's discovery and monitoring commands");
const NO_MASTER: RespValue = Error("ERR No such master with that name");
const NO_PRIMARY: RespValue =
    Error("ERR this coordinator does not currently know the service's primary; try again");
const NO_QUORUM: RespValue = Error(
    "NOQUORUM this coordinator cannot confirm that a majority of the coordinators has a leader \
     and can store its decisions",
);

type Field = (&'static str, RespValue);

/// Returns the reply to `SENTINEL verb name`.
pub(super) fn sentinel(
    verb: &str,
    name: Option<&String>,
    source: &dyn SentinelSource,
    has_quorum: bool,
) -> RespValue {
    let service = name.and_then(|name| source.service(&name.parse().ok()?));
    match (verb, service) {
        ("get-master-addr-by-name" | "get-primary-addr-by-name", service) => service
            .and_then(|service| service.primary)
            .map_or(Null, |address| List(host_and_port(&address).map(text).into())),
        // A service without a primary is listed as down, because monitoring tools check only the
        // services in this list.
        ("masters" | "primaries", _) => {
            let cluster = source.cluster();
            List(services(source).iter().map(|service| master(service, &cluster)).collect())
        }
        ("myid", _) => text(sentinel_id(source.cluster().own)),
        ("master" | "primary" | "replicas" | "slaves" | "sentinels" | "ckquorum", None) => {
            NO_MASTER
        }
        // Here a flag is not enough, because Lettuce connects to this entry whatever its flags.
        ("master" | "primary", Some(service)) if service.primary.is_none() => NO_PRIMARY,
        ("master" | "primary", Some(service)) => master(&service, &source.cluster()),
        ("replicas" | "slaves", Some(service)) => replicas(&service),
        ("sentinels", Some(_)) => sentinels(&source.cluster()),
        ("ckquorum", Some(_)) if !has_quorum => NO_QUORUM,
        ("ckquorum", Some(_)) => {
            // A majority has just confirmed the leader, even if not all of them have answered here.
            let cluster = source.cluster();
            let count = cluster.answering_voter_count.max(cluster.majority);
            let verdict = "Quorum and failover authorization can be reached";
            Status(format!("OK {count} usable Sentinels. {verdict}").into())
        }
        _ => UNKNOWN_COMMAND,
    }
}

fn services(source: &dyn SentinelSource) -> Vec<ServiceView> {
    source.names().iter().filter_map(|name| source.service(name)).collect()
}

fn entry(
    name: &str,
    [ip, port]: [&str; 2],
    role: &str,
    is_up: bool,
    more: Vec<Field>,
) -> RespValue {
    let flags = if is_up { role.to_owned() } else { format!("s_down,{role},disconnected") };
    let fields = [("name", name), ("ip", ip), ("port", port), ("flags", flags.as_str())];
    Map(fields.map(|(key, value)| (key, text(value))).into_iter().chain(more).collect())
}

fn master(service: &ServiceView, cluster: &ClusterView) -> RespValue {
    let more = vec![
        ("role-reported", text("master")),
        ("config-epoch", text(service.epoch)),
        ("num-slaves", text(service.standbys.len())),
        ("num-other-sentinels", text(cluster.other_count)),
        ("quorum", text(cluster.majority)),
    ];
    let address = service.primary_host_and_port();
    entry(service.name.as_str(), address, "master", service.primary.is_some(), more)
}

fn replicas(service: &ServiceView) -> RespValue {
    let [primary_host, primary_port] = service.primary_host_and_port();
    let entries = service.standbys.iter().map(|standby| {
        let is_linked = standby.is_up && service.primary.is_some();
        let more = vec![
            ("role-reported", text("slave")),
            ("master-link-status", text(if is_linked { "ok" } else { "err" })),
            // Redisson uses a standby only if these two fields match its own primary.
            ("master-host", text(primary_host)),
            ("master-port", text(primary_port)),
            ("slave-priority", text(100)),
        ];
        entry(&standby.address, host_and_port(&standby.address), "slave", standby.is_up, more)
    });
    List(entries.collect())
}

fn sentinels(cluster: &ClusterView) -> RespValue {
    let entries = cluster.peers.iter().map(|(node, peer)| {
        let (id, address) = (sentinel_id(*node), host_and_port(&peer.address));
        entry(&id, address, "sentinel", peer.is_up, vec![("runid", text(&id))])
    });
    List(entries.collect())
}

/// Returns the reply to `INFO`, with the sections that `requested` selects.
pub(super) fn info(requested: &[String], source: &dyn SentinelSource) -> RespValue {
    let is_selected = |section: &str| {
        let selectors = [section, "default", "all", "everything"];
        requested.is_empty() || requested.iter().any(|it| selectors.contains(&&*it.to_lowercase()))
    };
    let (cluster, mut sections) = (source.cluster(), Vec::new());
    if is_selected("server") {
        sections.push(format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\n\
             server_name:regent\r\nregent_version:{}\r\ntcp_port:{}\r\nuptime_in_seconds:{}\r\n",
            regent_rpc::release::version(),
            cluster.port,
            cluster.uptime_s
        ));
    }
    if is_selected("sentinel") {
        let services = services(source);
        let count = services.len();
        let mut lines =
            vec![format!("# Sentinel\r\nsentinel_masters:{count}\r\nsentinel_tilt:0\r\n")];
        for (number, service) in services.iter().enumerate() {
            lines.push(format!(
                "master{number}:name={},status={},address={},slaves={},sentinels={}\r\n",
                service.name,
                if service.primary.is_some() { "ok" } else { "sdown" },
                service.primary_host_and_port().join(":"),
                service.standbys.len(),
                cluster.other_count + 1
            ));
        }
        sections.push(lines.concat());
    }
    text(sections.join("\r\n"))
}
