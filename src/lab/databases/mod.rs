//! The databases of a lab: one service, an instance per zone, each with its agent.
//!
//! Every instance has one directory (`<lab>/pg1`, ...) with everything of it: the agent's file,
//! state and log, the data directory and Regent's passwords. The lab starts agents and nothing
//! else: what runs PostgreSQL is the agent, and its fencer.
//!
//! - `ground`: what this machine must have. `file`: the agent's configuration.
//! - `make`: up and heal. `end`: nothing is left. `owned`: which processes are an instance's.
//! - `segments`: the shared memory of a killed server.
//! - [`proxy`]: HAProxy and Envoy in front of them.
//! - `look`: how they are now, asked of the agents (`http`) and of the primary itself.

pub mod agent_config;
mod archive;
mod declaration;
mod engine;
pub mod http;
pub mod owned;
pub mod prerequisites;
pub mod provision;
pub mod proxy;
pub(crate) mod segments;
pub mod shutdown;
pub mod status;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use serde::{Deserialize, Serialize};

pub use engine::LabEngine;
pub use prerequisites::Prerequisites;
pub use provision::{
    REDUNDANCY_TIMEOUT, RevivedProcesses, create_databases, init_first_primaries,
    prepare_instances, revive, start_agent, start_instances, wait_redundant,
};
pub use proxy::{HaproxyMode, Proxy, ProxyView};
pub use shutdown::stop_all;
pub use status::{DatabasesView, InstanceView, view};

use crate::process::{Process, ProcessSignal};
use crate::regions::RegionCounts;

/// Name of the lab's service.
pub const SERVICE: &str = "orders";
/// The client's role and its database.
pub const APP: &str = "app";
/// The superuser in a lab with sites, backups or a later version. It has the password of the client's role.
pub const ADMIN: &str = "admin";
/// Only ever on this machine.
pub const HOST: &str = "127.0.0.1";

/// What `up` makes besides the nodes.
#[derive(Clone, Debug)]
pub struct DatabaseOptions {
    /// Any other engine than PostgreSQL needs lease mode, and has no proxy, site or cutover.
    pub engine: LabEngine,
    /// How many instances, each in its own zone.
    pub instances: RegionCounts,
    /// Lease mode or quorum mode.
    pub mode: ReplicationMode,
    /// The primary's lease.
    pub ttl: Duration,
    /// HAProxy in front of them.
    pub haproxy: HaproxyMode,
    /// The program of an Envoy in front of them.
    pub envoy: Option<PathBuf>,
    /// Leave everything as it is when something fails, to look at it.
    pub keep_on_failure: bool,
    /// The instances of each region are a service of their own, fit to be a site of a pair.
    pub sites: bool,
    /// What the instances need for restores and upgrades.
    pub cutovers: CutoverOptions,
}

/// What a lab has for restores and upgrades. With either, it has a superuser and a socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct CutoverOptions {
    /// An archive with pgBackRest, in the lab's directory.
    pub backups: bool,
    /// The programs of this later major version, and logical WAL.
    pub upgrade_to: Option<u32>,
}

/// The databases of a lab, as kept in its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabDatabases {
    /// Its engine.
    #[serde(default, skip_serializing_if = "LabEngine::is_postgres")]
    pub engine: LabEngine,
    /// The service's name.
    pub service: String,
    /// Its mode.
    pub mode: ReplicationMode,
    /// The primary's lease, in milliseconds.
    pub ttl_ms: u64,
    /// The client's role.
    pub user: String,
    /// Its password.
    pub password: String,
    /// Its database.
    pub dbname: String,
    /// Where PostgreSQL's programs are; empty for another engine.
    pub bin_dir: PathBuf,
    /// The user that runs them; `None`: the user that runs the lab.
    pub run_as: Option<String>,
    /// The instances.
    pub instances: Vec<LabInstance>,
    /// HAProxy in front of them; `None`: clients name every instance.
    #[serde(default)]
    pub haproxy: Option<Proxy>,
    /// Envoy in front of them.
    #[serde(default)]
    pub envoy: Option<Proxy>,
    /// The directory of the archive and its backup program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_dir: Option<PathBuf>,
    /// The programs of a later PostgreSQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_bin_dir: Option<PathBuf>,
}

