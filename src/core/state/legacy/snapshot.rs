//! Encodes and decodes snapshot bodies in the legacy layouts 1 to 10. Each layout appends tables to
//! the previous one.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state::ReplicatedState;
use crate::state::table::RowTable;

/// The lowest feature level of each layout, from layout 1 on.
pub(in crate::state) const LAYOUT_MIN_LEVELS: [u32; 10] = [1, 2, 3, 8, 9, 11, 12, 13, 14, 17];

/// The layout in which a cluster at this level writes its snapshots.
pub(in crate::state) fn layout_of(level: u32) -> u16 {
    1 + LAYOUT_MIN_LEVELS[1..].iter().map(|first| u16::from(*first <= level)).sum::<u16>()
}

/// Generates the snapshot encoder and decoder from a single list of the fields that each layout
/// adds.
macro_rules! parts {
    ($($layout:literal: $($($field:ident).+),+;)*) => {
        pub(in crate::state) fn encode(state: &ReplicatedState, layout: u16) -> Vec<u8> {
            let mut body = Vec::new();
            $(if layout >= $layout {
                $(super::append(&mut body, &state$(.$field)+);)+
            })*
            body
        }

        fn read_parts<'de, A: SeqAccess<'de>>(layout: u16, mut body: A) -> Result<ReplicatedState, A::Error> {
            let mut state = ReplicatedState::default();
            $(if layout >= $layout {
                $(state$(.$field)+ = body.next_element()?.ok_or_else(|| A::Error::custom("too short"))?;)+
            })*
            Ok(state)
        }
    };
}

parts! {
    1: revision, hash, at, tables.cluster, tables.services, tables.sessions, tables.elections,
       tables.partitions, reply_cache, audit, refusals;
    2: tables.roles, tables.operations;
    3: tables.holders;
    4: tables.outstanding;
    5: tables.maintenance;
    6: tables.outs, tables.allowances, tables.moves;
    7: tables.windows, tables.drills, tables.tiers, tables.records;
    8: tables.pairs;
    9: tables.cutovers;
    10: tables.extras;
}

/// Upper bound on the number of fields in any layout. It need not be exact, because postcard writes
/// no length for a tuple.
const MAX_PARTS: usize = 32;

/// A serde seed that decodes a snapshot body with this layout number.
pub(in crate::state) struct SnapshotSeed(pub u16);

impl<'de> DeserializeSeed<'de> for SnapshotSeed {
    type Value = ReplicatedState;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<ReplicatedState, D::Error> {
        from.deserialize_tuple(MAX_PARTS, self)
    }
}

impl<'de> Visitor<'de> for SnapshotSeed {
    type Value = ReplicatedState;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a snapshot of layout {}", self.0)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, body: A) -> Result<ReplicatedState, A::Error> {
        read_parts(self.0, body)
    }
}

/// Decodes a snapshot body. Returns the state, whose indexes are not yet built, and the number of
/// trailing bytes.
pub(in crate::state) fn decode(
    body: &[u8],
    layout: u16,
) -> Result<(ReplicatedState, usize), crate::PostcardError> {
    let mut from = postcard::Deserializer::from_bytes(body);
    let state = SnapshotSeed(layout).deserialize(&mut from)?;
    Ok((state, from.finalize()?.len()))
}

impl<K: Serialize, V: Serialize> Serialize for RowTable<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.iter().map(|(key, row)| (key, &**row)))
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for RowTable<K, V> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(from)?.into_iter().collect())
    }
}
