//! The databases of a lab (a local test cluster): one service with one instance per zone, each with
//! its own agent.
//!
//! Each instance has one directory (`<lab>/pg1`, ...) that contains the agent's configuration,
//! state and log, the data directory, and Regent's passwords. The lab starts only the agents. Each
//! agent runs PostgreSQL through its fencer, the watchdog process that kills PostgreSQL when the
//! lease expires.
//!
//! The submodules check this machine's prerequisites, create, heal, inspect and stop the instances,
//! find their processes, free the shared memory of killed servers, and run HAProxy and Envoy.

pub mod agent_config;
mod archive;
mod declaration;
mod engine;
pub mod http;
pub mod owned;
pub mod prerequisites;
pub mod provision;
pub mod proxy;
mod revive;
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
    REDUNDANCY_TIMEOUT, create_databases, init_first_primaries, prepare_instances, start_agent,
    start_instances, wait_for_primary_and_standbys,
};
pub use proxy::{HaproxyMode, LabProxyStatus, Proxy};
pub use revive::{RevivedProcesses, revive_instances};
pub use shutdown::stop_all;
pub use status::{LabDatabasesStatus, LabInstanceStatus, inspect_databases};

use crate::process::{Process, ProcessSignal};
use crate::regions::MembersPerRegion;

/// Name of the lab's service.
pub const SERVICE_NAME: &str = "orders";
/// Name of both the role and the database that the lab's clients use.
pub const APP_ROLE_AND_DATABASE: &str = "app";
/// Name of the superuser in a lab for active-active replication, backups or upgrades. It has the
/// same password as the client role.
pub const ADMIN_ROLE: &str = "admin";
/// Loopback address, so that the lab is reachable only from this machine.
pub const LOOPBACK_HOST: &str = "127.0.0.1";

/// Options for the databases that `regent lab up` creates in addition to the coordinators.
#[derive(Clone, Debug)]
pub struct DatabaseOptions {
    /// Database engine. Engines other than PostgreSQL need lease mode, and support no proxies,
    /// active-active replication, restores or upgrades.
    pub engine: LabEngine,
    /// Number of instances, each in its own zone.
    pub instances: MembersPerRegion,
    /// Replication mode: quorum (synchronous) or lease (asynchronous).
    pub mode: ReplicationMode,
    /// TTL of the primary's lease.
    pub ttl: Duration,
    /// Whether to run HAProxy in front of the instances.
    pub haproxy: HaproxyMode,
    /// Path of the Envoy executable to run in front of the instances, or `None` for no Envoy.
    pub envoy: Option<PathBuf>,
    /// If true, a lab that fails to start is left in place for inspection.
    pub keep_on_failure: bool,
    /// If true, the instances of each region form a separate service, which can be one half (a
    /// site) of an active-active pair.
    pub sites: bool,
    /// Support for restores and major upgrades to set up on the instances.
    pub cutovers: CutoverOptions,
}

/// Lab options for testing restores and major upgrades. With either option, the instances get a
/// superuser and a Unix socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct CutoverOptions {
    /// If true, a pgBackRest archive is set up in the lab's directory.
    pub backups: bool,
    /// Major PostgreSQL version to prepare an upgrade to, if any. The lab then needs that version's
    /// binaries and uses `wal_level = logical`.
    pub upgrade_to: Option<u32>,
}

/// The databases of a lab, as stored in the lab's state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabDatabases {
    #[serde(default, skip_serializing_if = "LabEngine::is_postgres")]
    pub engine: LabEngine,
    /// The service's name.
    pub service: String,
    /// Replication mode of the service.
    pub mode: ReplicationMode,
    /// TTL of the primary's lease, in milliseconds.
    pub ttl_ms: u64,
    /// Database role that clients log in as.
    pub user: String,
    /// Password of the client role.
    pub password: String,
    /// Database that clients connect to.
    pub dbname: String,
    /// Directory of the PostgreSQL binaries. Empty for other engines.
    pub bin_dir: PathBuf,
    /// System user that runs PostgreSQL, or `None` for the user that runs the lab.
    pub run_as: Option<String>,
    pub instances: Vec<LabInstance>,
    /// The HAProxy in front of the instances. If `None`, clients list every instance in their
    /// connection string.
    #[serde(default)]
    pub haproxy: Option<Proxy>,
    /// The Envoy proxy in front of the instances, if any.
    #[serde(default)]
    pub envoy: Option<Proxy>,
    /// Directory of the backup archive and the backup program, or `None` if the lab has no backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_dir: Option<PathBuf>,
    /// Directory of the binaries of the PostgreSQL version to upgrade to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_bin_dir: Option<PathBuf>,
}

