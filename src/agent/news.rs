//! What the fencer says without being asked, and what follows from it.

use regent_core::agent::{Right, Step};
use regent_core::mutant::{Mutant, leaves_out};
use regent_rpc::client::SessionLease;

use crate::guard::News;
use crate::run::Agent;

impl Agent {
    /// E4: after an end, only a renewal from after that end may start the server again, whatever
    /// the cause of the end was. A renewal from before a fence must not start it once that fence is
    /// given up.
    pub(crate) fn renounce(&mut self) {
        self.lease.right = Right::default();
        let known = self.cluster.session.as_ref().and_then(SessionLease::deadline);
        self.lease.crashed_at = known.map(|deadline| deadline.number);
    }

    pub(crate) fn news(&mut self, news: News) {
        let guard = self.guard.clone();
        tokio::spawn(async move { guard.look().await });
        match news {
            News::Stopped { sequence, .. } if self.guard.has_started_since(sequence) => {
                tracing::debug!(sequence, "told late of an end before the last start");
            }
            News::Stopped { proven, in_order, fired, sequence } => {
                tracing::info!(proven, in_order, fired, "nothing of the database runs any more");
                self.local.last_end = sequence;
                self.faults.server_ended();
                // An end that a step brought about is told by the step.
                let asked = self.work.busy.as_ref().map(|(step, _)| step);
                let is_standby = matches!(asked, Some(Step::ShutReaders));
                if !is_standby && !matches!(asked, Some(Step::Kill | Step::ShutDown)) {
                    if !in_order && !fired {
                        self.server_died();
                    }
                    self.local.ended(proven, in_order);
                    self.tools.has_died = !in_order;
                    self.outbox.reported = None;
                    // D17: only the disk knows how far a promotion has come.
                    if std::mem::take(&mut self.work.may_be_promoted) {
                        self.inspect();
                    }
                }
                if !is_standby && !leaves_out(Mutant::RenewalAfterCrash) {
                    self.renounce();
                }
            }
            News::Crashed { at } => {
                let of_this = !self.guard.is_younger_than(at);
                self.local.crashed = of_this && self.local.running && !self.local.stopping;
                self.outbox.reported = None;
            }
            News::Lost => {
                tracing::error!("the fencer is gone, and everything under it");
                // Whatever is said from here on would be a guess: a new start of the agent finds
                // out what became of it (E2).
                self.work.is_over = true;
            }
        }
    }
}
