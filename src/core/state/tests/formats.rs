//! Checks the encoding of Raft log entries and snapshots against the golden files
//! (docs/internals/formats.md).

use std::fmt;

use serde::de::DeserializeSeed;
use serde::{Deserialize, Deserializer};

use crate::authz::{AccessRole, Principal};
use crate::command::{CommandEntry, StateCommand};
use crate::cutover::{CutoverOrder, CutoverReport};
use crate::site::{SiteDirective, SiteReport};
use crate::state::legacy::snapshot::{LAYOUT_MIN_LEVELS, SnapshotSeed};
use crate::state::version::CBOR_ENCODING_LEVEL;
use crate::state::{ReplicatedState, legacy};
use crate::time::WallMs;
use regent_formats::Format;

const HOME: &str = env!("CARGO_MANIFEST_DIR");
/// What is computed after reading.
const DERIVED: &[&str] = &["index", "by_owner", "mixer"];

#[test]
fn entries_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| CommandEntry::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "entry", &CommandEntry::encode, &decode).check();
}

/// In its entry, whose version and scope must not change either.
#[test]
fn commands_are_read_and_written_as_each_release_did() {
    let by = Principal::new(AccessRole::Operator, "ann");
    let encode = |flat: &legacy::command::LegacyCommand| {
        CommandEntry::new(WallMs(1), by.clone(), None, &StateCommand::from(flat.clone())).encode()
    };
    let decode = |bytes: &[u8]| {
        let command = CommandEntry::decode(bytes).and_then(|entry| match entry.decode_command() {
            // Both enums have the changes of a cutover, and the later ones exist only with numbered fields.
            Ok(StateCommand::Cutover(service, change)) if change.level() >= CBOR_ENCODING_LEVEL => {
                Ok(legacy::command::LegacyCommand::ChangeCutover { service, change })
            }
            _ => postcard::from_bytes(&entry.body).map_err(Into::into),
        });
        command.map_err(|why| why.to_string())
    };
    Format::new(HOME, "command", &encode, &decode).check();
}

#[test]
fn numbered_commands_are_read_and_written_as_each_release_did() {
    let by = Principal::new(AccessRole::Operator, "ann");
    let encode = |command: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            CBOR_ENCODING_LEVEL,
            WallMs(1),
            by.clone(),
            None,
            command,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        let command = CommandEntry::decode(bytes).and_then(|entry| entry.decode_command());
        command.map_err(|why| why.to_string())
    };
    Format::new(HOME, "numbered-command", &encode, &decode).check();
}

/// A state as the layout `VERSION` keeps it.
struct InLayout<const VERSION: u16>(ReplicatedState);

impl<const VERSION: u16> fmt::Debug for InLayout<VERSION> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<'de, const VERSION: u16> Deserialize<'de> for InLayout<VERSION> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut state = SnapshotSeed(VERSION).deserialize(from)?;
        state.tables.cluster.feature_level =
            LAYOUT_MIN_LEVELS.get(usize::from(VERSION) - 1).copied().unwrap_or(CBOR_ENCODING_LEVEL);
        Ok(Self(state))
    }
}

/// Each layout is written still, by clusters at the feature levels that it belongs to.
fn check<const VERSION: u16>() {
    let encode = |state: &InLayout<VERSION>| state.0.encode_snapshot();
    let decode = |bytes: &[u8]| {
        ReplicatedState::decode_snapshot(bytes)
            .map(InLayout::<VERSION>)
            .map_err(|why| why.to_string())
    };
    let name = format!("snapshot-{VERSION}");
    Format::new(HOME, &name, &encode, &decode).without(DERIVED).check();
}

#[test]
fn snapshots_of_positional_layouts_are_read_and_written_as_each_release_did() {
    check::<1>();
    check::<2>();
    check::<3>();
    check::<4>();
    check::<5>();
    check::<6>();
    check::<7>();
    check::<8>();
    check::<9>();
    check::<10>();
}

#[test]
fn numbered_snapshots_are_read_and_written_as_each_release_did() {
    check::<11>();
}

#[test]
fn orders_of_cutovers_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| CutoverOrder::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "cutover-order", &CutoverOrder::encode, &decode).check();
}

#[test]
fn reports_of_cutovers_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| CutoverReport::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "cutover-report", &CutoverReport::encode, &decode).check();
}

#[test]
fn orders_of_sites_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| SiteDirective::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "site-order", &SiteDirective::encode, &decode).check();
}

#[test]
fn reports_of_sites_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| SiteReport::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "site-report", &SiteReport::encode, &decode).check();
}
