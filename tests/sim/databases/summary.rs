//! Checks the Raft leader's health summary, which must not keep reporting "takes writes" for long
//! while no commit succeeds.

use regent_core::decide::roles::LeaderView;
use regent_core::decide::summary::{HealthSummarizer, WriteAvailability};

use crate::agents::machine::{MS, SECOND, Time};

/// The summary may be wrong for this long, with the time that a report is on its way.
const WRONG_FOR: Time = 5 * SECOND;

/// The leader's summaries, beside what has really happened.
#[derive(Default)]
pub struct SummaryJudge {
    summaries: HealthSummarizer,
    judged_at: Time,
    /// When a server that is open to clients last released a commit.
    pub committed_at: Time,
    /// Since when the summary has said "takes writes" without a break.
    claimed_at: Option<Time>,
}

impl SummaryJudge {
    /// Samples as often as a node does, and returns the violation.
    pub fn judge(&mut self, view: &LeaderView<'_>, now: Time) -> Option<String> {
        if now < self.judged_at + 200 * MS {
            return None;
        }
        // A leader that slept has said nothing meanwhile.
        if now > std::mem::replace(&mut self.judged_at, now) + SECOND {
            self.claimed_at = None;
        }
        self.summaries.sample(view);
        let services = view.state.services().values().map(AsRef::as_ref);
        if self.summaries.summarize_all(view, services).next()?.writes != WriteAvailability::Ok {
            self.claimed_at = None;
            return None;
        }
        let wrong = now - self.committed_at.max(*self.claimed_at.get_or_insert(now));
        (wrong > WRONG_FOR).then(|| {
            format!("the summary has said \"takes writes\" for {} ms without a commit", wrong / MS)
        })
    }
}
