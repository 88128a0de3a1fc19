//! The envelope of a command in the log.

use serde::{Deserialize, Serialize};

use super::StateCommand;
use crate::authz::Principal;
use crate::id::{ClientId, ElectionName, Serial, ServiceName};
use crate::limits::MAX_ENTRY_BYTES;
use crate::state::version::{CBOR_ENCODING_LEVEL, FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use crate::state::{cbor_codec, legacy};
use crate::time::WallMs;

/// Highest version of [`Entry`] and everything in it; an entry carries the one its command needs
/// ([`Command::level`]), so that a cluster of two releases goes on with what both can read. Lower
/// ones stay readable (N and N-1 run together); a higher one than the replicated feature level is
/// refused by every binary alike, and a binary that is too old for the level stops before it
/// misreads anything (see [`crate::state::version`]).
pub const ENTRY_VERSION: u16 = FEATURE_LEVEL as u16;

/// Leaves room for the envelope.
const MAX_NUMBERED_BYTES: usize = MAX_ENTRY_BYTES - 4_096;

/// One log entry's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandEntry {
    /// What it takes to read it: at most [`ENTRY_VERSION`] of the proposer. It must stay the first
    /// field in every release: it is read before anything else is believed.
    pub version: u16,
    /// The proposer's wall clock, for people only.
    pub at: WallMs,
    /// The caller; the node that took the request vouches for it.
    pub by: Principal,
    /// For deduplication: a command sent again is answered with the first one's reply.
    pub request: Option<IdempotencyKey>,
    /// What the command touches. It stands outside `body` so that an entry whose body cannot be
    /// read quarantines that one service and nothing else.
    pub scope: EntryScope,
    /// A [`Command`]. `version` says in which encoding.
    pub body: Vec<u8>,
}

/// Which attempt of which client lane a command is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The lane.
    pub client: ClientId,
    /// Its number in the lane.
    pub serial: Serial,
}

/// What an entry may touch.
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
        Self::at_level(FIRST_FEATURE_LEVEL, at, by, request, command)
    }

    /// Encodes `command` for a cluster that has reached the feature level `level`.
    pub fn at_level(
        level: u32,
        at: WallMs,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
    ) -> Self {
        let least = command.level();
        let is_new = cbor_codec::is_used_at(least.into());
        let body = (is_new || cbor_codec::is_used_at(level)).then(|| cbor_codec::encode(command));
        // The positional form is shorter. A command that fitted into an entry below this level still does.
        let (version, body) = match body.filter(|it| is_new || it.len() <= MAX_NUMBERED_BYTES) {
            Some(body) => (least.max(CBOR_ENCODING_LEVEL as u16), body),
            None => (least, legacy::command::encode(command)),
        };
        Self { version, at, by, request, scope: command.scope(), body }
    }

    /// The bytes that go into the log.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("an entry has no type postcard refuses")
    }

    /// Reads an entry back.
    ///
    /// # Errors
    /// The decoder's own error; the caller decides what a poison entry means.
    pub fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        postcard::from_bytes(bytes)
    }

    /// The command inside.
    ///
    /// # Errors
    /// The decoder's own error.
    pub fn command(&self) -> Result<StateCommand, postcard::Error> {
        if !cbor_codec::is_used_at(self.version.into()) {
            return legacy::command::decode(&self.body);
        }
        match cbor_codec::decode(&self.body) {
            Ok((command, 0)) => Ok(command),
            _ => Err(postcard::Error::DeserializeBadEncoding),
        }
    }
}
