//! The machine of an instance that follows an outside primary (protocol.md O).

use super::Machine;
use crate::agent::outside::{OwnCopy, Source, SourceLook};
use crate::agent::world::Aim;
use crate::agent::{Data, Local};
use crate::id::Epoch;
use crate::role::condition::ConditionKind;
use crate::role::outside::SourceReport;

/// O1: each clone loads the source, so the agent gives up after so many that led to no stream.
const MOST_CLONES: u32 = 3;
const WAL_GOES: &str = "after every clone, the source removed WAL before this standby could \
    stream it; not cloning again. Set policy.follow.slot_prefix, or raise wal_keep_size on the \
    source and restart this agent";

#[derive(Debug, Default)]
pub(super) struct Outside {
    pub source: Source,
    /// Why this host can have no copy of the source.
    cannot_follow: Option<String>,
    /// The last host that the instance has followed.
    followed: Option<Aim>,
    /// The clones since the instance last streamed.
    pub clone_count: u32,
}

fn copy(local: &Local) -> OwnCopy<'_> {
    let system = matches!(local.data, Data::Present(_)).then_some(local.system);
    OwnCopy { me: &local.me, system, at: local.position() }
}

impl Machine {
    pub(super) fn source_probed(&mut self, look: Result<SourceLook, String>) {
        let was = self.source_report().map(|it| (it.probed_for, it.writable, it.unclear));
        self.outside.cannot_follow =
            look.map(|look| self.outside.source.take(look, copy(&self.local))).err();
        if was != self.source_report().map(|it| (it.probed_for, it.writable, it.unclear)) {
            self.outbox.hurry();
        }
    }

    /// Chooses the host to follow.
    pub(super) fn judge_source(&mut self) {
        let order =
            self.instruction().filter(|told| told.follows().is_some()).and_then(|it| it.outside);
        let (aim, fault) = match (order, &self.outside.cannot_follow) {
            (None, _) => (Aim::None, None),
            // A restored log does not know of the takeover, and the first grant is due.
            (Some(_), Some(_)) if self.book.seen().epoch != Epoch::NONE => (Aim::None, None),
            (Some(_), Some(why)) => (Aim::None, Some(why.clone())),
            _ if self.outside.clone_count >= MOST_CLONES && self.local.data == Data::Broken => {
                (Aim::Stay, Some(WAL_GOES.to_owned()))
            }
            (Some(order), None) => {
                self.outside.source.catch_up(self.local.position());
                self.outside.source.aim(order.begun, copy(&self.local))
            }
        };
        // As for a new directive: the comparison and the steps were for another upstream.
        if matches!(aim, Aim::Follow(_))
            && self.outside.followed.replace(aim.clone()).is_some_and(|it| it != aim)
        {
            (self.local.diverged, self.work.failure_count, self.work.not_before) = (None, 0, None);
            if !self.local.rebuilding {
                self.interrupt();
            }
        }
        // The source keeps no WAL for this copy unless a slot is declared, so a comparison ages at once.
        if matches!(aim, Aim::Follow(_)) && self.local.is_streamless(self.now()) {
            self.local.diverged.take_if(|has_diverged| !*has_diverged);
        }
        if self.local.streams_from_upstream(&self.view) {
            self.outside.clone_count = 0;
            self.outside.source.streamed_at(self.local.sampled);
        }
        self.view.aim = aim;
        self.set_condition(ConditionKind::SourceFault, fault);
    }

    pub(super) fn source_report(&self) -> Option<SourceReport> {
        let replayed = self.local.replayed.filter(|_| self.view.aim == Aim::End);
        self.outside.source.report(replayed, self.now()).filter(|_| self.view.aim != Aim::None)
    }
}
