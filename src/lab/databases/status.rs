//! Reports the current status of a lab's databases. Process information comes from `/proc` and the
//! agents' status files, roles from the agents' HTTP endpoints, and replication state from the
//! primary.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use regent_core::spec::ReplicationMode;

use super::{LabDatabases, LabEngine, LabInstance, LabProxyStatus, Proxy, http, owned};
use crate::layout::Lab;
use crate::process::ProcessState;
use crate::writer::DatabaseAccess;

/// Timeout for a status request to an agent or a database server.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Current status of a lab's databases. Only labs with databases have this part of the status
/// output.
#[derive(Clone, Debug, Serialize)]
pub struct LabDatabasesStatus {
    pub engine: LabEngine,
    /// The service's name.
    pub service: String,
    /// The policy that the lab declared for the service.
    pub policy: LabPolicySummary,
    pub instances: Vec<LabInstanceStatus>,
    /// Database role that clients log in as.
    pub user: String,
    /// Password of the client role.
    pub password: String,
    /// Database that clients connect to.
    pub dbname: String,
    /// Status of the HAProxy in front of the instances. If `None`, clients list every instance in
    /// their connection string.
    pub haproxy: Option<LabProxyStatus>,
    /// Status of the Envoy proxy in front of the instances, if any.
    pub envoy: Option<LabProxyStatus>,
}

/// The main policy settings that the lab declares for its service.
#[derive(Clone, Debug, Serialize)]
pub struct LabPolicySummary {
    /// Replication mode: `lease` or `quorum`.
    pub mode: &'static str,
    /// TTL of the primary's lease, in milliseconds.
    pub ttl_ms: u64,
    /// Minimum time between two automatic failovers. Always zero in a lab.
    pub failover_cooldown_ms: u64,
    /// The failure that the service must survive: the loss of a `zone` or of an `instance`.
    pub survive: &'static str,
}

/// Current status of one database instance.
#[derive(Clone, Debug, Serialize)]
pub struct LabInstanceStatus {
    /// Name of the instance, such as `pg1`.
    pub id: String,
    pub zone: String,
    /// Role that the agent reports, such as `primary` or `standby`. Empty if the agent is dead or
    /// reports no role.
    pub role: String,
    /// True if the agent's health endpoint reports that the instance is usable as a primary or a
    /// standby.
    pub healthy: bool,
    /// True if the agent reports that the instance accepts writes from clients.
    pub open: bool,
    /// True if the agent reports that the fencer is guaranteed to kill the server when the lease
    /// expires.
    pub armed: bool,
    /// The instance's current epoch, copied from the agent's status file.
    pub epoch: Value,
    /// Host address at which clients reach the instance.
    pub host: String,
    /// Port for clients.
    pub port: u16,
    /// Address (`host:port`) of the agent's HTTP endpoint.
    pub http: String,
    pub data_dir: PathBuf,
    /// Whether the agent process is running, frozen or dead.
    pub agent: ProcessState,
    /// Process id of the agent, or `None` if it is dead.
    pub agent_pid: Option<u32>,
    /// Process id of the fencer (the watchdog process), or `None` if it is dead.
    pub fencer_pid: Option<u32>,
    /// Process id of the postmaster, or `None` if it is dead.
    pub postmaster_pid: Option<u32>,
    /// The latest problem that the agent reported, or an empty string if there is none.
    pub problem: String,
    /// Path of the agent's log file.
    pub log: PathBuf,
}

/// Content of `status.json`, which an agent rewrites whenever its status changes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct StatusFile {
    agent_pid: Option<i64>,
    fencer_pid: Option<i64>,
    postmaster_pid: Option<i64>,
    role: Option<String>,
    epoch: Value,
    open: bool,
    armed: bool,
    problem: String,
}

impl LabDatabases {
    /// Returns the main policy settings that the lab declares for its service.
    pub fn policy(&self) -> LabPolicySummary {
        LabPolicySummary {
            mode: replication_mode_name(self.mode),
            ttl_ms: self.ttl_ms,
            failover_cooldown_ms: 0,
            survive: if self.instances.len() > 1 { "zone" } else { "instance" },
        }
    }

    /// Returns the parameters with which clients connect directly to the instances.
    pub fn direct_access(&self) -> DatabaseAccess {
        DatabaseAccess {
            hosts: self.instances.iter().map(|one| (one.host.clone(), one.port)).collect(),
            user: self.user.clone(),
            password: self.password.clone(),
            dbname: self.dbname.clone(),
            source_namespace: None,
            write_proxy: None,
        }
    }

    /// Returns the parameters for connecting through HAProxy's write port, or `None` if the lab has
    /// no HAProxy.
    pub fn haproxy_access(&self) -> Option<DatabaseAccess> {
        self.haproxy.as_ref().map(|proxy| self.through_proxy(proxy))
    }

