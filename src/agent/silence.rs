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
    urgent_count: usize,
}

/// What the fencer has to do. The thread that waits for the fencer reads it.
#[derive(Clone, Default)]
pub(crate) struct Silence(Arc<Mutex<Duties>>);

/// While this value lives, the fencer must answer within its budget.
pub(crate) struct Urgent(Silence);

impl Drop for Urgent {
    fn drop(&mut self) {
        self.0.0.lock().urgent_count -= 1;
    }
}

impl Silence {
    /// Records the deadline that the fencer has confirmed.
    pub(crate) fn confirmed(&self, deadline: Option<Reading>) {
        self.0.lock().deadline = deadline;
    }

    pub(crate) fn urgent(&self) -> Urgent {
        self.0.lock().urgent_count += 1;
        Urgent(self.clone())
    }

    pub(crate) fn patience(&self) -> Patience {
        let duties = Arc::clone(&self.0);
        Patience::new(move |silent| {
            let silent = Micros(u64::try_from(silent.as_micros()).unwrap_or(u64::MAX));
            let (duties, now) = (duties.lock(), regent_fencer::clock::now());
            waits_for_fencer(silent, duties.deadline, duties.urgent_count > 0, now)
        })
    }
}
