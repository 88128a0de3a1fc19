//! What the log and snapshots hold, against the golden files (docs/internals/formats.md).

use std::fmt;

use serde::{Deserialize, Deserializer};

use crate::authz::{Principal, Role};
use crate::command::{Command, Entry};
use crate::cutover::{CutoverOrder, CutoverReport};
use crate::id::Revision;
use crate::site::{SiteOrder, SiteReport};
use crate::state::State;
use crate::state::audit::AuditLog;
use crate::state::dedup::Lanes;
use crate::state::refusals::Refusals;
use crate::state::tables::{AllOwed, AllUpkeep, Holders, Roles, Tables};
use crate::time::WallMs;
use regent_formats::Format;

const HOME: &str = env!("CARGO_MANIFEST_DIR");
/// What is computed after reading.
const DERIVED: &[&str] = &["index", "by_owner", "mixer"];

#[test]
fn entries_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| Entry::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "entry", &Entry::encode, &decode).check();
}

/// In its entry, whose version and scope must not change either.
#[test]
fn commands_are_read_and_written_as_each_release_did() {
    let by = Principal::new(Role::Operator, "ann");
    let encode = |command: &Command| Entry::new(WallMs(1), by.clone(), None, command).encode();
    let decode = |bytes: &[u8]| {
        let command = Entry::decode(bytes).and_then(|entry| entry.command());
        command.map_err(|why| why.to_string())
    };
    Format::new(HOME, "command", &encode, &decode).check();
}

/// What every layout of snapshots holds.
#[derive(Deserialize)]
struct Base {
    revision: Revision,
    hash: [u8; 16],
    at: WallMs,
    tables: Tables,
    lanes: Lanes,
    audit: AuditLog,
    refusals: Refusals,
}

impl Base {
    fn state(
        self,
        level: u32,
        roles: Option<Roles>,
        holders: Option<Holders>,
        owed: Option<AllOwed>,
    ) -> State {
        let Self { revision, hash, at, mut tables, lanes, audit, refusals } = self;
        let mut cluster = tables.cluster().clone();
        cluster.feature_level = level;
        tables.set_cluster(cluster);
        if let Some(roles) = roles {
            tables.set_roles(roles);
        }
        if let Some(holders) = holders {
            tables.set_holders(holders);
        }
        if let Some(owed) = owed {
            tables.set_all_owed(owed);
        }
        State { revision, hash, at, tables, lanes, audit, refusals, ..State::default() }
    }
}

/// A state as the layout `VERSION` keeps it.
struct Kept<const VERSION: u16>(State);

impl<const VERSION: u16> fmt::Debug for Kept<VERSION> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<'de, const VERSION: u16> Deserialize<'de> for Kept<VERSION> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let state = match VERSION {
            1 => Base::deserialize(from)?.state(1, None, None, None),
            2 => {
                let (base, roles) = <(Base, Roles)>::deserialize(from)?;
                base.state(2, Some(roles), None, None)
            }
            3 => {
                let (base, roles, holders) = <(Base, Roles, Holders)>::deserialize(from)?;
                base.state(7, Some(roles), Some(holders), None)
            }
            4 => {
                let (base, roles, holders, owed) = Deserialize::deserialize(from)?;
                Base::state(base, 8, Some(roles), Some(holders), Some(owed))
            }
            10 => {
                let (Kept::<9>(mut state), tenth) = Deserialize::deserialize(from)?;
                let mut cluster = state.cluster().clone();
                cluster.feature_level = 17;
                state.tables.set_cluster(cluster);
                state.tables.set_tenth(tenth);
                state
            }
            9 => {
                let (Kept::<8>(mut state), ninth) = Deserialize::deserialize(from)?;
                let mut cluster = state.cluster().clone();
                cluster.feature_level = 14;
                state.tables.set_cluster(cluster);
                state.tables.set_ninth(ninth);
                state
            }
            8 => {
                let (Kept::<7>(mut state), eighth) = Deserialize::deserialize(from)?;
                let mut cluster = state.cluster().clone();
                cluster.feature_level = 13;
                state.tables.set_cluster(cluster);
                state.tables.set_eighth(eighth);
                state
            }
            7 => {
                let (Kept::<6>(mut state), seventh) = Deserialize::deserialize(from)?;
                let mut cluster = state.cluster().clone();
                cluster.feature_level = 12;
                state.tables.set_cluster(cluster);
                state.tables.set_seventh(seventh);
                state
            }
            6 => {
                let (Kept::<5>(mut state), sixth) = Deserialize::deserialize(from)?;
                let mut cluster = state.cluster().clone();
                cluster.feature_level = 11;
                state.tables.set_cluster(cluster);
                state.tables.set_sixth(sixth);
                state
            }
            _ => {
                let (base, roles, holders, owed, upkeep) = Deserialize::deserialize(from)?;
                let upkeep: AllUpkeep = upkeep;
                let mut state = Base::state(base, 9, Some(roles), Some(holders), Some(owed));
                state.tables.set_all_upkeep(upkeep);
                state
            }
        };
        Ok(Self(state))
    }
}

/// Each layout is written still, by clusters at the feature levels that it belongs to.
fn check<const VERSION: u16>() {
    let encode = |state: &Kept<VERSION>| state.0.encode_snapshot();
    let decode = |bytes: &[u8]| {
        State::decode_snapshot(bytes).map(Kept::<VERSION>).map_err(|why| why.to_string())
    };
    let name = format!("snapshot-{VERSION}");
    Format::new(HOME, &name, &encode, &decode).without(DERIVED).check();
}

#[test]
fn snapshots_of_layout_1_are_read_and_written_as_each_release_did() {
    check::<1>();
}

#[test]
fn snapshots_of_layout_2_are_read_and_written_as_each_release_did() {
    check::<2>();
}

#[test]
fn snapshots_of_layout_3_are_read_and_written_as_each_release_did() {
    check::<3>();
}

#[test]
fn snapshots_of_layout_4_are_read_and_written_as_each_release_did() {
    check::<4>();
}

#[test]
fn snapshots_of_layout_5_are_read_and_written_as_each_release_did() {
    check::<5>();
}

#[test]
fn snapshots_of_layout_6_are_read_and_written_as_each_release_did() {
    check::<6>();
}

#[test]
fn snapshots_of_layout_7_are_read_and_written_as_each_release_did() {
    check::<7>();
}

#[test]
fn snapshots_of_layout_8_are_read_and_written_as_each_release_did() {
    check::<8>();
}

#[test]
fn snapshots_of_layout_9_are_read_and_written_as_each_release_did() {
    check::<9>();
}

#[test]
fn snapshots_of_layout_10_are_read_and_written_as_each_release_did() {
    check::<10>();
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
    let decode = |bytes: &[u8]| SiteOrder::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "site-order", &SiteOrder::encode, &decode).check();
}

#[test]
fn reports_of_sites_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| SiteReport::decode(bytes).map_err(|why| why.to_string());
    Format::new(HOME, "site-report", &SiteReport::encode, &decode).check();
}
