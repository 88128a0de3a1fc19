//! Generates the text of a new cluster's configuration files, including comments for the operators
//! who edit them later.

use std::net::SocketAddr;

use rand::distr::{Alphanumeric, SampleString as _};
use regent_core::spec::{DetectionTimeouts, TimeoutSet};
use toml::Value;

use super::hosts::{DeployHost, DeployedService, DeploymentLayout};

const GRPC_PORT: u16 = 7400;
const NODE_HTTP_PORT: u16 = 7401;
const AGENT_HTTP_PORT: u16 = 8008;
const SENTINEL_PORT: u16 = 26379;

fn quoted(text: &str) -> Value {
    Value::from(text)
}

fn address(host: &DeployHost, port: u16) -> Value {
    quoted(&SocketAddr::new(host.ip, port).to_string())
}

fn endpoints(layout: &DeploymentLayout) -> Value {
    Value::Array(layout.nodes.iter().map(|host| address(host, GRPC_PORT)).collect())
}

fn locality(host: &DeployHost) -> String {
    let parts = [("region", &host.region), ("zone", &host.zone), ("host", &host.name)];
    let said = parts.iter().filter(|(_, value)| !value.is_empty());
    let said: Vec<_> = said.map(|(key, value)| format!("{key} = {}", quoted(value))).collect();
    format!("{{ {} }}", said.join(", "))
}

pub fn client_config(layout: &DeploymentLayout, stem: &str) -> String {
    format!(
        r#"endpoints = {}
cert = "pki/{stem}.crt"
key = "pki/{stem}.key"
ca = "pki/bundle.crt"
"#,
        endpoints(layout)
    )
}

pub fn coordinator_config(layout: &DeploymentLayout, id: usize, host: &DeployHost) -> String {
    let (cluster, trust_domain) = (quoted(&layout.cluster), quoted(&layout.trust_domain));
    let (grpc, http) = (address(host, GRPC_PORT), address(host, NODE_HTTP_PORT));
    let profile = layout.timeouts.profile();
    let mut text = format!(
        r#"node_id = {id}
cluster = {cluster}
data_dir = "/var/lib/regent"
profile = "{profile}"

[listen]
grpc = {grpc}
http = {http}

[tls]
cert = "/etc/regent/node.crt"
key = "/etc/regent/node.key"
ca = "/etc/regent/bundle.crt"
trust_domain = {trust_domain}
revoked = "/etc/regent/revoked"
"#
    );
    if layout.has_valkey() {
        let listen = address(host, SENTINEL_PORT);
        text += "\n# Port for Sentinel clients. It is read-only and has no password.\n";
        text += &format!("[sentinel]\nlisten = {listen}\n");
    }
    for (id, member) in (1..).zip(&layout.nodes) {
        let (grpc, http) = (address(member, GRPC_PORT), address(member, NODE_HTTP_PORT));
        text += &format!(
            "\n[[initial_members]]\nid = {id}\naddress = {grpc}\nhttp_address = {http}\nlocality = {}\n",
            locality(member)
        );
    }
    text
}

