//! The names of things: newtypes, so that a session is never passed where a revision is meant.
//!
//! Names are checked once, where text enters (`Name::parse`); after that a name is valid.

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
    /// A coordinator process. Allocated from a committed index, never reused (I9).
    NodeId
);
number!(
    /// Index of the applied log entry; the clock of everything replicated.
    Revision
);
number!(
    /// A client's session. It is the revision of the entry that opened it, so it is never reused.
    SessionId
);
number!(
    /// A client lane for idempotent commands: at most one command of a lane is under way at a time.
    ClientId
);
number!(
    /// Number of a command in its lane; rises by at least one per command.
    Serial
);
number!(
    /// Number of a renewal within its session (C1, C4); 0 means "never renewed".
    RenewalNumber
);
number!(
    /// Random number naming one start of one process; tells a restarted one from the one before.
    Nonce
);

impl Revision {
    /// The revision after this one.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Which life of the cluster an epoch belongs to (protocol.md B). Rises on every restore and on
/// every quorum-loss recovery; the random `id` tells two restores of one backup apart.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct Incarnation {
    /// Ordered part; goes into every [`Epoch`].
    #[n(0)]
    pub counter: u64,
    /// Random part; an equal counter with another id is another cluster.
    #[n(1)]
    pub id: u64,
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.counter, self.id)
    }
}

fields_as_text!(Incarnation);

/// The fencing token of a lease: ordered, never reused, never going back, not even after a restore
/// (S3). The field order is the order of comparison.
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
    /// [`Incarnation::counter`] under which it was granted.
    #[n(0)]
    pub incarnation: u64,
    /// Revision of the entry that granted it.
    #[n(1)]
    pub revision: Revision,
}

impl Epoch {
    /// "No epoch yet": below every granted one.
    pub const NONE: Self = Self { incarnation: 0, revision: Revision(0) };
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.revision)
    }
}

fields_as_text!(Epoch);

/// Why a text is not a name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Nothing was given.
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
            /// Checks `text` and makes it a name.
            ///
            /// # Errors
            /// [`NameError`] says which rule it breaks.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                check_name(text).map(|()| Self(text.to_owned()))
            }
            /// The text itself.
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
    /// A plain election: one leader among clients.
    ElectionName
);
name!(
    /// A share of an active-active database that one site, or one instance, owns at a time.
    PartitionName
);

/// Where something runs. Empty parts mean "not said".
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
    /// A region: what a disaster takes whole.
    #[n(0)]
    pub region: String,
    /// A zone of the region: what one power feed or switch takes.
    #[n(1)]
    pub zone: String,
    /// A host of the zone.
    #[n(2)]
    pub host: String,
}

impl Locality {
    /// Whether this place lies in `wanted`; its empty parts want nothing.
    pub fn within(&self, required: &Self) -> bool {
        let fits = |required: &str, here: &str| required.is_empty() || required == here;
        fits(&required.region, &self.region)
            && fits(&required.zone, &self.zone)
            && fits(&required.host, &self.host)
    }
}

impl Locality {
    /// The smallest failure that is known to take both places.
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

/// What two places have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shared {
    /// No zone.
    Nothing,
    /// Their zone.
    Zone,
    /// Their host, and its zone if it has one.
    Host,
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.region, self.zone, self.host)
    }
}

fields_as_text!(Locality);