    /// Returns the parameters for connecting through Envoy's write port, or `None` if the lab has
    /// no Envoy.
    pub fn envoy_access(&self) -> Option<DatabaseAccess> {
        self.envoy.as_ref().map(|proxy| self.through_proxy(proxy))
    }

    /// Returns the parameters for connecting through the write port of `proxy`.
    pub(super) fn through_proxy(&self, proxy: &Proxy) -> DatabaseAccess {
        let write = &proxy.write;
        DatabaseAccess {
            write_proxy: Some((write.host.clone(), write.port)),
            ..self.direct_access()
        }
    }

    /// The instance with this name.
    pub fn instance(&self, id: &str) -> Option<&LabInstance> {
        self.instances.iter().find(|instance| instance.id == id)
    }
}

impl LabDatabasesStatus {
    /// Returns the healthy primary, or `None` if there is none or more than one.
    pub fn primary(&self) -> Option<&LabInstanceStatus> {
        let mut primaries = self.instances.iter().filter(|one| one.is_primary());
        primaries.next().filter(|_| primaries.next().is_none())
    }
}

impl LabInstanceStatus {
    /// True if the instance is a healthy primary.
    pub fn is_primary(&self) -> bool {
        self.healthy && self.role == "primary"
    }

    /// True if the instance is a healthy standby.
    pub fn is_standby(&self) -> bool {
        self.healthy && self.role == "standby"
    }
}

/// Returns the name of a replication mode as users write it.
pub const fn replication_mode_name(mode: ReplicationMode) -> &'static str {
    match mode {
        ReplicationMode::Lease => "lease",
        ReplicationMode::Quorum => "quorum",
    }
}

/// Inspects all instances concurrently, and returns their status. Returns `None` for a lab without
/// databases.
pub async fn inspect_databases(lab: &Lab) -> Option<LabDatabasesStatus> {
    let databases = lab.databases.as_ref()?;
    let inspections = databases.instances.iter().map(|instance| inspect_instance(lab, instance));
    Some(LabDatabasesStatus {
        engine: databases.engine.clone(),
        service: databases.service.clone(),
        policy: databases.policy(),
        instances: futures::future::join_all(inspections).await,
        user: databases.user.clone(),
        password: databases.password.clone(),
        dbname: databases.dbname.clone(),
        haproxy: databases.haproxy.as_ref().map(Proxy::status),
        envoy: databases.envoy.as_ref().map(Proxy::status),
    })
}

async fn inspect_instance(lab: &Lab, instance: &LabInstance) -> LabInstanceStatus {
    let reported = read_status_file(instance);
    let agent = instance.process.as_ref().map_or(ProcessState::Dead, |process| process.state());
    let (primary, replica) = if agent == ProcessState::Running {
        tokio::join!(
            http::get(&instance.http, "/primary", REQUEST_TIMEOUT),
            http::get(&instance.http, "/replica", REQUEST_TIMEOUT)
        )
    } else {
        (None, None)
    };
    let is =
        |answer: &Option<http::HttpResponse>| answer.as_ref().is_some_and(|one| one.code == 200);
    let role = match (is(&primary), is(&replica)) {
        (true, _) => "primary".to_owned(),
        (false, true) => "standby".to_owned(),
        // Neither health check passed, so use the role in the status file, unless the agent is
        // dead.
        _ => reported.role.filter(|_| agent != ProcessState::Dead).unwrap_or_default(),
    };
    let pid = |pid: Option<i64>| {
        let pid = pid.and_then(|pid| u32::try_from(pid).ok());
        pid.filter(|pid| owned::instance_process(lab, instance, *pid).is_some())
    };
    let started = instance.process.as_ref().filter(|_| agent != ProcessState::Dead).map(|p| p.pid);
    LabInstanceStatus {
        id: instance.id.clone(),
        zone: instance.zone.clone(),
        role,
        healthy: is(&primary) || is(&replica),
        open: reported.open && agent != ProcessState::Dead,
        armed: reported.armed && agent != ProcessState::Dead,
        epoch: reported.epoch,
        host: instance.host.clone(),
        port: instance.port,
        http: instance.http.clone(),
        data_dir: instance.data_dir(),
        agent,
        agent_pid: started.or_else(|| pid(reported.agent_pid)),
        fencer_pid: pid(reported.fencer_pid),
        postmaster_pid: pid(reported.postmaster_pid),
        problem: reported.problem,
        log: instance.agent_log_path(),
    }
}

