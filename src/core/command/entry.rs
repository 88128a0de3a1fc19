//! The Raft log entry that wraps a command with its format version, caller and deduplication id.

use serde::{Deserialize, Serialize};

use super::StateCommand;
use crate::authz::Principal;
use crate::id::{ClientId, ElectionName, Serial, ServiceName};
use crate::limits::MAX_ENTRY_BYTES;
use crate::state::version::{CBOR_ENCODING_LEVEL, FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use crate::state::{cbor_codec, legacy};
use crate::time::WallMs;

/// The highest version of [`CommandEntry`] that this release can read. An entry carries only the
/// version that its command needs ([`StateCommand::required_feature_level`]), and lower versions
/// stay readable, so releases N and N-1 can run together. Every binary refuses a version above the
/// replicated feature level, and a binary that is too old for that level stops before it misreads
/// anything (see [`crate::state::version`]).
pub const ENTRY_VERSION: u16 = FEATURE_LEVEL as u16;

/// Maximum size of a command encoded with numbered fields. It leaves 4 KiB for the rest of the
/// entry.
const MAX_NUMBERED_BYTES: usize = MAX_ENTRY_BYTES - 4_096;

/// The content of one Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandEntry {
    /// The version needed to read this entry, at most the proposer's [`ENTRY_VERSION`]. It must
    /// remain the first field in every release, because it is checked before the rest is decoded.
    pub version: u16,
    /// The proposer's wall-clock time.
    pub at: WallMs,
    /// The caller, as authenticated by the coordinator that received the request.
    pub by: Principal,
    /// The deduplication id. A repeated command gets the reply of the first one.
    pub request: Option<IdempotencyKey>,
    /// The part of the state that the command changes. It is stored outside `body`, so that an
    /// unreadable body quarantines only the affected service.
    pub scope: EntryScope,
    /// An encoded [`StateCommand`]. `version` determines the encoding.
    pub body: Vec<u8>,
}

/// Identifies a command across retries, so that it is applied only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The client's idempotency slot.
    pub client: ClientId,
    /// The command's sequence number in that slot.
    pub serial: Serial,
}

/// The part of the replicated state that a log entry may change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryScope {
    /// Cluster-wide tables.
    Cluster,
    /// One service and its partitions.
    Service(ServiceName),
    /// One election.
    Election(ElectionName),
    /// Sessions, and through them the leases they hold.
    Sessions,
}

impl CommandEntry {
    /// Encodes `command` in the oldest form that can carry it. A cluster at any higher level applies it too.
    pub fn new(
        at: WallMs,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
    ) -> Self {
        Self::encode_for_feature_level(FIRST_FEATURE_LEVEL, at, by, request, command)
    }

    /// Encodes `command` for a cluster that has reached the feature level `level`.
    pub fn encode_for_feature_level(
        level: u32,
        at: WallMs,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
    ) -> Self {
        let least = command.required_feature_level();
        let is_new = cbor_codec::is_used_at(least.into());
        let body = (is_new || cbor_codec::is_used_at(level)).then(|| cbor_codec::encode(command));
        // Fall back to the shorter positional encoding, so that a command that fit into an entry at
        // a lower feature level still fits.
        let (version, body) = match body.filter(|it| is_new || it.len() <= MAX_NUMBERED_BYTES) {
            Some(body) => (least.max(CBOR_ENCODING_LEVEL as u16), body),
            None => (least, legacy::command::encode(command)),
        };
        Self { version, at, by, request, scope: command.scope(), body }
    }

    /// Serializes the entry for the Raft log.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("an entry has no type postcard refuses")
    }

    /// Parses the output of `encode`.
    ///
    /// # Errors
    /// Fails if the bytes are malformed. The caller decides how to handle an unreadable entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, crate::PostcardError> {
        Ok(postcard::from_bytes(bytes)?)
    }

    /// Decodes the command in `body`.
    ///
    /// # Errors
    /// Fails if the body is malformed.
    pub fn decode_command(&self) -> Result<StateCommand, crate::PostcardError> {
        if !cbor_codec::is_used_at(self.version.into()) {
            return legacy::command::decode(&self.body);
        }
        match cbor_codec::decode(&self.body) {
            Ok((command, 0)) => Ok(command),
            _ => Err(crate::PostcardError::InvalidValue),
        }
    }
}
