//! Injects deliberate errors into a run's history, which each checker must then detect. Otherwise a
//! broken checker would pass every run, for example after a client renamed a field. The injected
//! errors are never written to a file.

use crate::call::Call;
use crate::history::Op;

/// One error, as lines that take the place of recorded ones.
#[derive(Debug)]
pub(crate) struct Plant {
    /// What is wrong, such as `a dropped event`.
    pub what: &'static str,
    /// The checker must object with one of these rules.
    pub rules: &'static [&'static str],
    /// The new lines with their places. Empty: the history is too thin for this error.
    pub lines: Vec<(usize, Op)>,
}

impl Plant {
    /// Puts the error into the history. A second call takes it out again, which saves a large copy.
    pub fn toggle(&mut self, ops: &mut [Op]) {
        for (place, line) in &mut self.lines {
            std::mem::swap(&mut ops[*place], line);
        }
    }
}

/// The last line of an operation after a change, with its place.
pub(crate) fn edited(call: &Call<'_>, change: impl FnOnce(&mut Op)) -> (usize, Op) {
    let mut line = call.end.clone();
    change(&mut line);
    (call.place, line)
}