pub fn agent_config(
    layout: &DeploymentLayout,
    service: &DeployedService,
    host: &DeployHost,
) -> String {
    let DeployedService { name, hosts, data_dir, port, is_valkey } = service;
    let (nodes, http) = (endpoints(layout), address(host, AGENT_HTTP_PORT));
    let (trust_domain, data_dir) = (quoted(&layout.trust_domain), quoted(data_dir));
    let exact = |it: &DeployHost| format!("{}/{}", it.ip, if it.ip.is_ipv4() { 32 } else { 128 });
    let peers: Vec<_> = ["samenet".to_owned()].into_iter().chain(hosts.iter().map(exact)).collect();
    let (peers, DeployHost { name: instance, ip, .. }) = (Value::from(peers), host);
    let common = format!(
        r#"service = "{name}"
instance = "{instance}"
nodes = {nodes}
state_dir = "/var/lib/regent-agent/state"

[tls]
cert = "/etc/regent/agent.crt"
key = "/etc/regent/agent.key"
ca = "/etc/regent/bundle.crt"
trust_domain = {trust_domain}

[http]
address = {http}
"#
    );
    if *is_valkey {
        return format!(
            r#"{common}
[driver]
command = ["regent", "driver", "valkey"]
data_dir = {data_dir}
listen_host = "{ip}"
port = {port}

[driver.settings]
config_file = "/etc/regent/valkey.conf"
user = "regent"
password_file = "/etc/regent/valkey.password"
replication_user = "replication"
replication_password_file = "/etc/regent/valkey.replication"
"#
        );
    }
    format!(
        r#"{common}
[postgres]
data_dir = {data_dir}
listen_host = "{ip}"
port = {port}
socket_dir = "/var/run/postgresql"
passfile = "/var/lib/regent-agent/pgpass"
# Addresses from which the other instances connect.
peers = {peers}
client_hba = ["local all postgres peer", "host all all all scram-sha-256"]

[postgres.tls]
cert = "/etc/regent/agent.crt"
key = "/etc/regent/agent.key"
ca = "/etc/regent/bundle.crt"
"#
    )
}

/// Generates Valkey users with random passwords. Returns the name and contents of each file for the
/// hosts, and the application's password.
pub fn generate_valkey_credentials() -> ([(&'static str, String); 3], String) {
    let [own, replication, app] =
        [32; 3].map(|length| Alphanumeric.sample_string(&mut rand::rng(), length));
    let config = format!(
        "# Keep this file identical on all hosts. Add maxmemory and the persistence that you need.
user default off resetpass
user regent on >{own} ~* &* +@all
user replication on >{replication} +psync +replconf +ping
user app on >{app} ~* &* +@all -@admin +role
"
    );
    ([("valkey.conf", config), ("valkey.password", own), ("valkey.replication", replication)], app)
}

pub fn declaration(layout: &DeploymentLayout, service: &DeployedService) -> String {
    let TimeoutSet { ttl_ms, detection, .. } = layout.timeouts.set;
    let mut text = format!(
        "# `regent services template` shows all other keys.\nname = \"{}\"\n",
        service.name
    );
    text += &if service.is_valkey {
        format!(
            r#"engine = "driver"

[policy]
mode = "lease"
ttl_ms = {ttl_ms}
# A failover waits for approval if it may lose more than this many milliseconds of writes.
# After a host failure, the possible loss is about ttl_ms.
loss_bound.max_ms = {}
"#,
            ttl_ms / 5 * 6
        )
    } else {
        format!(
            r#"
[policy]
# "quorum": commits wait for a standby, so a failover loses no acknowledged commit.
# "lease": commits do not wait, so a failover can lose the most recent ones.
mode = "quorum"
ttl_ms = {ttl_ms}
# If the coordinators are unreachable, the primary keeps running while its standbys confirm commits.
on_coordinator_loss = "hold"
"#
        )
    };
    text += "# Only `regent approve --unproven-fence` waives the proof that the old primary stopped.\n\
             approvals.explicit_fence_waiver = true\n";
    if detection != DetectionTimeouts::DEFAULT {
        let DetectionTimeouts { silent_host_ms, stalled_disk_ms, no_login_ms } = detection;
        text += &format!(
            "# A failover starts when the primary's host, disk or logins have stalled for this long.
detection.silent_host_ms = {silent_host_ms}
detection.stalled_disk_ms = {stalled_disk_ms}
detection.no_login_ms = {no_login_ms}
"
        );
    }
    for host in &service.hosts {
        let (name, address, locality) = (&host.name, address(host, service.port), locality(host));
        text += &format!(
            "\n[[instances]]\nname = \"{name}\"\naddress = {address}\nlocality = {locality}\n"
        );
    }
    text
}
