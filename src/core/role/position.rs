//! WAL positions, and the test for whether one position includes another.
//!
//! An LSN alone cannot order the WAL of instances that followed different primaries, and timeline
//! numbers can repeat. A position is therefore compared first by the epoch that is written in the
//! WAL itself, and then by LSN. Only flushed positions are compared, and only within one data
//! generation: a clone or a rewind begins a new one.

use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Epoch;
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;
use crate::reason::fields_as_text;

/// A log sequence number: a byte position in PostgreSQL's WAL. It is displayed in PostgreSQL's
/// format, such as `16/B374D848`.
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
#[cbor(transparent)]
pub struct Lsn(#[n(0)] pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

fields_as_text!(Lsn);

/// Error for text that is not an LSN, that is, not two hexadecimal numbers separated by a slash.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no WAL position; one looks like 16/B374D848")]
pub struct ParseLsnError(pub String);

impl FromStr for Lsn {
    type Err = ParseLsnError;
    fn from_str(text: &str) -> Result<Self, ParseLsnError> {
        let parse = || {
            let (high, low) = text.split_once('/')?;
            let plain =
                |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_hexdigit());
            if !plain(high) || !plain(low) {
                return None;
            }
            let high = u32::from_str_radix(high, 16).ok()?;
            let low = u32::from_str_radix(low, 16).ok()?;
            Some(Self(u64::from(high) << 32 | u64::from(low)))
        };
        parse().ok_or_else(|| ParseLsnError(text.chars().take(40).collect()))
    }
}

/// The end of an instance's flushed WAL.
///
/// Positions are compared by epoch first and then by LSN, so the order of the fields matters. Each
/// epoch has only one timeline, so the timeline number never decides a comparison.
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
pub struct Position {
    /// The highest epoch found in the WAL. A new primary writes its epoch in the first transaction
    /// after its promotion.
    #[n(0)]
    pub epoch: Epoch,
    /// The LSN at which the flushed WAL ends.
    #[n(1)]
    pub end: Lsn,
    /// The timeline on which the WAL ends. It is shown to operators, and used to check timeline
    /// ancestry.
    #[n(2)]
    pub timeline: u32,
}

impl Position {
    /// Returns true if this position is at or beyond `other`, comparing the epoch first and then
    /// the LSN.
    pub fn is_at_or_beyond(&self, other: &Self) -> bool {
        (self.epoch, self.end) >= (other.epoch, other.end)
    }
}

impl Position {
    /// Returns the position as a structured reason code.
    pub fn reason(&self) -> Reason {
        reason!(position, end = self.end, timeline = self.timeline, epoch = self.epoch)
    }
}

fields_as_reason!(Position);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::id::Revision;

    #[test]
    fn a_position_is_read_and_printed_as_postgresql_does() {
        assert_eq!("16/B374D848".parse::<Lsn>().unwrap().to_string(), "16/B374D848");
        assert_eq!("0/0".parse::<Lsn>().unwrap(), Lsn(0));
        for bad in ["", "/", "1", "1/", "/1", "g/1", "1/1/1", "100000000/0", "+1/1", "1/-1"] {
            assert!(bad.parse::<Lsn>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_epoch_in_the_wal_is_compared_before_its_end() {
        let at = |epoch, end| Position {
            epoch: Epoch { incarnation: 1, revision: Revision(epoch) },
            end: Lsn(end),
            timeline: 1,
        };
        assert!(at(2, 10).is_at_or_beyond(&at(1, 99)));
        assert!(!at(1, 99).is_at_or_beyond(&at(2, 10)));
        assert!(at(1, 9).is_at_or_beyond(&at(1, 9)) && !at(1, 8).is_at_or_beyond(&at(1, 9)));
    }
}
