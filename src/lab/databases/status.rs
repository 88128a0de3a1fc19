//! How the databases are now: processes from `/proc` and the agents' own notes, roles from the
//! agents' HTTP ports, replication from the primary itself.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use regent_core::spec::ReplicationMode;

use super::{LabDatabases, LabEngine, LabInstance, Proxy, ProxyView, http, owned};
use crate::layout::Lab;
use crate::process::ProcessState;
use crate::writer::DatabaseAccess;

/// How long an agent may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The databases as they are now: the part of a lab's object that only labs with databases have.
#[derive(Clone, Debug, Serialize)]
pub struct DatabasesView {
    /// Its engine.
    pub engine: LabEngine,
    /// The service's name.
    pub service: String,
    /// What was declared of it.
    pub policy: PolicyView,
    /// The instances.
    pub instances: Vec<InstanceView>,
    /// A role that may log in.
    pub user: String,
    /// Its password.
    pub password: String,
    /// Its database.
    pub dbname: String,
    /// HAProxy in front of them; `None`: clients name every instance.
    pub haproxy: Option<ProxyView>,
    /// Envoy in front of them.
    pub envoy: Option<ProxyView>,
}

/// What the lab declares of its service; the rest are the mode's defaults.
#[derive(Clone, Debug, Serialize)]
pub struct PolicyView {
    /// `lease` or `quorum`.
    pub mode: &'static str,
    /// The primary's lease.
    pub ttl_ms: u64,
    /// Least time between two automatic failovers: none in a lab.
    pub failover_cooldown_ms: u64,
    /// What may be lost without the end of the service: `zone` or `instance`.
    pub survive: &'static str,
}

/// One instance as it is now.
#[derive(Clone, Debug, Serialize)]
pub struct InstanceView {
    /// Its name.
    pub id: String,
    /// Its zone.
    pub zone: String,
    /// `primary`, `standby`, or what else its agent says. Empty if the agent is dead or says
    /// nothing.
    pub role: String,
    /// Its agent says that it may be used in its role.
    pub healthy: bool,
    /// Clients may write (the agent's word).
    pub open: bool,
    /// Its end is certain when its lease is (the agent's word).
    pub armed: bool,
    /// The epoch it acts under, as its agent writes it.
    pub epoch: Value,
    /// Where clients reach it.
    pub host: String,
    /// Port for clients.
    pub port: u16,
    /// `host:port` where its agent answers HTTP.
    pub http: String,
    /// PostgreSQL's data.
    pub data_dir: PathBuf,
    /// What the agent's process does.
    pub agent: ProcessState,
    /// The agent; `None`: dead.
    pub agent_pid: Option<u32>,
    /// The fencer; `None`: dead.
    pub fencer_pid: Option<u32>,
    /// PostgreSQL's first process; `None`: dead.
    pub postmaster_pid: Option<u32>,
    /// What went wrong last, in the agent's words; empty: nothing.
    pub problem: String,
    /// Where the agent's output goes.
    pub log: PathBuf,
}

/// What an agent writes down about itself, whenever it changes.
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
    /// What the lab declares.
    pub fn policy(&self) -> PolicyView {
        PolicyView {
            mode: mode_name(self.mode),
            ttl_ms: self.ttl_ms,
            failover_cooldown_ms: 0,
            survive: if self.instances.len() > 1 { "zone" } else { "instance" },
        }
    }

    /// How its clients log in.
    pub fn access(&self) -> DatabaseAccess {
        DatabaseAccess {
            hosts: self.instances.iter().map(|one| (one.host.clone(), one.port)).collect(),
            user: self.user.clone(),
            password: self.password.clone(),
            dbname: self.dbname.clone(),
            source_namespace: None,
            write_proxy: None,
        }
    }

    /// How its clients log in through HAProxy's write port; `None`: the lab has no HAProxy.
    pub fn through_haproxy(&self) -> Option<DatabaseAccess> {
        self.haproxy.as_ref().map(|proxy| self.through_proxy(proxy))
    }

    /// The same through Envoy's.
    pub fn through_envoy(&self) -> Option<DatabaseAccess> {
        self.envoy.as_ref().map(|proxy| self.through_proxy(proxy))
    }

    /// How its clients log in through the write port of one of its proxies.
    pub(super) fn through_proxy(&self, proxy: &Proxy) -> DatabaseAccess {
        let write = &proxy.write;
        DatabaseAccess { write_proxy: Some((write.host.clone(), write.port)), ..self.access() }
    }

    /// The instance with this name.
    pub fn instance(&self, id: &str) -> Option<&LabInstance> {
        self.instances.iter().find(|instance| instance.id == id)
    }
}

