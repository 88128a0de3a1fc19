//! Converts the state when the feature level reaches [`NUMBERED_LEVEL`].
//!
//! The conversion follows the entry that raises the level, and is no part of its hash: an older release
//! applies that entry too, and must end with the same hash.

use super::snapshot;
use super::yeses::{of_allowance, of_cutover};
use crate::state::State;
use crate::state::allowance::Allowance;
use crate::state::cutover::row::Cutover;
use crate::state::version::NUMBERED_LEVEL;

/// Call it with a state that was last written in a positional format. It converts behind a barrier too:
/// this binary may still write a snapshot there, and a later release takes that one as converted.
pub(in crate::state) fn if_due(state: &mut State) {
    if state.level() < NUMBERED_LEVEL {
        return;
    }
    keep_sentences(state);
    let (revision, now, tables) = (state.revision, state.at, &mut state.tables);
    tables.operation_records = tables.all_told().collect();
    let rules = |name| tables.services.get(name).map(|row| &row.spec.policy);
    let cutovers = tables.cutovers.iter().map(|(name, row)| {
        let approval = rules(name).and_then(|policy| of_cutover(row, &policy.approvals, now));
        (name.clone(), Cutover { approval: approval.map(Box::new), ..Cutover::clone(row) })
    });
    let allowances = tables.allowances.iter().filter_map(|(name, row)| {
        let approval = of_allowance(name, row, rules(name)?, (revision, now))?;
        Some((name.clone(), Allowance::of(row.policy.clone(), approval)))
    });
    (tables.cutovers, tables.allowances) = (cutovers.collect(), allowances.collect());
}

/// One replica holds a code where another, which has read a snapshot, holds its sentence. The numbered
/// encoding tells the two apart, so each replica keeps what a snapshot would have given it.
fn keep_sentences(state: &mut State) {
    let layout = snapshot::layout_of(NUMBERED_LEVEL - 1);
    let body = snapshot::encode(state, layout);
    (*state, _) = snapshot::decode(&body, layout).expect("this binary has just written the body");
    state.tables.rebuild();
    state.lanes.rebuild();
}