/// One instance and its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabInstance {
    /// Its name: pg1, pg2, ...
    pub id: String,
    /// Its region.
    #[serde(default = "crate::layout::default_region")]
    pub region: String,
    /// Its service, where each region has one: `orders-eu`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Its zone.
    pub zone: String,
    /// Where clients reach it.
    pub host: String,
    /// Port for clients.
    pub port: u16,
    /// `host:port` where its agent answers HTTP.
    pub http: String,
    /// Everything of it is below.
    pub dir: PathBuf,
    /// The agent that was started last; `None` before the first.
    pub process: Option<Process>,
}

impl LabDatabases {
    /// Whether the lab is made for restores or upgrades.
    pub fn has_cutovers(&self) -> bool {
        self.archive_dir.is_some() || self.later_bin_dir.is_some()
    }

    /// Each service with its own instances: the one service, or the sites.
    pub fn services(&self) -> Vec<Self> {
        let one = |instances: &[LabInstance]| Self {
            service: instances[0].site.clone().unwrap_or_else(|| self.service.clone()),
            instances: instances.to_vec(),
            ..self.clone()
        };
        self.instances.chunk_by(|one, next| one.site == next.site).map(one).collect()
    }
}

impl LabInstance {
    /// PostgreSQL's data.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// What the agent keeps.
    pub fn state_dir(&self) -> PathBuf {
        self.dir.join("agent")
    }

    /// What the agent tells about its processes.
    pub fn status_file(&self) -> PathBuf {
        self.state_dir().join("status.json")
    }

    /// The agent's configuration.
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("agent.toml")
    }

    /// Passwords of Regent's own roles; the same in all instances.
    pub fn passfile(&self) -> PathBuf {
        self.dir.join("regent.pgpass")
    }

    /// PostgreSQL's own certificate (`crt`), key (`key`) and authorities (`ca`).
    pub fn server_tls_file(&self, what: &str) -> PathBuf {
        self.dir.join(format!("server.{what}"))
    }

    /// The output of a server behind a driver.
    pub fn driver_server_log(&self) -> PathBuf {
        self.dir.join("data.run/server.log")
    }

    /// Where the agent's stdout and stderr go.
    pub fn log(&self) -> PathBuf {
        self.dir.join("agent.log")
    }
}

/// Does something to one instance's agent. `Ok(false)`: it was dead already.
///
/// # Errors
/// The system refused.
pub fn signal_agent(instance: &LabInstance, fault: ProcessSignal) -> Result<bool, DatabaseError> {
    let what = || format!("signal the agent of {}", instance.id);
    match &instance.process {
        Some(process) => process.signal(fault).map_err(system_error(what())),
        None => Ok(false),
    }
}

/// Does the same to every process of an instance at once: agent, fencer, PostgreSQL. Says how many
/// were there.
///
/// # Errors
/// The system refused.
pub fn signal_host(
    lab: &crate::Lab,
    instance: &LabInstance,
    fault: ProcessSignal,
) -> Result<usize, DatabaseError> {
    let what = || format!("signal the processes of {}", instance.id);
    // The agent first: it must not see the others go, and act on it.
    let mut all: Vec<Process> = instance.process.iter().cloned().collect();
    let agent = instance.process.as_ref().map(|process| process.pid);
    all.extend(
        owned::instance_processes(lab, instance).into_iter().filter(|p| Some(p.pid) != agent),
    );
    let mut count = 0;
    for process in all {
        count += usize::from(process.signal(fault).map_err(system_error(what()))?);
    }
    Ok(count)
}

