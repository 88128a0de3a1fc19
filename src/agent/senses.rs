//! What the loop makes of the reports of the tasks beside it.

use regent_core::role::condition::ConditionKind;
use regent_core::time::Micros;

use crate::local::{millis, seen};
use crate::report::{NoLogin, Report};
use crate::run::Agent;
use crate::service_settings;

impl Agent {
    pub(crate) fn report(&mut self, report: Report) {
        let now = regent_fencer::clock::now();
        match report {
            Report::Seen(asked, Ok(facts)) => {
                self.outbox.has_looked = true;
                self.tools.laggards = crate::stopping::laggards(&facts.senders);
                if self.local.running {
                    self.server_is_up();
                    let streamed = self.local.streams();
                    let names = &self.notes.book.stream_names;
                    let streams = crate::streams::sort(&facts.senders, names, &self.tools.declared);
                    self.local.observed(asked, seen(facts, streams.own), now);
                    self.end_foreign_streams(&streams.foreign, now);
                    if self.work.busy.is_none() && self.local.judge_names(now) {
                        let found = self.local.shown_names();
                        tracing::warn!(
                            found,
                            "the names were changed by hand: the committed ones are put back"
                        );
                    }
                    if streamed && !self.local.streams() {
                        // The primary may be gone, so the leader needs to know at once what this
                        // agent sees of it.
                        self.sights.hurry();
                        self.outbox.reported = None;
                    }
                }
            }
            Report::Seen(_, Err(why)) => {
                if self.local.running && self.local.seen.is_some() {
                    self.local.problem = why;
                }
            }
            Report::Probed(_) if !self.local.running => {}
            Report::Probed(Ok(took)) => self.local.answered(millis(took)),
            Report::Probed(Err(NoLogin { why, works, tried })) => {
                let tried = Micros(u64::try_from(tried.as_micros()).unwrap_or(u64::MAX));
                self.local.unanswered(why, works, now.minus(tried), now);
            }
            Report::Canary(sent, set, returned) => {
                self.local.committed(returned, now);
                // K: names that are not the committed set's make no certificate.
                let sound = returned && self.local.has_its_names();
                if let (true, Some(set)) = (sound, set) {
                    self.lease.right.certified(sent, set, self.notes.book.latched);
                }
            }
            Report::Prepared(operation) => self.prepared(operation),
            Report::Sessions(lowered) => {
                if self.local.looked_into(lowered) {
                    let why = self.local.lowered.unseen.as_deref();
                    tracing::warn!(
                        why,
                        "sessions that lower synchronous_commit can hardly be seen"
                    );
                }
            }
            Report::Condition(kind, detail) => self.condition(kind, detail, now),
            Report::SettingsTooLow(low) => self.settings_too_low(low),
            Report::AccessChanged => self.local.ajar |= self.local.open,
            Report::Pending(pending) => {
                self.local.lowers = pending.iter().any(|one| one.lowers);
                let detail = service_settings::pending_text(&pending);
                self.condition(ConditionKind::RestartPending, detail, now);
            }
            Report::Site | Report::Cutover => {}
            Report::NotReloaded(id) => self.not_reloaded(id),
            Report::Felt(feeling) => self.feel(feeling, now),
            Report::Done(step, outcome) => self.done(&step, outcome),
            Report::Inspected(found) => {
                self.work.inspects = false;
                if !self.local.running {
                    self.local.discovered(crate::local::found(&found));
                }
            }
        }
    }
}
