//! Converts the state when the feature level reaches [`NUMBERED_LEVEL`].
//!
//! The conversion follows the entry that raises the level, and is no part of its hash: an older release
//! applies that entry too, and must end with the same hash.

use super::approver_names::{cutover_request, policy_request};
use super::snapshot;
use crate::state::ReplicatedState;
use crate::state::change_approval::ChangeApproval;
use crate::state::cutover::row::CutoverRow;
use crate::state::version::CBOR_ENCODING_LEVEL;

/// Call it with a state that was last written in a positional format. It converts behind a barrier too:
/// this binary may still write a snapshot there, and a later release takes that one as converted.
pub(in crate::state) fn convert_if_due(state: &mut ReplicatedState) {
    if state.feature_level() < CBOR_ENCODING_LEVEL {
        return;
    }
    normalize_reasons(state);
    let (revision, now, tables) = (state.revision, state.at, &mut state.tables);
    tables.operation_records = tables.derive_all_records().collect();
    let rules = |name| tables.services.get(name).map(|row| &row.spec.policy);
    let cutovers = tables.cutovers.iter().map(|(name, row)| {
        let approval = rules(name).and_then(|policy| cutover_request(row, &policy.approvals, now));
        (name.clone(), CutoverRow { approval: approval.map(Box::new), ..CutoverRow::clone(row) })
    });
    let allowances = tables.allowances.iter().filter_map(|(name, row)| {
        let approval = policy_request(name, row, rules(name)?, (revision, now))?;
        Some((name.clone(), ChangeApproval::from_request(row.policy.clone(), approval)))
    });
    (tables.cutovers, tables.allowances) = (cutovers.collect(), allowances.collect());
}

/// One replica holds a code where another, which has read a snapshot, holds its sentence. The numbered
/// encoding tells the two apart, so each replica keeps what a snapshot would have given it.
fn normalize_reasons(state: &mut ReplicatedState) {
    let layout = snapshot::layout_of(CBOR_ENCODING_LEVEL - 1);
    let body = snapshot::encode(state, layout);
    (*state, _) = snapshot::decode(&body, layout).expect("this binary has just written the body");
    state.tables.rebuild_indexes();
    state.reply_cache.rebuild_index();
}