/// Reads the agent's status file. Returns default values if the file is missing or partly written;
/// a later poll will see the complete file.
fn read_status_file(instance: &LabInstance) -> StatusFile {
    let text = std::fs::read(instance.status_file()).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Checks that each service has one healthy primary and that all other instances stream, as
/// synchronous standbys where the mode requires it. Returns the status if so.
///
/// # Errors
/// Returns a message that describes what is not yet ready.
pub async fn check_redundancy(lab: &Lab) -> Result<LabDatabasesStatus, String> {
    let databases = lab.databases.as_ref().ok_or("the test cluster has no databases")?;
    let seen = inspect_databases(lab).await.ok_or("the test cluster has no databases")?;
    let states: Vec<String> = seen
        .instances
        .iter()
        .filter(|one| !one.healthy)
        .map(|one| {
            let role = if one.role.is_empty() { "not responding" } else { &one.role };
            format!("{} is {role}", one.id)
        })
        .collect();
    if !states.is_empty() {
        return Err(format!("not ready: {}", states.join(", ")));
    }
    for service in databases.services() {
        let instances = seen.instances.iter().filter(|one| service.instance(&one.id).is_some());
        check_replication(
            &service,
            &LabDatabasesStatus { instances: instances.cloned().collect(), ..seen.clone() },
        )
        .await?;
    }
    Ok(seen)
}

/// Checks that the standbys of one service stream, and are synchronous where required. All of the
/// service's instances must be healthy.
async fn check_replication(
    databases: &LabDatabases,
    seen: &LabDatabasesStatus,
) -> Result<(), String> {
    let Some(primary) = seen.primary() else {
        return Err("no instance, or more than one, is primary".to_owned());
    };
    if !databases.engine.is_postgres() {
        // A driver-managed standby is healthy only while it streams, so no further check is needed.
        return Ok(());
    }
    let others: Vec<&str> =
        seen.instances.iter().map(|one| one.id.as_str()).filter(|id| *id != primary.id).collect();
    let access = databases.direct_access();
    let at = databases.instances.iter().position(|one| one.id == primary.id).unwrap_or(0);
    let (mut streams, names) = access
        .replication_status(at, REQUEST_TIMEOUT)
        .await
        .map_err(|error| format!("cannot query {}: {error}", primary.id))?;
    // A standby in another region may feed further standbys through cascading replication.
    for (other, one) in databases.instances.iter().enumerate() {
        if streams < others.len() && one.region != databases.instances[at].region {
            streams += access
                .replication_status(other, REQUEST_TIMEOUT)
                .await
                .map_or(0, |(count, _)| count);
        }
    }
    if streams < others.len() {
        return Err(format!("{streams} of {} standbys stream from {}", others.len(), primary.id));
    }
    // In a multi-region service, only the standbys in the primary's region are synchronous.
    let region = |id: &str| {
        databases.instances.iter().find(|one| one.id == id).map(|one| one.region.as_str())
    };
    // A standby's replication name may end with a colon and a tag.
    let is_listed = |id: &str| ['"', ':'].iter().any(|end| names.contains(&format!("\"{id}{end}")));
    let missing: Vec<&str> = others
        .into_iter()
        .filter(|id| region(id) == region(&primary.id) && !is_listed(id))
        .collect();
    if databases.mode == ReplicationMode::Quorum && !missing.is_empty() {
        return Err(format!(
            "missing from the synchronous standbys ({names}): {}",
            missing.join(", ")
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::databases::tests::lab;

    #[tokio::test]
    async fn instances_that_never_ran_are_shown_dead_with_what_a_client_needs() {
        let lab = lab();
        let seen = inspect_databases(&lab).await.expect("it has databases");
        assert!(seen.primary().is_none());
        let value = serde_json::to_value(&seen).expect("plain data");
        assert_eq!(value["instances"][2]["id"], "pg3");
        assert_eq!(value["instances"][2]["agent"], "dead");
        assert_eq!(value["instances"][2]["agent_pid"], Value::Null);
        assert_eq!(value["policy"]["mode"], "quorum");
        assert_eq!((&value["user"], &value["haproxy"]), (&"app".into(), &Value::Null));
        let why = check_redundancy(&lab).await.expect_err("nothing runs");
        assert!(why.contains("pg1 is not responding"), "{why}");
    }

    #[test]
    fn an_agents_note_with_other_keys_is_read_all_the_same() {
        let text = r#"{"agent_pid":7,"fencer_pid":null,"role":"primary","epoch":"1.42",
                       "open":true,"armed":false,"since":9}"#;
        let reported: StatusFile = serde_json::from_str(text).expect("read");
        assert_eq!((reported.agent_pid, reported.fencer_pid), (Some(7), None));
        assert_eq!((reported.role.as_deref(), reported.open), (Some("primary"), true));
        assert_eq!(reported.epoch, "1.42");
    }
}
