//! The inputs that an agent gives to an engine: the role, the upstream, and the synchronous
//! standbys that commits wait for.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::spec::Parameters;
use serde::{Deserialize, Serialize};

/// Maximum length of an `application_name`. PostgreSQL silently truncates longer names, and a
/// truncated name would match no instance, or the wrong one.
const MAX_MEMBER_BYTES: usize = 63;

/// A reserved name that no instance has. When it is the only synchronous standby, every commit
/// waits.
pub(crate) const NOBODY: &str = "regent_nobody";

/// The `application_name` under which an instance replicates. See the replication stream identity
/// rule (D18).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicationName {
    stream: String,
    /// The instance's name, from which its slot name is derived.
    instance: String,
}

/// Prefix of the names that [`ReplicationName::relayed`] returns.
pub(crate) const RELAYED_PREFIX: &str = "regent:relayed:";

/// The error for a string that is not valid as a name in `synchronous_standby_names`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid instance name: use 1 to {MAX_MEMBER_BYTES} characters from a-z, A-Z, \
     0-9, '.', '_', '-', '/', ':'; {NOBODY:?} is reserved"
)]
pub struct InvalidReplicationName(pub String);

impl ReplicationName {
    /// Validates `text` as a replication name.
    ///
    /// # Errors
    /// The name is empty, reserved or too long, or has a character that would need quoting.
    pub fn parse(text: &str) -> Result<Self, InvalidReplicationName> {
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:".contains(c);
        let fits = !text.is_empty() && text.len() <= MAX_MEMBER_BYTES;
        if fits && text.chars().all(plain) && !text.eq_ignore_ascii_case(NOBODY) {
            Ok(Self { stream: text.to_owned(), instance: text.to_owned() })
        } else {
            Err(InvalidReplicationName(text.chars().take(80).collect()))
        }
    }

    /// Sets the instance name, for an instance whose name differs from that of its stream.
    #[must_use]
    pub fn with_instance(self, instance: &str) -> Self {
        Self { instance: instance.to_owned(), ..self }
    }

    /// Returns the name of a stream from another standby. Under the cascading replication rule
    /// (D20) it must not acknowledge commits, so it has two colons, which no synchronous standby's
    /// name has.
    pub fn relayed(instance: &str) -> Self {
        let prefix = if is_rule_disabled(Mutant::RelayedName) { "" } else { RELAYED_PREFIX };
        let stream = format!("{prefix}{instance}").chars().take(MAX_MEMBER_BYTES).collect();
        Self { stream, instance: instance.to_owned() }
    }

    /// Returns the stream's `application_name`.
    pub fn as_str(&self) -> &str {
        &self.stream
    }

    pub fn instance(&self) -> &str {
        &self.instance
    }
}

impl fmt::Display for ReplicationName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.stream)
    }
}

/// The value of `synchronous_standby_names`: the standbys whose acknowledgement a commit waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncStandbyNames {
    /// Commits wait for no standby. The Raft log records this as an empty set with `k` = 0.
    Unprotected,
    /// Every commit waits, because no standby can acknowledge it. Standbys run with this, and so
    /// does a primary between two sets.
    Blocked,
    /// Any `k` of `members`.
    Any {
        /// How many must acknowledge; at least 1.
        k: u32,
        /// The standbys that may acknowledge.
        members: Vec<ReplicationName>,
    },
}

impl SyncStandbyNames {
    /// Returns the value as PostgreSQL shows it.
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
    pub me: ReplicationName,
    /// This instance's name, if it uses a replication slot on the upstream. The slot's name is
    /// derived from it.
    pub slot: Option<String>,
}

/// A server to copy from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopySourceServer {
    /// Host name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

/// The connection details of an external primary, which Regent does not manage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalPrimarySource {
    /// The servers that may be that primary.
    pub hosts: Vec<CopySourceServer>,
    /// The database role used for streaming.
    pub user: String,
    /// The role with which the agent logs in to its own copy.
    pub superuser: String,
    /// The name of this instance's stream.
    pub stream: String,
    /// This instance's replication slot on the external primary.
    pub slot: Option<String>,
    /// The CA file for the servers' certificates. With `None`, they are not verified.
    pub ca: Option<PathBuf>,
    /// A number that identifies this service's takeover inside the database.
    pub tag: u64,
}

/// The role in which the server starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerStartRole {
    /// In recovery; without an upstream it replays what it has and waits.
    Standby {
        /// The instance to follow.
        upstream: Option<Upstream>,
    },
    /// Start as a primary that still rejects client connections.
    Primary {
        /// The synchronous standbys, which apply from the first commit.
        names: SyncStandbyNames,
    },
}

/// The command with which the fencer starts the server. Only `env` may contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartCommand {
    pub program: PathBuf,
    pub args: Vec<OsString>,
    /// The complete environment of the server.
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

    /// Wraps an existing password, such as one that an operator chose.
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
pub struct RolePasswords {
    /// Password of the agent's own role.
    pub agent: Secret,
    /// Password of the role that streams WAL.
    pub replication: Secret,
    /// Password of the role that reads files for a rewind.
    pub rewind: Secret,
}

impl RolePasswords {
    /// Generates three random passwords.
    pub fn random() -> Self {
        Self { agent: Secret::random(), replication: Secret::random(), rewind: Secret::random() }
    }
}

/// The PostgreSQL settings that the service's declaration specifies for one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredSettings {
    /// Server parameters, as in `postgresql.conf`.
    pub parameters: Parameters,
    /// Lines of `pg_hba.conf` for clients. With `None`, the lines from the agent's configuration
    /// file apply.
    pub access: Option<Vec<String>>,
    /// Lines of `pg_ident.conf`. They are stored only in that file, and are not serialized with the
    /// other settings.
    #[serde(skip)]
    pub ident: Vec<String>,
}

/// The text of `synchronous_standby_names`.
pub(crate) fn names_text(names: &SyncStandbyNames) -> String {
    match names {
        SyncStandbyNames::Unprotected => String::new(),
        SyncStandbyNames::Blocked => format!("ANY 1 (\"{NOBODY}\")"),
        SyncStandbyNames::Any { k, members } => {
            let quoted: Vec<_> = members.iter().map(|m| format!("\"{m}\"")).collect();
            format!("ANY {k} ({})", quoted.join(","))
        }
    }
}
