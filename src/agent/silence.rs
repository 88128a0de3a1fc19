//! The facts by which the agent decides how long it waits for a silent fencer
//! ([`regent_core::agent::patience`]).

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::agent::patience::waits_for_fencer;
use regent_core::time::{Micros, Reading};
use regent_fencer::client::Patience;

#[derive(Default)]
struct Duties {
    deadline: Option<Reading>,
    /// Deadlines that are posted, and that the fencer has not answered.
    posted: Vec<Reading>,
    kill_count: usize,
}

impl Duties {
    /// Judged at each look, because an earlier request in the queue can take the confirmed deadline away.
    fn is_urgent(&self) -> bool {
        let is_uncovered = |until: &Reading| self.deadline.is_none_or(|held| until.is_before(held));
        self.kill_count > 0 || self.posted.iter().any(is_uncovered)
    }
}

/// What the fencer has to do. The thread that waits for the fencer reads it.
#[derive(Clone, Default)]
pub(crate) struct Silence(Arc<Mutex<Duties>>);

/// A kill or a deadline that waits for the fencer as long as this value lives.
pub(crate) struct Pending {
    silence: Silence,
    /// `None` for a kill.
    deadline: Option<Reading>,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let mut duties = self.silence.0.lock();
        match duties.posted.iter().position(|until| Some(*until) == self.deadline) {
            Some(at) => _ = duties.posted.swap_remove(at),
            None => duties.kill_count -= 1,
        }
    }
}

impl Silence {
    /// Records the deadline that the fencer has confirmed.
    pub(crate) fn confirmed(&self, deadline: Option<Reading>) {
        self.0.lock().deadline = deadline;
    }

    pub(crate) fn kill(&self) -> Pending {
        self.0.lock().kill_count += 1;
        Pending { silence: self.clone(), deadline: None }
    }

    pub(crate) fn arm(&self, until: Reading) -> Pending {
        self.0.lock().posted.push(until);
        Pending { silence: self.clone(), deadline: Some(until) }
    }

    pub(crate) fn patience(&self) -> Patience {
        let duties = Arc::clone(&self.0);
        Patience::new(move |silent| {
            let silent = Micros(u64::try_from(silent.as_micros()).unwrap_or(u64::MAX));
            let (duties, now) = (duties.lock(), regent_fencer::clock::now());
            waits_for_fencer(silent, duties.deadline, duties.is_urgent(), now)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_posted_deadline_is_urgent_unless_the_fencer_holds_one_that_is_no_later() {
        let silence = Silence::default();
        let is_urgent = || silence.0.lock().is_urgent();
        silence.confirmed(Some(Reading::at_us(10)));
        let later = silence.arm(Reading::at_us(20));
        assert!(!is_urgent());
        // A disarming was ahead of it in the queue.
        silence.confirmed(None);
        assert!(is_urgent());
        silence.confirmed(Some(Reading::at_us(30)));
        assert!(is_urgent());
        drop(later);
        assert!(!is_urgent());
        let kill = silence.kill();
        assert!(is_urgent());
        drop(kill);
        assert!(!is_urgent());
    }
}
