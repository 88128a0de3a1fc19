//! What an agent reports about its logical replication slots, and whether the consumers of the
//! primary's slots could continue on a standby. `decide::logical_slots` derives the latter from the
//! former.

use minicbor::{Decode, Encode};

use crate::reason;
use crate::reason::Reason;
use crate::time::Micros;

/// How long after its announcement a switchover waits for copies of logical slots. PostgreSQL's slot
/// synchronization worker sleeps for up to this long between two attempts.
pub const SWITCHOVER_SLOT_WAIT: Micros = Micros::from_ms(30_000);
/// Maximum number of slots in one report or check. Further slots are reported as unknown.
pub const MAX_LOGICAL_SLOTS: usize = 64;
/// Maximum number of slots that one message describes.
const MAX_DESCRIBED_SLOTS: usize = 4;

/// The logical slots of one server, without those that Regent uses itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalSlotSample {
    /// Time since the agent read the slots, in milliseconds.
    pub age_ms: u64,
    /// True if the server was a standby at that time.
    pub in_recovery: bool,
    /// True if the server runs with `wal_level = logical`.
    pub has_logical_wal: bool,
    /// True if the server has more slots than are listed.
    pub is_truncated: bool,
    pub slots: Vec<LogicalSlot>,
}

impl LogicalSlotSample {
    /// Returns true if the server has logical slots, or if a client could create one at any time.
    pub const fn may_have_slots(&self) -> bool {
        self.has_logical_wal || !self.slots.is_empty()
    }

    /// Returns the sample as it is `elapsed_ms` later.
    #[must_use]
    pub fn aged_by(self, elapsed_ms: u64) -> Self {
        Self { age_ms: self.age_ms.saturating_add(elapsed_ms), ..self }
    }

    /// Returns the slot with this name.
    pub fn slot(&self, name: &str) -> Option<&LogicalSlot> {
        self.slots.iter().find(|slot| slot.name == name)
    }
}

/// One logical slot on a primary, or its copy on a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalSlot {
    pub name: String,
    /// The output plugin.
    pub plugin: String,
    /// The database whose changes the slot decodes.
    pub database: String,
    /// PostgreSQL keeps a copy temporary until it can decode every change that the consumer has not
    /// confirmed, and drops it in a promotion.
    pub is_temporary: bool,
    /// True if WAL or catalog rows that the slot needs have been removed.
    pub is_invalidated: bool,
    /// On a primary, true if the standbys copy the slot. On a standby, true if the slot is such a
    /// copy, and is not ahead of what the consumer has confirmed.
    pub is_synchronized: bool,
    /// True if `synchronized_standby_slots` keeps the consumer behind the synchronous standbys. On
    /// a standby, true if that setting applies to the slot.
    pub waits_for_standbys: bool,
}

/// Whether the consumer of a logical slot could continue on one standby, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum SlotReadiness {
    /// The consumer misses no change, although it may receive some again.
    #[n(0)]
    Ready,
    /// The copy is usable, but the consumer may have read WAL that the standby lacks. After a
    /// failover it would resume beyond the start of the new timeline, and skip changes.
    #[n(1)]
    SwitchoverOnly,
    /// A report is missing or too old.
    #[n(2)]
    Unknown,
    /// The standby's copy is still temporary.
    #[n(3)]
    Temporary,
    /// The standby has no copy yet.
    #[n(4)]
    Missing,
    /// The standby's copy is invalidated, and will be created again.
    #[n(5)]
    CopyInvalidated,
    /// The standby's slot of this name is not a copy of the primary's current slot, or is ahead of it.
    #[n(6)]
    Unsynchronized,
    /// The standbys do not copy this slot.
    #[n(7)]
    NotCopied,
    /// The slot is invalidated on the primary itself.
    #[n(8)]
    Invalidated,
}

worded!(SlotReadiness {
    Ready = "ready",
    SwitchoverOnly = "switchover_only",
    Unknown = "unknown",
    Temporary = "temporary",
    Missing = "missing",
    CopyInvalidated = "copy_invalidated",
    Unsynchronized = "unsynchronized",
    NotCopied = "not_copied",
    Invalidated = "invalidated",
});

impl SlotReadiness {
    /// Returns true if the standby should have a usable copy, but is not known to have one.
    pub const fn lacks_expected_copy(self) -> bool {
        !matches!(self, Self::Ready | Self::SwitchoverOnly | Self::NotCopied | Self::Invalidated)
    }

    /// Explains why the slot is not ready, or returns `None` if it is.
    const fn obstacle(self) -> Option<Reason> {
        Some(match self {
            Self::Ready => return None,
            Self::SwitchoverOnly => reason!(slot_consumer_may_be_ahead),
            Self::Unknown => reason!(slot_state_unknown),
            Self::Temporary => reason!(slot_copy_temporary),
            Self::Missing => reason!(slot_copy_missing),
            Self::CopyInvalidated => reason!(slot_copy_invalidated),
            Self::Unsynchronized => reason!(slot_copy_unsynchronized),
            Self::NotCopied => reason!(slot_not_copied),
            Self::Invalidated => reason!(slot_invalidated_on_primary),
        })
    }
}

/// The readiness of the primary's logical slots on a standby.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SlotCheck {
    /// The name and readiness of each slot, sorted by name.
    #[n(0)]
    pub slots: Vec<(String, SlotReadiness)>,
    /// False if the primary may have further slots.
    #[n(1)]
    pub is_complete: bool,
}

impl SlotCheck {
    /// Combines the checks of two standbys into one with the worse readiness of each slot.
    #[must_use]
    pub fn worst(mut self, other: Self) -> Self {
        self.slots.extend(other.slots);
        self.slots.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        self.slots.dedup_by(|a, b| a.0 == b.0);
        Self { slots: self.slots, is_complete: self.is_complete && other.is_complete }
    }

    /// Describes the slots that are not ready and whose readiness `is_selected` accepts. Returns
    /// `None` if there are none.
    pub fn describe(&self, is_selected: impl Fn(SlotReadiness) -> bool) -> Option<Reason> {
        let selected = self.slots.iter().filter(|(_, readiness)| is_selected(*readiness));
        let mut slots = Vec::from_iter(selected.filter_map(|(name, readiness)| {
            Some(reason!(slot_with_obstacle, name, why = readiness.obstacle()?))
        }));
        let count = slots.len();
        if count > MAX_DESCRIBED_SLOTS {
            slots.truncate(MAX_DESCRIBED_SLOTS);
            slots.push(reason!(slots_omitted, count = count - MAX_DESCRIBED_SLOTS));
        }
        (count > 0).then(|| reason!(slots_not_ready, count, slots))
    }

    /// Returns a warning, unless every slot of the primary is known to be ready.
    pub fn warning(&self) -> Option<Reason> {
        let unlisted = (!self.is_complete).then(|| reason!(slots_unlisted));
        match (self.describe(|_| true), unlisted) {
            (Some(named), Some(unlisted)) => {
                Some(reason!(several, reasons = vec![named, unlisted]))
            }
            (named, unlisted) => named.or(unlisted),
        }
    }
}
