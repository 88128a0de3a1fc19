//! Determines the outcome of an evacuation or failback that is shown to operators.

use crate::id::Revision;
use crate::reason::Reason;
use crate::state::ReplicatedState;

/// Returns why move `id` ended, or `None` if it is still running or unknown. A failback overwrites
/// the outcome stored for a finished evacuation, so from feature level 18 on, the original outcome
/// is read from the operation record.
pub fn evacuation_or_failback_outcome(state: &ReplicatedState, id: Revision) -> Option<&Reason> {
    let last = state.moves().get(&id)?.end.as_ref()?;
    let first = state.operation_records().get(&(None, id)).and_then(|it| it.end.as_ref());
    Some(first.filter(|_| last.code() == Some("ended_by_move")).map_or(last, |it| &it.why))
}