/// One database instance of a lab, with its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabInstance {
    /// Name of the instance, such as `pg1`.
    pub id: String,
    #[serde(default = "crate::layout::default_region")]
    pub region: String,
    /// Name of the instance's service, such as `orders-eu`, if each region has its own service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    pub zone: String,
    /// Host address at which clients reach the instance.
    pub host: String,
    /// Port for clients.
    pub port: u16,
    /// Address (`host:port`) of the agent's HTTP endpoint.
    pub http: String,
    /// Directory that contains all files of the instance.
    pub dir: PathBuf,
    /// The most recently started agent process, or `None` before the first start.
    pub process: Option<Process>,
}

impl LabDatabases {
    /// True if the lab is set up for restores or major upgrades.
    pub fn supports_cutovers(&self) -> bool {
        self.archive_dir.is_some() || self.later_bin_dir.is_some()
    }

    /// Splits the instances by service. Returns one entry for an ordinary lab, and one per region
    /// for an active-active lab.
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
    /// Returns the path of the database's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the directory in which the agent stores its state.
    pub fn state_dir(&self) -> PathBuf {
        self.dir.join("agent")
    }

    /// Returns the path of the file in which the agent reports its role and process ids.
    pub fn status_file(&self) -> PathBuf {
        self.state_dir().join("status.json")
    }

    /// Returns the path of the agent's configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("agent.toml")
    }

    /// Returns the path of the password file for Regent's database roles. Its content is the same
    /// on all instances.
    pub fn passfile(&self) -> PathBuf {
        self.dir.join("regent.pgpass")
    }

    /// Returns the path of PostgreSQL's TLS certificate (`crt`), key (`key`) or CA bundle (`ca`).
    pub fn server_tls_file(&self, what: &str) -> PathBuf {
        self.dir.join(format!("server.{what}"))
    }

    /// Returns the path of the log of a server that a driver manages.
    pub fn driver_server_log(&self) -> PathBuf {
        self.dir.join("data.run/server.log")
    }

    /// Returns the path of the file that receives the agent's stdout and stderr.
    pub fn agent_log_path(&self) -> PathBuf {
        self.dir.join("agent.log")
    }
}

/// Sends the signal for `fault` to an instance's agent. Returns `Ok(false)` if the agent was
/// already dead.
///
/// # Errors
/// The signal could not be sent.
pub fn signal_agent(instance: &LabInstance, fault: ProcessSignal) -> Result<bool, DatabaseError> {
    let what = || format!("signal the agent of {}", instance.id);
    match &instance.process {
        Some(process) => process.signal(fault).map_err(system_error(what())),
        None => Ok(false),
    }
}

