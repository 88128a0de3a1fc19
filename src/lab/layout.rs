//! Defines a lab's directory layout and its state file, `lab.json`.
//!
//! That file records every process that the lab has started. It is replaced atomically, so a reader
//! never sees a partial write.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use regent_files::{AtomicWrite, FlushScope};
use serde::{Deserialize, Serialize};

use crate::databases::LabDatabases;
use crate::network::{self, Network};
use crate::process::Process;
use crate::spawn;

/// Format version of `lab.json`.
pub const LAB_FILE_FORMAT_VERSION: u32 = 1;
const STATE_FILE: &str = "lab.json";

/// The Raft timing profile of the lab's coordinators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabRaftProfile {
    /// Timing for coordinators in different zones of one region.
    #[default]
    Lan,
    /// Timing for coordinators in one building.
    Fast,
    /// Timing for coordinators in different regions.
    Wan,
}

impl LabRaftProfile {
    /// Returns the profile's name as written in a coordinator's configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Fast => "fast",
            Self::Wan => "wan",
        }
    }
}

/// The complete description of a local test cluster, as stored in `lab.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lab {
    /// The [`LAB_FILE_FORMAT_VERSION`] of the program that wrote the file.
    pub version: u32,
    /// Absolute path of the lab's directory.
    pub dir: PathBuf,
    /// Path of the `regent` binary that the lab's processes run.
    pub binary: PathBuf,
    pub cluster: String,
    /// Trust domain of the lab's TLS certificates.
    pub trust_domain: String,
    /// Raft timing profile of the coordinators.
    pub profile: LabRaftProfile,
    /// The lab's coordinators.
    pub nodes: Vec<LabCoordinator>,
    /// The lab's databases. `None` if it has only coordinators.
    #[serde(default)]
    pub databases: Option<LabDatabases>,
    /// The lab's virtual network. `None` if all processes share the host's loopback interface.
    #[serde(default)]
    pub network: Option<Network>,
    /// Wrapper program that starts the lab's processes. `None` starts them directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub launcher: Option<MachineLauncher>,
}

/// A wrapper program that prepares a simulated machine, for example its clocks, and then execs the
/// process that should run there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineLauncher {
    pub program: PathBuf,
    /// The wrapper's leading arguments. They are followed by the machine name, the lab's binary and
    /// that binary's arguments.
    pub words: Vec<String>,
    /// Binaries that the wrapper may run instead of the lab's binary.
    pub binaries: Vec<PathBuf>,
}

/// One coordinator of a lab.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabCoordinator {
    pub id: u64,
    #[serde(default = "default_region")]
    pub region: String,
    /// The coordinator's zone, such as `a`, or `eu-a` in a lab with several regions.
    pub zone: String,
    /// gRPC address, as `host:port`.
    pub grpc: String,
    /// HTTP address, as `host:port`.
    pub http: String,
    /// Address (`host:port`) for Redis Sentinel clients, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<String>,
    pub data_dir: PathBuf,
    /// Path of the coordinator's configuration file.
    pub config: PathBuf,
    /// File that receives the coordinator's stdout and stderr.
    pub log: PathBuf,
    /// The coordinator's most recently started process. `None` before its first start.
    pub process: Option<Process>,
}

/// Returns the region to assume for a `lab.json` written before labs supported several regions.
pub(crate) fn default_region() -> String {
    crate::regions::DEFAULT_REGION.to_owned()
}

impl LabCoordinator {
    /// Returns the coordinator's machine name in the lab's network, which is the name of its
    /// directory. The name stays the same if the coordinator rejoins under a new id.
    pub fn machine_name(&self) -> String {
        let folder = self.config.parent().and_then(Path::file_name);
        folder.map_or_else(|| format!("node-{}", self.id), |name| name.display().to_string())
    }
}

/// The certificate and key files of one TLS identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityFiles {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
}