impl DatabasesView {
    /// The one instance that is primary, open and healthy.
    pub fn primary(&self) -> Option<&InstanceView> {
        let mut primaries = self.instances.iter().filter(|one| one.is_primary());
        primaries.next().filter(|_| primaries.next().is_none())
    }
}

impl InstanceView {
    /// A primary that may be used.
    pub fn is_primary(&self) -> bool {
        self.healthy && self.role == "primary"
    }

    /// A standby that may be used.
    pub fn is_standby(&self) -> bool {
        self.healthy && self.role == "standby"
    }
}

/// A mode as people write it.
pub const fn mode_name(mode: ReplicationMode) -> &'static str {
    match mode {
        ReplicationMode::Lease => "lease",
        ReplicationMode::Quorum => "quorum",
    }
}

/// Looks at every instance at once; `None` for a lab without databases.
pub async fn view(lab: &Lab) -> Option<DatabasesView> {
    let databases = lab.databases.as_ref()?;
    let inspections = databases.instances.iter().map(|instance| inspect_instance(lab, instance));
    Some(DatabasesView {
        engine: databases.engine.clone(),
        service: databases.service.clone(),
        policy: databases.policy(),
        instances: futures::future::join_all(inspections).await,
        user: databases.user.clone(),
        password: databases.password.clone(),
        dbname: databases.dbname.clone(),
        haproxy: databases.haproxy.as_ref().map(Proxy::view),
        envoy: databases.envoy.as_ref().map(Proxy::view),
    })
}

async fn inspect_instance(lab: &Lab, instance: &LabInstance) -> InstanceView {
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
        // Neither: the role that the agent wrote down last, if the agent is not dead.
        _ => reported.role.filter(|_| agent != ProcessState::Dead).unwrap_or_default(),
    };
    let pid = |pid: Option<i64>| {
        let pid = pid.and_then(|pid| u32::try_from(pid).ok());
        pid.filter(|pid| owned::instance_process(lab, instance, *pid).is_some())
    };
    let started = instance.process.as_ref().filter(|_| agent != ProcessState::Dead).map(|p| p.pid);
    InstanceView {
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
        log: instance.log(),
    }
}

/// Nothing, when there is no file or a half-written one: the next look sees the rest.
fn read_status_file(instance: &LabInstance) -> StatusFile {
    let text = std::fs::read(instance.status_file()).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// What is missing until one primary is open and all others stream from it, in the sync set where
/// there is one. `Ok` when nothing is missing.
///
/// # Errors
/// In words, for people.
pub async fn check_redundancy(lab: &Lab) -> Result<DatabasesView, String> {
    let databases = lab.databases.as_ref().ok_or("the test cluster has no databases")?;
    let seen = view(lab).await.ok_or("the test cluster has no databases")?;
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
            &DatabasesView { instances: instances.cloned().collect(), ..seen.clone() },
        )
        .await?;
    }
    Ok(seen)
}

/// The same for one service whose instances are all healthy.
async fn check_replication(databases: &LabDatabases, seen: &DatabasesView) -> Result<(), String> {
    let Some(primary) = seen.primary() else {
        return Err("no instance, or more than one, is primary".to_owned());
    };
    if !databases.engine.is_postgres() {
        // Such a standby is healthy only while it streams.
        return Ok(());
    }
    let others: Vec<&str> =
        seen.instances.iter().map(|one| one.id.as_str()).filter(|id| *id != primary.id).collect();
    let access = databases.access();
    let at = databases.instances.iter().position(|one| one.id == primary.id).unwrap_or(0);
    let (mut streams, names) = access
        .replication_status(at, REQUEST_TIMEOUT)
        .await
        .map_err(|error| format!("cannot query {}: {error}", primary.id))?;
    // A standby of another region may be a relay.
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
    // Over regions, only standbys in the primary's acknowledge.
    let region = |id: &str| {
        databases.instances.iter().find(|one| one.id == id).map(|one| one.region.as_str())
    };
    // The name of a stream may have a tag after a colon.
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
        let seen = view(&lab).await.expect("it has databases");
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