/// Sends the signal for `fault` to all processes of an instance: the agent, the fencer and
/// PostgreSQL. Returns the number of processes signalled.
///
/// # Errors
/// A signal could not be sent.
pub fn signal_host(
    lab: &crate::Lab,
    instance: &LabInstance,
    fault: ProcessSignal,
) -> Result<usize, DatabaseError> {
    let what = || format!("signal the processes of {}", instance.id);
    // Signal the agent first, so that it cannot react to the loss of the other processes.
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

/// An error while creating, healing or stopping the databases of a lab.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// This machine lacks a prerequisite, such as the PostgreSQL binaries.
    #[error(transparent)]
    Ground(#[from] prerequisites::PrerequisiteError),
    /// The requested number of instances is out of range.
    #[error("a lab cannot have {got} instances; use {least} to 9")]
    Size {
        /// Requested number of instances.
        got: u64,
        /// Minimum number of instances.
        least: u64,
    },
    /// An operating system call failed.
    #[error("cannot {what}")]
    System {
        /// The action that failed, worded to follow "cannot".
        what: String,
        #[source]
        source: io::Error,
    },
    /// No free TCP ports were found.
    #[error("no free ports were found on 127.0.0.1")]
    Ports,
    /// An instance could not be attached to the lab's own network.
    #[error(transparent)]
    Network(#[from] crate::network::NetworkError),
    /// The agents' certificates could not be issued.
    #[error("cannot create the agents' certificates")]
    Pki(#[from] regent_rpc::pki::PkiError),
    /// The lab's certificates could not be loaded.
    #[error("cannot use the lab's certificates")]
    Tls(#[from] regent_rpc::tls::TlsError),
    /// An agent's configuration could not be serialized.
    #[error("cannot write an agent's configuration")]
    Config(#[from] toml::ser::Error),
    /// The lab's options do not form a valid service declaration.
    #[error("the lab's service cannot be declared: {0}")]
    Spec(String),
    /// The coordinators did not accept the service declaration.
    #[error("the coordinators did not accept the declaration of the service: {0}")]
    Declare(String),
    /// `regent agent init` failed to create the first data directory.
    #[error("`regent agent init` of {instance} failed: {message}")]
    Init {
        /// Name of the instance.
        instance: String,
        /// Error output of the command, or a timeout message.
        message: String,
    },
    /// An agent exited while the lab waited for it to become ready.
    #[error("the agent of {instance} exited: {agent_log_tail}")]
    Died {
        /// Name of the agent's instance.
        instance: String,
        /// Last lines of the agent's log.
        agent_log_tail: String,
    },
    /// A proxy does not route connections to the primary.
    #[error("the write port of {what} does not route to the primary ({error}): {proxy_log_tail}")]
    Proxy {
        /// Name of the proxy.
        what: &'static str,
        /// Error that a client got when it connected through the proxy.
        error: String,
        /// Last lines of the proxy's log.
        proxy_log_tail: String,
    },
    /// The lab did not get a primary with streaming standbys in time.
    #[error("the lab did not get a primary with streaming standbys within {within:?}: {state}")]
    NotReady {
        /// The timeout that expired.
        within: Duration,
        /// Description of what was not yet ready.
        state: String,
    },
    /// Some processes of an instance survived SIGKILL.
    #[error("{count} processes of {instance} survived SIGKILL")]
    Survived {
        /// Name of the instance.
        instance: String,
        /// Number of surviving processes.
        count: usize,
    },
}

pub(crate) fn system_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> DatabaseError {
    let what = what.into();
    move |source| DatabaseError::System { what, source }
}

/// Returns the directory of instance `id` within the lab's directory.
fn instance_dir(lab: &Path, id: &str) -> PathBuf {
    lab.join(id)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::layout::{LAB_FILE_FORMAT_VERSION, Lab, LabCoordinator, LabRaftProfile};

    /// A lab of one node and three instances, of which nothing exists.
    pub(crate) fn lab() -> Lab {
        let node = LabCoordinator {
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
            host: LOOPBACK_HOST.into(),
            port: 23_000 + at,
            http: format!("{LOOPBACK_HOST}:{}", 22_000 + at),
            dir: instance_dir(Path::new("/lab"), &format!("pg{at}")),
            process: None,
        };
        Lab {
            version: LAB_FILE_FORMAT_VERSION,
            dir: "/lab".into(),
            binary: "/bin/regent".into(),
            cluster: "lab".into(),
            trust_domain: "lab.regent".into(),
            profile: LabRaftProfile::Lan,
            nodes: vec![node],
            network: None,
            launcher: None,
            databases: Some(LabDatabases {
                engine: LabEngine::Postgres,
                archive_dir: None,
                later_bin_dir: None,
                service: SERVICE_NAME.into(),
                mode: ReplicationMode::Quorum,
                ttl_ms: 3_000,
                user: APP_ROLE_AND_DATABASE.into(),
                password: "secret".into(),
                dbname: APP_ROLE_AND_DATABASE.into(),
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
