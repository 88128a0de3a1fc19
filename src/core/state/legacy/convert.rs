//! Converts the replicated state from its legacy form when the feature level reaches
//! [`CBOR_ENCODING_LEVEL`].
//!
//! The conversion runs after the log entry that raises the level, and is not included in that
//! entry's hash. An older release also applies that entry, and must compute the same hash.

use super::approver_names::{cutover_request, policy_request};
use super::snapshot;
use crate::state::ReplicatedState;
use crate::state::change_approval::ChangeApproval;
use crate::state::cutover::row::CutoverRow;
use crate::state::version::CBOR_ENCODING_LEVEL;

/// Converts a state that was last written in a positional format, if its feature level has reached
/// `CBOR_ENCODING_LEVEL`. It does so even if this binary cannot apply further entries, because the
/// binary may still write a snapshot, and a later release assumes that snapshot is converted.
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

/// Encodes and decodes the state as a legacy snapshot, so that all replicas store reasons in the
/// same form. Otherwise one replica could have a reason code where another, which loaded a
/// snapshot, has the sentence, and the numbered encoding would make them differ.
fn normalize_reasons(state: &mut ReplicatedState) {
    let layout = snapshot::layout_of(CBOR_ENCODING_LEVEL - 1);
    let body = snapshot::encode(state, layout);
    (*state, _) = snapshot::decode(&body, layout).expect("this binary has just written the body");
    state.tables.rebuild_indexes();
    state.reply_cache.rebuild_index();
}
