//! Converts the state when the feature level reaches [`NUMBERED_LEVEL`].
//!
//! The conversion follows the entry that raises the level, and is no part of its hash: an older release applies
//! that entry too, and must end with the same hash.

use super::snapshot;
use crate::state::State;
use crate::state::version::NUMBERED_LEVEL;

/// Call it with a state that was last written in a positional format.
pub(in crate::state) fn if_due(state: &mut State) {
    if state.level() < NUMBERED_LEVEL || state.barrier().is_some() {
        return;
    }
    keep_sentences(state);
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