/// Why databases could not be made, mended or ended.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The machine lacks something.
    #[error(transparent)]
    Ground(#[from] prerequisites::PrerequisiteError),
    /// A number of instances that cannot be.
    #[error("a lab cannot have {got} instances; use {least} to 9")]
    Size {
        /// How many were asked for.
        got: u64,
        /// Fewest.
        least: u64,
    },
    /// The system refused.
    #[error("cannot {what}")]
    System {
        /// What was being done.
        what: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// No free ports.
    #[error("no free ports were found on 127.0.0.1")]
    Ports,
    /// An instance's place in the lab's own network could not be made.
    #[error(transparent)]
    Network(#[from] crate::network::NetworkError),
    /// Certificates could not be made.
    #[error("cannot create the agents' certificates")]
    Pki(#[from] regent_rpc::pki::PkiError),
    /// Certificates cannot be used.
    #[error("cannot use the lab's certificates")]
    Tls(#[from] regent_rpc::tls::TlsError),
    /// A configuration could not be written.
    #[error("cannot write an agent's configuration")]
    Config(#[from] toml::ser::Error),
    /// The service is not one that can be run.
    #[error("the lab's service cannot be declared: {0}")]
    Spec(String),
    /// The nodes did not take the declaration.
    #[error("the coordinators did not accept the declaration of the service: {0}")]
    Declare(String),
    /// The first data directory was not made.
    #[error("`regent agent init` of {instance} failed: {message}")]
    Init {
        /// Which.
        instance: String,
        /// What it said.
        message: String,
    },
    /// An agent ended instead of serving.
    #[error("the agent of {instance} exited: {agent_log_tail}")]
    Died {
        /// Which.
        instance: String,
        /// The end of its log.
        agent_log_tail: String,
    },
    /// A proxy does not lead to the primary.
    #[error("the write port of {what} does not route to the primary ({error}): {proxy_log_tail}")]
    Proxy {
        /// Which one.
        what: &'static str,
        /// What a client was told.
        error: String,
        /// The end of its log.
        proxy_log_tail: String,
    },
    /// They are not well in time.
    #[error("the lab did not get a primary with streaming standbys within {within:?}: {state}")]
    NotReady {
        /// How long was waited.
        within: Duration,
        /// What was missing.
        state: String,
    },
    /// Processes are left that could not be ended.
    #[error("{count} processes of {instance} survived SIGKILL")]
    Survived {
        /// Which.
        instance: String,
        /// How many.
        count: usize,
    },
}

pub(crate) fn system_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> DatabaseError {
    let what = what.into();
    move |source| DatabaseError::System { what, source }
}

/// The instances' directories are below the lab's.
fn instance_dir(lab: &Path, id: &str) -> PathBuf {
    lab.join(id)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::layout::{LAB_VERSION, Lab, LabNode, Profile};

    /// A lab of one node and three instances, of which nothing exists.
    pub(crate) fn lab() -> Lab {
        let node = LabNode {
            id: 1,
            region: "lab".into(),
            zone: "a".into(),
            sentinel: None,
            grpc: "127.0.0.1:20001".into(),
            http: "127.0.0.1:21001".into(),
            data_dir: "/lab/node-1/data".into(),
            config: "/lab/node-1/node.toml".into(),
            log: "/lab/node-1/node.log".into(),
            process: None,
        };
        let instance = |at: u16| LabInstance {
            id: format!("pg{at}"),
            site: None,
            region: "lab".into(),
            zone: "a".into(),
            host: HOST.into(),
            port: 23_000 + at,
            http: format!("{HOST}:{}", 22_000 + at),
            dir: instance_dir(Path::new("/lab"), &format!("pg{at}")),
            process: None,
        };
        Lab {
            version: LAB_VERSION,
            dir: "/lab".into(),
            binary: "/bin/regent".into(),
            cluster: "lab".into(),
            trust_domain: "lab.regent".into(),
            profile: Profile::Lan,
            nodes: vec![node],
            network: None,
            launcher: None,
            databases: Some(LabDatabases {
                engine: LabEngine::Postgres,
                archive_dir: None,
                later_bin_dir: None,
                service: SERVICE.into(),
                mode: ReplicationMode::Quorum,
                ttl_ms: 3_000,
                user: APP.into(),
                password: "secret".into(),
                dbname: APP.into(),
                bin_dir: "/usr/lib/postgresql/15/bin".into(),
                run_as: Some("postgres".into()),
                instances: (1..=3).map(instance).collect(),
                haproxy: None,
                envoy: None,
            }),
        }
    }

    #[test]
    fn a_lab_of_before_the_databases_is_read_as_one_without() {
        let mut value = serde_json::to_value(lab()).expect("plain data");
        value.as_object_mut().expect("an object").remove("databases");
        let read: Lab = serde_json::from_value(value).expect("it is read");
        assert_eq!(read.databases, None);
    }
}
