//! Renders the status of a lab as a JSON object or as text tables.

use regent_lab::LabStatus;
use regent_lab::databases::{LabDatabasesStatus, LabEngine};
use regent_lab::process::ProcessState;
use serde_json::Value;

use crate::duration;
use crate::render::table::TextTable;

/// Returns the lab's complete status as one JSON object.
pub fn lab_status_json(view: &LabStatus) -> Value {
    serde_json::to_value(view).expect("a view is plain data")
}

/// Renders the lab's coordinators, Raft leader, instances and connection instructions as text.
pub fn lab_status_text(view: &LabStatus) -> String {
    let mut table = TextTable::new([
        "coordinator",
        "zone",
        "role",
        "process",
        "pid",
        "grpc",
        "http",
        "applied",
        "memory",
        "cpu",
    ]);
    for node in &view.nodes {
        table.row([
            node.id.to_string(),
            node.zone.clone(),
            node.role.clone(),
            process_state_text(node.life, node.ready).to_owned(),
            pid_text(node.pid),
            node.grpc.clone(),
            node.http.clone(),
            node.applied.to_string(),
            node.usage.map(|usage| format!("{} MiB", usage.rss_kib / 1024)).unwrap_or_default(),
            node.usage.map(|usage| duration::format_rounded(usage.cpu_ms)).unwrap_or_default(),
        ]);
    }
    let leader = match view.leader {
        0 => "no coordinator is the leader".to_owned(),
        leader => format!("coordinator {leader} is the leader"),
    };
    let sentinels = Vec::from_iter(view.nodes.iter().filter_map(|node| node.sentinel.as_deref()));
    let databases =
        view.databases.as_ref().map(|it| databases_text(it, &sentinels)).unwrap_or_default();
    let network = view.network.as_ref().map(|network| {
        let (net, id) = (network.cidr(), &network.id);
        format!(
            "network {net}, one namespace per machine; to enter one: ip netns exec {id}-MACHINE \
             ...\n"
        )
    });
    format!("{table}{leader}\n{}{databases}", network.unwrap_or_default())
}

const fn process_state_text(life: ProcessState, ready: bool) -> &'static str {
    match life {
        ProcessState::Running if ready => "ready",
        ProcessState::Running => "runs, not ready",
        ProcessState::Frozen => "FROZEN",
        ProcessState::Dead => "DEAD",
    }
}

fn pid_text(pid: Option<u32>) -> String {
    pid.map(|pid| pid.to_string()).unwrap_or_default()
}

fn databases_text(view: &LabDatabasesStatus, sentinels: &[&str]) -> String {
    let mut table = TextTable::new([
        "instance",
        "zone",
        "role",
        "agent",
        "address",
        "http",
        "agent pid",
        "fencer",
        if view.engine.is_postgres() { "postgres" } else { "server" },
    ]);
    for one in &view.instances {
        table.row([
            one.id.clone(),
            one.zone.clone(),
            // An agent that may no longer accept writes still reports its former role.
            if one.role == "primary" && !one.is_primary() {
                "closed".to_owned()
            } else {
                one.role.clone()
            },
            process_state_text(one.agent, one.healthy).to_owned(),
            format!("{}:{}", one.host, one.port),
            one.http.clone(),
            pid_text(one.agent_pid),
            pid_text(one.fencer_pid),
            pid_text(one.postmaster_pid),
        ]);
    }
    let primary = match view.primary() {
        Some(primary) => format!("{} is primary", primary.id),
        None => "no instance is primary".to_owned(),
    };
    format!(
        "\n{table}{primary} of {}, mode {}, ttl {}\n\n{}",
        view.service,
        view.policy.mode,
        duration::format_rounded(view.policy.ttl_ms),
        if view.engine.is_postgres() {
            psql_instructions(view)
        } else {
            driver_instructions(view, sentinels)
        },
    )
}

fn driver_instructions(view: &LabDatabasesStatus, sentinels: &[&str]) -> String {
    let LabDatabasesStatus { service, user, password, .. } = view;
    let mut text = String::new();
    if let Some(one) = view.primary().filter(|_| view.engine == LabEngine::Valkey) {
        text = format!(
            "connect to the current primary:\n  redis-cli -u \
             redis://{user}:{password}@{}:{}\naddresses for Sentinel clients, with the master \
             name {service}:\n  {}\n",
            one.host,
            one.port,
            sentinels.join(",")
        );
    }
    if view.primary().is_some_and(|one| !one.armed) {
        text += "without root, Regent cannot prove that a server has stopped, so a failover waits \
             for approval and a switchover is aborted\n";
    }
    text
}

/// Returns a `psql` command line for each way to reach the primary: through each proxy, and
/// directly.
fn psql_instructions(view: &LabDatabasesStatus) -> String {
    let login = format!("postgresql://{}:{}@", view.user, view.password);
    let hosts: Vec<&str> = view.instances.iter().map(|one| one.host.as_str()).collect();
    let ports: Vec<String> = view.instances.iter().map(|one| one.port.to_string()).collect();
    let mut text = String::new();
    let fronts = [("HAProxy", &view.haproxy), ("Envoy", &view.envoy)];
    for (name, front) in fronts {
        let Some(front) = front else { continue };
        let how = match (front.life, front.pid) {
            (ProcessState::Running, Some(pid)) => format!("pid {pid}"),
            (ProcessState::Frozen, Some(pid)) => format!("pid {pid}, FROZEN"),
            _ => "DEAD".to_owned(),
        };
        text += &format!(
            "connect to the primary through {name} ({how}):\n  psql \"{login}{}/{}\"\n",
            front.write, view.dbname,
        );
    }
    if !text.is_empty() {
        text += "or connect without a proxy:\n";
    }
    format!(
        "{text}  psql \"{login}/{}?host={}&port={}&target_session_attrs=read-write\"\n",
        view.dbname,
        hosts.join(","),
        ports.join(","),
    )
}
