//! What a lab looks like on disk and as one object for other programs.
//!
//! `lab.json` is the lab: it is replaced whole (written beside, then renamed), so that a reader
//! never sees half of it, and it names every process that was started.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use regent_files::{AtomicWrite, Flush};
use serde::{Deserialize, Serialize};

use crate::databases::LabDatabases;
use crate::network::{self, Network};
use crate::process::Process;
use crate::spawn;

/// Version of [`Lab`]'s form on disk.
pub const LAB_VERSION: u32 = 1;
const STATE_FILE: &str = "lab.json";

/// Which Raft profile the nodes run with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Zones of one region.
    #[default]
    Lan,
    /// One building.
    Fast,
    /// Regions.
    Wan,
}

impl Profile {
    /// As in a node's configuration.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Fast => "fast",
            Self::Wan => "wan",
        }
    }
}

/// Everything a lab is, as kept in its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lab {
    /// [`LAB_VERSION`] of the writer.
    pub version: u32,
    /// Its directory, absolute.
    pub dir: PathBuf,
    /// Which binary its processes run.
    pub binary: PathBuf,
    /// The cluster's name.
    pub cluster: String,
    /// Trust domain of its certificates.
    pub trust_domain: String,
    /// Which Raft profile.
    pub profile: Profile,
    /// Its nodes.
    pub nodes: Vec<LabNode>,
    /// Its databases; `None`: coordinator nodes only.
    #[serde(default)]
    pub databases: Option<LabDatabases>,
    /// Its own network; `None`: everything shares the machine's loopback.
    #[serde(default)]
    pub network: Option<Network>,
    /// What starts the processes of its machines; `None`: the lab itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub launcher: Option<Launcher>,
}

/// A program that prepares a machine, such as its clocks, and then replaces itself with the machine's
/// process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launcher {
    /// The program.
    pub program: PathBuf,
    /// Its first arguments. The name of the machine, the lab's binary and the binary's arguments follow.
    pub words: Vec<String>,
    /// The binaries that it may run in place of the lab's.
    pub binaries: Vec<PathBuf>,
}

/// One node of a lab.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabNode {
    /// Its id.
    pub id: u64,
    /// Its region.
    #[serde(default = "default_region")]
    pub region: String,
    /// Its zone: a, b, c, ...
    pub zone: String,
    /// `host:port` of its gRPC port.
    pub grpc: String,
    /// `host:port` of its HTTP port.
    pub http: String,
    /// `host:port` for the clients of Sentinel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<String>,
    /// Its data.
    pub data_dir: PathBuf,
    /// Its configuration.
    pub config: PathBuf,
    /// Where its stdout and stderr go.
    pub log: PathBuf,
    /// The process that was started last; `None` before the first.
    pub process: Option<Process>,
}

/// Labs of before had one region.
pub(crate) fn default_region() -> String {
    crate::regions::DEFAULT_REGION.to_owned()
}

impl LabNode {
    /// Its machine's name in the lab's network, which is the name of its folder. A node that returns under a
    /// new id keeps it.
    pub fn machine_name(&self) -> String {
        let folder = self.config.parent().and_then(Path::file_name);
        folder.map_or_else(|| format!("node-{}", self.id), |name| name.display().to_string())
    }
}

/// Files of one identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityFiles {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
}

/// Everything an outside program needs to log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// Trust domain of all of them.
    pub trust_domain: String,
    /// What every process trusts.
    pub ca: PathBuf,
    /// Everything a person may do.
    pub admin: IdentityFiles,
    /// Declares services, runs operations.
    pub operator: IdentityFiles,
    /// Campaigns and holds leases.
    pub client: IdentityFiles,
    /// Reads everything.
    pub auditor: IdentityFiles,
    /// Follows routes.
    pub router: IdentityFiles,
}

/// People and programs of a lab: role and name, in the order of [`Certificates`].
pub const IDENTITIES: [&str; 5] = ["admin", "operator", "client", "auditor", "router"];

/// Why a lab cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum OpenLabError {
    /// There is none.
    #[error("{} does not contain a lab", dir.display())]
    None {
        /// Where.
        dir: PathBuf,
    },
    /// Its file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Its file is not what it should be.
    #[error("{} is damaged, or was written by another version of Regent", path.display())]
    Content {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: serde_json::Error,
    },
}

impl Lab {
    /// Reads the lab of a directory.
    ///
    /// # Errors
    /// [`OpenError`].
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

    /// Writes the lab down, whole or not at all.
    ///
    /// # Errors
    /// The system's.
    pub fn save(&self) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::other)?;
        // For its owner alone: it may hold the password of the databases.
        AtomicWrite { flush: Flush::Nothing, ..AtomicWrite::PRIVATE }
            .replace(&self.dir.join(STATE_FILE), &text)
    }

    /// Where certificates are.
    pub fn pki_dir(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// The list of certificates that the nodes refuse. It does not exist until an operator writes
    /// it.
    pub fn revocation_list_path(&self) -> PathBuf {
        self.pki_dir().join("revoked")
    }

    /// The certificates of people and programs.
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

    /// gRPC endpoints of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.grpc.clone()).collect()
    }

    /// The network namespace of one of its machines; `None`: the caller's.
    pub fn network_namespace(&self, machine: &str) -> Option<String> {
        self.network.as_ref().map(|network| network.namespace_of(machine))
    }

    /// Starts `program` on one of its machines, with the output appended to `log`.
    ///
    /// # Errors
    /// The system's.
    pub fn start_on(
        &self,
        machine: &str,
        program: &Path,
        words: &[OsString],
        log: &Path,
    ) -> io::Result<Process> {
        let begin = || match &self.launcher {
            None => spawn::detached(program, words, &self.dir, log),
            Some(launcher) => {
                let mut all: Vec<OsString> = launcher.words.iter().map(OsString::from).collect();
                all.extend([machine.into(), program.into()]);
                all.extend_from_slice(words);
                spawn::detached(&launcher.program, &all, &self.dir, log)
            }
        };
        network::in_namespace(self.network_namespace(machine).as_deref(), begin)?
    }

    /// The node with this id.
    pub fn node(&self, id: u64) -> Option<&LabNode> {
        self.nodes.iter().find(|node| node.id == id)
    }
}
