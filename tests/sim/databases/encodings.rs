//! Tests that the Raft logs of simulated runs produce the same decisions in the positional encoding
//! and in the encoding with numbered fields.

use std::cell::RefCell;

use regent_core::command::{ClusterCommand, CommandEntry, StateCommand};
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::state::ReplicatedState;
use regent_core::state::version::CBOR_ENCODING_LEVEL;

use super::{Options, Profile, run};

thread_local! {
    static LOG: RefCell<Option<Vec<Vec<u8>>>> = const { RefCell::new(None) };
}

pub(super) fn record(entry: &[u8]) {
    LOG.with_borrow_mut(|log| log.iter_mut().for_each(|log| log.push(entry.to_vec())));
}

/// Applies the entry as a cluster would that rises no higher than `most`.
fn apply(state: &mut ReplicatedState, most: u32, bytes: &[u8]) -> AppliedEntry {
    let revision = state.revision().next();
    if bytes.is_empty() {
        return state.apply_blank(revision);
    }
    let entry = CommandEntry::decode(bytes).expect("an envelope");
    let mut command = entry.decode_command().expect("a command");
    if let StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to }) = &mut command {
        *to = most.min(*to);
    }
    let entry = CommandEntry::encode_for_feature_level(
        state.feature_level(),
        entry.at,
        entry.by,
        entry.request,
        &command,
    );
    // Both encodings refuse a command of a later level, in words that name their own.
    if u32::from(entry.version) > CBOR_ENCODING_LEVEL {
        return state.apply_blank(revision);
    }
    state.apply(revision, &entry.encode())
}

/// Only the numbered encoding has room for the approval request of a cutover.
fn changes(applied: &AppliedEntry) -> Vec<RowChange> {
    let mut changes = applied.changes.clone();
    for change in &mut changes {
        if let RowChange::Cutover(_, Some(row)) = change {
            std::sync::Arc::make_mut(row).approval = None;
        }
    }
    changes
}

#[test]
fn recorded_logs_give_the_same_decisions_in_both_encodings() {
    let mut numbered_count = 0;
    for ((profile, _), seed) in Profile::ALL.into_iter().zip(1..) {
        LOG.set(Some(Vec::new()));
        run(seed, &Options { profile, ..Options::default() });
        let (mut positional, mut numbered) =
            (ReplicatedState::default(), ReplicatedState::default());
        for bytes in LOG.take().expect("it was set") {
            let old = apply(&mut positional, CBOR_ENCODING_LEVEL - 1, &bytes);
            let new = apply(&mut numbered, CBOR_ENCODING_LEVEL, &bytes);
            let place = format!("{profile}, seed {seed}, revision {}", new.revision);
            assert_eq!(
                (&old.reply, &changes(&old), &old.clocks),
                (&new.reply, &changes(&new), &new.clocks),
                "{place}"
            );
            // Only the numbered records name each changed key of a declaration.
            let differ = ["cluster.feature_level", "service.changed", "service.settings"];
            let records = |applied: &AppliedEntry| -> Vec<_> {
                let records = applied.audit.iter().filter(|it| !differ.contains(&&*it.what));
                records.map(|it| (it.what.clone(), it.why.clone(), it.outcome.clone())).collect()
            };
            assert_eq!(records(&old), records(&new), "{place}");
            numbered_count += usize::from(numbered.feature_level() == CBOR_ENCODING_LEVEL);
        }
        let read =
            ReplicatedState::decode_snapshot(&numbered.encode_snapshot()).expect("a snapshot");
        assert_eq!(
            (positional.holders(), positional.outstanding(), positional.outs()),
            (read.holders(), read.outstanding(), read.outs())
        );
        assert_eq!(
            (positional.roles(), positional.operations()),
            (read.roles(), read.operations())
        );
    }
    assert!(numbered_count > 2_000, "{numbered_count}");
}