/// The TLS files that an external program needs to connect to the lab's coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// Trust domain of all the lab's certificates.
    pub trust_domain: String,
    /// CA bundle that every process in the lab trusts.
    pub ca: PathBuf,
    /// Identity with all permissions that a human user can have.
    pub admin: IdentityFiles,
    /// Identity that may declare services and run operations.
    pub operator: IdentityFiles,
    /// Identity that may campaign in elections and hold leases.
    pub client: IdentityFiles,
    /// Identity that may read everything.
    pub auditor: IdentityFiles,
    /// Identity that may watch the routes of services.
    pub router: IdentityFiles,
}

/// The roles for which a lab issues client certificates, in the field order of [`Certificates`].
pub const CLIENT_CERTIFICATE_ROLES: [&str; 5] =
    ["admin", "operator", "client", "auditor", "router"];

/// The reason why `lab.json` cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum OpenLabError {
    /// The directory does not contain a lab.
    #[error("{} does not contain a lab", dir.display())]
    None { dir: PathBuf },
    /// Reading `lab.json` failed.
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// `lab.json` is damaged or has an incompatible format.
    #[error("{} is damaged, or was written by another version of Regent", path.display())]
    Content {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

impl Lab {
    /// Loads the lab from `lab.json` in `dir`.
    ///
    /// # Errors
    /// Returns an [`OpenLabError`] if the file is missing, unreadable or invalid.
    pub fn open(dir: &Path) -> Result<Self, OpenLabError> {
        let path = dir.join(STATE_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(OpenLabError::None { dir: dir.to_owned() });
            }
            Err(source) => return Err(OpenLabError::Read { path, source }),
        };
        serde_json::from_slice(&text).map_err(|source| OpenLabError::Content { path, source })
    }

    /// Whether a directory holds a lab.
    pub fn exists(dir: &Path) -> bool {
        dir.join(STATE_FILE).exists()
    }

    /// Atomically replaces `lab.json` with the current state.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn save(&self) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::other)?;
        // Only the owner may read the file, because it can contain the database password.
        AtomicWrite { flush: FlushScope::Nothing, ..AtomicWrite::PRIVATE }
            .replace(&self.dir.join(STATE_FILE), &text)
    }

    /// Returns the directory that contains the lab's certificates.
    pub fn pki_dir(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// Returns the path of the list of revoked certificates. The file does not exist until an
    /// operator creates it.
    pub fn revocation_list_path(&self) -> PathBuf {
        self.pki_dir().join("revoked")
    }

    /// Returns the paths of the CA bundle and of each role's client certificate.
    pub fn certificates(&self) -> Certificates {
        let pki = self.pki_dir();
        let pair = |role: &str| IdentityFiles {
            cert: pki.join(format!("{role}-lab.crt")),
            key: pki.join(format!("{role}-lab.key")),
        };
        Certificates {
            trust_domain: self.trust_domain.clone(),
            ca: pki.join("bundle.crt"),
            admin: pair("admin"),
            operator: pair("operator"),
            client: pair("client"),
            auditor: pair("auditor"),
            router: pair("router"),
        }
    }

    /// Returns the gRPC addresses of all coordinators.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.grpc.clone()).collect()
    }

    /// Returns the network namespace of a lab machine, or `None` if the lab has no virtual network.
    pub fn network_namespace(&self, machine: &str) -> Option<String> {
        self.network.as_ref().map(|network| network.namespace_of(machine))
    }

    /// Starts `program` on the lab machine `machine`, and appends its output to `log`.
    ///
    /// # Errors
    /// Returns the I/O error if the process cannot be started.
    pub fn spawn_on_machine(
        &self,
        machine: &str,
        program: &Path,
        words: &[OsString],
        log: &Path,
    ) -> io::Result<Process> {
        let begin = || match &self.launcher {
            None => spawn::spawn_detached(program, words, &self.dir, log),
            Some(launcher) => {
                let mut all: Vec<OsString> = launcher.words.iter().map(OsString::from).collect();
                all.extend([machine.into(), program.into()]);
                all.extend_from_slice(words);
                spawn::spawn_detached(&launcher.program, &all, &self.dir, log)
            }
        };
        network::in_namespace(self.network_namespace(machine).as_deref(), begin)?
    }

    /// Returns the coordinator with this id.
    pub fn coordinator(&self, id: u64) -> Option<&LabCoordinator> {
        self.nodes.iter().find(|node| node.id == id)
    }
}
