//! The outcome of a move, as operators are shown it.

use crate::id::Revision;
use crate::reason::Reason;
use crate::state::ReplicatedState;

/// How a move ended; `None`: it runs. A failback overwrites the end in the row of a finished evacuation.
/// From feature level 18 on, the operation record keeps the first one.
pub fn move_outcome(state: &ReplicatedState, id: Revision) -> Option<&Reason> {
    let last = state.moves().get(&id)?.end.as_ref()?;
    let first = state.operation_records().get(&(None, id)).and_then(|it| it.end.as_ref());
    Some(first.filter(|_| last.code() == Some("ended_by_move")).map_or(last, |it| &it.why))
}
