//! Identifiers as newtypes, so that a session id cannot be passed where a revision is expected.
//!
//! A name is validated once, when it is parsed from text, and is valid from then on.

use minicbor::{Decode, Decoder, Encode, decode};
use serde::{Deserialize, Serialize};

use crate::reason::{ReasonField, Value, fields_as_text};
use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use crate::limits::MAX_NAME_BYTES;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
            Encode, Decode,
        )]
        #[cbor(transparent)]
        pub struct $name(#[n(0)] pub u64);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
        impl ReasonField for $name {
            fn value(&self) -> Value {
                Value::Number(self.0)
            }
        }
    };
}

number!(
    /// Identifies a coordinator. The id comes from a committed log index and is never reused
    /// (unique coordinator id rule, I9).
    NodeId
);
number!(
    /// The index of an applied Raft log entry. It serves as the logical clock of the replicated
    /// state.
    Revision
);
number!(
    /// A client's session. It is the revision of the entry that opened it, so it is never reused.
    SessionId
);
number!(
    /// Identifies an idempotency slot, which lets a client retry commands safely. At most one
    /// command per slot is in flight at a time.
    ClientId
);
number!(
    /// The sequence number of a command in its idempotency slot. It increases by at least one per
    /// command.
    Serial
);
number!(
    /// The sequence number of a renewal within its session. 0 means that the session was never
    /// renewed.
    RenewalNumber
);
number!(
    /// A random number that identifies one run of a process, and so distinguishes a restarted
    /// process from its predecessor.
    Nonce
);

impl Revision {
    /// The revision after this one.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Identifies an incarnation of the cluster. A new one begins with every restore and every recovery
/// from quorum loss, and the random `id` distinguishes two restores of the same backup.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct Incarnation {
    /// Increases with each incarnation, and is part of every [`Epoch`].
    #[n(0)]
    pub counter: u64,
    /// A random number. The same counter with a different id means a different cluster.
    #[n(1)]
    pub id: u64,
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.counter, self.id)
    }
}

fields_as_text!(Incarnation);

/// The fencing token of a lease. Epochs strictly increase, even across a restore (monotonic epoch
/// rule, S3). They are compared field by field, in the order of declaration.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Encode,
    Decode,
)]
pub struct Epoch {
    /// The [`Incarnation::counter`] under which the lease was granted.
    #[n(0)]
    pub incarnation: u64,
    /// The revision of the log entry that granted the lease.
    #[n(1)]
    pub revision: Revision,
}

impl Epoch {
    /// Stands for "no epoch yet", and is lower than every granted epoch.
    pub const NONE: Self = Self { incarnation: 0, revision: Revision(0) };
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.revision)
    }
}

fields_as_text!(Epoch);

/// Why a string is not a valid name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("it is empty")]
    Empty,
    /// Longer than [`MAX_NAME_BYTES`].
    #[error("it is {0} bytes long, and the maximum is {MAX_NAME_BYTES}")]
    TooLong(usize),
    /// A character outside the allowed set.
    #[error(
        "it contains {0:?}; allowed are a-z, A-Z, 0-9, '.', '_', '-' and '/', starting with a \
         letter or digit"
    )]
    BadCharacter(char),
}

fn check_name(text: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > MAX_NAME_BYTES {
        return Err(NameError::TooLong(text.len()));
    }
    for (at, c) in text.chars().enumerate() {
        let ok = c.is_ascii_alphanumeric() || (at > 0 && matches!(c, '.' | '_' | '-' | '/'));
        if !ok {
            return Err(NameError::BadCharacter(c));
        }
    }
    Ok(())
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode)]
        #[cbor(transparent)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(#[n(0)] String);
        impl<'b, C> Decode<'b, C> for $name {
            fn decode(from: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
                Self::parse(from.str()?).map_err(decode::Error::message)
            }
        }
        impl $name {
            /// Validates `text` and converts it to a name.
            ///
            /// # Errors
            /// [`NameError`] tells which rule the text violates.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                check_name(text).map(|()| Self(text.to_owned()))
            }
            /// Returns the name as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        fields_as_text!($name);
        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::parse(text)
            }
        }
        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                check_name(&text).map(|()| Self(text))
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0
            }
        }
    };
}

name!(
    /// One replicated database, or another resource with a single writer.
    ServiceName
);
name!(
    /// One database server of a service.
    InstanceName
);
name!(
    /// The name of a leader election among client applications.
    ElectionName
);
name!(
    /// The name of a part of an active-active database that has one owner at a time: one half of
    /// the pair, or one instance.
    PartitionName
);

/// The region, zone and host where something runs. An empty field is unspecified.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Encode,
    Decode,
)]
pub struct Locality {
    /// The region, which a disaster may take down as a whole.
    #[n(0)]
    pub region: String,
    /// The zone within the region, which shares a power feed or a switch.
    #[n(1)]
    pub zone: String,
    /// A host of the zone.
    #[n(2)]
    pub host: String,
}

impl Locality {
    /// True if this locality lies within `required`, whose empty fields match anything.
    pub fn within(&self, required: &Self) -> bool {
        let fits = |required: &str, here: &str| required.is_empty() || required == here;
        fits(&required.region, &self.region)
            && fits(&required.zone, &self.zone)
            && fits(&required.host, &self.host)
    }
}

impl Locality {
    /// Returns the smallest failure domain that is known to contain both localities.
    pub fn shares(&self, other: &Self) -> Shared {
        let is_same = |one: &str, other: &str| !one.is_empty() && one == other;
        let may_be = |one: &str, other: &str| one.is_empty() || other.is_empty() || one == other;
        if !may_be(&self.region, &other.region) || !may_be(&self.zone, &other.zone) {
            Shared::Nothing
        } else if is_same(&self.host, &other.host) {
            Shared::Host
        } else if is_same(&self.zone, &other.zone) {
            Shared::Zone
        } else {
            Shared::Nothing
        }
    }
}

/// The smallest failure domain that two localities have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shared {
    /// They are not known to share a zone or a host.
    Nothing,
    /// They are in the same zone.
    Zone,
    /// They are on the same host.
    Host,
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.region, self.zone, self.host)
    }
}

fields_as_text!(Locality);
