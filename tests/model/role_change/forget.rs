//! Shrinks the state space by erasing data that can no longer affect the outcome, so that
//! equivalent states merge. It must never erase anything that a rule reads: a message is dropped
//! only if no receiver would accept it, and a field only if it will be written before it is read.
//! Disabling some rules makes the model read more, so more is kept in those cases.

use super::Bounds;
use super::rules::{Rule, Rules};
use super::state::{Config, Instance, Members, Run, State, SyncSet, Write};

impl State {
    /// Drops what makes no difference to any later step or invariant.
    pub fn forget(&mut self, bounds: &Bounds, rules: Rules) {
        let Self { log, sent, instances, writes, used, .. } = self;
        if rules.keep(Rule::ReceiptOfThisFence) {
            sent.retain(|receipt| log.takes(receipt, rules));
        }
        // The network keeps no order.
        sent.sort_unstable();
        if rules.keep(Rule::DirectivesInOrder) {
            log.directives.retain(|directive| {
                let agent = &instances[usize::from(directive.to)];
                directive.revision >= agent.seen.min(agent.disk.seen)
            });
        }
        if log.confirmed && rules.keep(Rule::WholeUntilNextActs) {
            log.whole = None;
        }
        for (instance, pledged) in instances.iter().zip(&mut log.pledged) {
            // No disk goes back any more, so no instance forgets what it knows.
            if used.disks == bounds.disks && instance.disk.seen >= *pledged {
                *pledged = 0;
            }
        }
        for instance in instances {
            instance.forget(bounds.set(), rules);
        }
        for write in writes {
            write.forget(log.epoch);
        }
    }
}

impl Instance {
    fn forget(&mut self, any: SyncSet, rules: Rules) {
        if !rules.keep(Rule::RestartNeedsNewRenewal) || !rules.keep(Rule::DirectivesInOrder) {
            return;
        }
        if self.run != Run::Primary {
            self.names = any;
            self.reloading = None;
        }
        if self.disk.config != Config::Detached {
            self.disk.fence_promise = 0;
        }
        match self.disk.config {
            // The directive that lets it lead again brings its own names.
            Config::Closed => self.disk.names = any,
            // And its own epoch.
            Config::Follow(_) | Config::Detached => {
                self.disk.names = any;
                self.disk.promoted = 0;
            }
            Config::Lead(_) => return,
        }
        self.renewed = false;
    }
}

impl Write {
    /// The members that flushed a write matter only while it may still be acknowledged, or cover something.
    fn forget(&mut self, epoch: u8) {
        if self.aborted || self.acked && self.epoch < epoch {
            self.flushed = Members(0);
            self.under = None;
        }
        if self.aborted {
            self.late = false;
        }
    }
}
