//! Checks the `append` workload against the single writer (S1) and commit durability (S2) rules.
//! Lists in PostgreSQL must lose no acknowledged element, and transactions must stay isolated.
//!
//! | module | question |
//! |---|---|
//! | `lists` | Which elements were sent, and which of them appear in the final reads? |
//! | `loss` | Was each loss allowed by the grant of a new primary? |
//! | `isolation` | Is the remaining history snapshot isolated, with its writes in real-time order? |
//! | `measure` | How much does the history prove? |

mod isolation;
mod lists;
mod loss;
mod measure;
mod plants;
#[cfg(test)]
mod tests;
mod txn;

pub(crate) use plants::plants;
pub use txn::is_write;
pub(crate) use txn::writes;

use crate::call::Call;
use crate::epochs::{self, Terms};
use crate::promises::Promises;
use crate::tally::Tally;

pub(crate) fn check(calls: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    let writes = writes(calls);
    tally.count("writes", writes.len());
    epochs::check_order(&writes, promises, tally);
    epochs::check_writers(&writes, promises, tally);
    epochs::check_fences(&writes, promises, tally);
    let Some(lists) = lists::Lists::of(calls, tally) else { return };
    lists.check(tally);
    loss::check(&lists, promises, tally);
    measure::count(&lists, &Terms::of(&writes), promises, tally);
    // After a finding, the search for cycles would only repeat it in words that are harder to read.
    // Without last reads it would take a loss that a grant allows for a cycle.
    if tally.check.findings.is_empty() && lists.first_unread().is_none() {
        isolation::check(&lists, promises, tally);
    }
}
