//! The orders to an engine: role, upstream, and the standbys that a commit waits for.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use regent_core::mutant::{Mutant, leaves_out};
use regent_core::spec::Parameters;
use serde::{Deserialize, Serialize};

/// Longest name that the server keeps whole; it cuts longer application names silently, and a cut
/// name would match nothing, or another instance.
const MAX_MEMBER_BYTES: usize = 63;

/// The name that no instance has: a set of it lets no commit through (protocol.md D).
pub(crate) const NOBODY: &str = "regent_nobody";

/// The name under which an instance replicates (D18).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberName {
    stream: String,
    /// The instance's own name, which names its slot.
    instance: String,
}

/// The beginning of [`MemberName::relayed`].
pub(crate) const RELAYED_PREFIX: &str = "regent:relayed:";

/// Why a text cannot name a member of a synchronous set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid instance name: use 1 to {MAX_MEMBER_BYTES} characters from a-z, A-Z, \
     0-9, '.', '_', '-', '/', ':'; {NOBODY:?} is reserved"
)]
pub struct NotAMemberName(pub String);

impl MemberName {
    /// Checks `text` and makes it a name.
    ///
    /// # Errors
    /// When it is too long for the server, or has a character that would need quoting.
    pub fn parse(text: &str) -> Result<Self, NotAMemberName> {
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:".contains(c);
        let fits = !text.is_empty() && text.len() <= MAX_MEMBER_BYTES;
        if fits && text.chars().all(plain) && !text.eq_ignore_ascii_case(NOBODY) {
            Ok(Self { stream: text.to_owned(), instance: text.to_owned() })
        } else {
            Err(NotAMemberName(text.chars().take(80).collect()))
        }
    }

    /// The same name, for an instance that is called otherwise than its stream.
    #[must_use]
    pub fn with_instance(self, instance: &str) -> Self {
        Self { instance: instance.to_owned(), ..self }
    }

    /// D20: the name of a stream from a relay. No sync set has a name with two colons.
    pub fn relayed(instance: &str) -> Self {
        let prefix = if leaves_out(Mutant::RelayedName) { "" } else { RELAYED_PREFIX };
        let stream = format!("{prefix}{instance}").chars().take(MAX_MEMBER_BYTES).collect();
        Self { stream, instance: instance.to_owned() }
    }

    /// The text itself.
    pub fn as_str(&self) -> &str {
        &self.stream
    }

    /// The instance's own name.
    pub fn instance(&self) -> &str {
        &self.instance
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.stream)
    }
}

/// Whose acknowledgements a commit waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncNames {
    /// Every commit returns at once, and no standby protects it. In the log this set is (∅, 0).
    Unprotected,
    /// Every commit waits, because no standby can acknowledge it. Standbys run with this, and so
    /// does a primary between two sets.
    Blocked,
    /// Any `k` of `members`.
    Any {
        /// How many must acknowledge; at least 1.
        k: u32,
        /// The standbys that may acknowledge.
        members: Vec<MemberName>,
    },
}

impl SyncNames {
    /// As the server shows them.
    pub fn setting(&self) -> String {
        names_text(self)
    }
}

/// A server to stream from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// Host name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// The name under which this instance replicates.
    pub me: MemberName,
    /// The slot at the upstream that keeps WAL for this instance, by the instance's name.
    pub slot: Option<String>,
}

/// A server to copy from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceServer {
    /// Host name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

/// A primary that Regent does not manage, as one instance reaches it (protocol.md O).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalPrimarySource {
    /// The servers that may be that primary.
    pub hosts: Vec<SourceServer>,
    /// The role that streams.
    pub user: String,
    /// The role with which the agent logs in to its own copy.
    pub superuser: String,
    /// The name of this instance's stream.
    pub stream: String,
    /// This instance's slot there.
    pub slot: Option<String>,
    /// The authorities of the servers' certificates; `None`: these are not checked.
    pub ca: Option<PathBuf>,
    /// Names the takeover in the database.
    pub tag: u64,
}

/// The role in which the server is to come up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartAs {
    /// In recovery; without an upstream it replays what it has and waits.
    Standby {
        /// The instance to follow.
        upstream: Option<Upstream>,
    },
    /// Out of recovery, closed for clients.
    Primary {
        /// Whose acknowledgements its commits wait for from the first one on.
        names: SyncNames,
    },
}

/// How the fencer starts the server. Only its variables may be secrets of the site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartCommand {
    /// What to execute.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<OsString>,
    /// Its whole environment.
    pub env: Vec<(OsString, OsString)>,
}

/// A password. Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub(crate) String);

impl Secret {
    /// 256 random bits, as hexadecimal digits: needs no quoting anywhere.
    pub fn random() -> Self {
        let bits: [u64; 4] = rand::random();
        Self(bits.iter().map(|word| format!("{word:016x}")).collect())
    }

    /// A password that was made elsewhere, such as one that an operator chose.
    pub fn of(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// The password itself, for a client's connection.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The passwords of the three roles that Regent logs in with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    /// Of the agent's own role.
    pub agent: Secret,
    /// Of the role that streams WAL.
    pub replication: Secret,
    /// Of the role that reads files for a rewind.
    pub rewind: Secret,
}

impl Secrets {
    /// New random ones.
    pub fn random() -> Self {
        Self { agent: Secret::random(), replication: Secret::random(), rewind: Secret::random() }
    }
}

/// What is declared for one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredSettings {
    /// Parameters.
    pub parameters: Parameters,
    /// Lines of `pg_hba.conf` for clients; `None`: those of the agent's file.
    pub access: Option<Vec<String>>,
    /// Lines of `pg_ident.conf`. That file keeps them, and no file of the agent.
    #[serde(skip)]
    pub ident: Vec<String>,
}

/// The text of `synchronous_standby_names`.
pub(crate) fn names_text(names: &SyncNames) -> String {
    match names {
        SyncNames::Unprotected => String::new(),
        SyncNames::Blocked => format!("ANY 1 (\"{NOBODY}\")"),
        SyncNames::Any { k, members } => {
            let quoted: Vec<_> = members.iter().map(|m| format!("\"{m}\"")).collect();
            format!("ANY {k} ({})", quoted.join(","))
        }
    }
}
