//! Decides whether the role changes that Regent reported explain the rows that are missing in a
//! lifecycle test. A promotion can discard only the last rows of the primary that it replaces:
//!
//! ```text
//! pg1   1 2 3 [4 5] │            4 and 5 are a gap, which the grant to pg2 can explain.
//! pg2               grant  6 7   It cannot explain the loss of 2 while 3 survives, or the loss of 6.
//! ```
//!
//! A reported loss of unknown size removes only the limit on the length of such a gap.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::history::Kind;
use crate::ledger::{Ledger, Write};

/// How much a role change may discard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    /// The rows of this many milliseconds.
    Ms(u64),
    /// An approver has accepted a loss of unknown size.
    ApprovedUnknown,
}

/// A grant to another primary, or the takeover of a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The old primary, or the instances of the lost site.
    pub replaced: Vec<String>,
    /// The time of the grant.
    pub at_ms: u64,
    /// What it may discard.
    pub allowance: Allowance,
}

/// What the suite knows without asking Regent.
#[derive(Clone, Debug, Default)]
pub struct Circumstances {
    /// Operations that ended before this time have already had their loss.
    pub judged_ms: u64,
    /// Whether a failover has a reason to lose rows. In quorum mode it has none unless the policy degrades
    /// or a second fault hinders a standby. The suite approves every request, so an approval is no reason.
    pub may_lose: bool,
    /// The instances of each site of a pair.
    pub sites: BTreeMap<String, Vec<String>>,
}

// Serde reads an absent key as `None` unless the field has `deserialize_with`. A renamed key would then pass
// for an unknown loss.
#[derive(Deserialize)]
struct Listed {
    operations: Vec<Operation>,
}

#[derive(Deserialize)]
struct Operation {
    id: u64,
    kind: String,
    from: String,
    to: String,
    loss: Loss,
    history: Vec<Phase>,
    #[serde(deserialize_with = "Option::deserialize")]
    approval: Option<Approval>,
}

#[derive(Deserialize)]
struct Loss {
    #[serde(deserialize_with = "Option::deserialize")]
    ms: Option<u64>,
}

#[derive(Deserialize)]
struct Phase {
    phase: String,
    at_ms: u64,
}

#[derive(Deserialize)]
struct Approval {
    #[serde(deserialize_with = "Option::deserialize")]
    answer: Option<Answer>,
}

#[derive(Deserialize)]
struct Answer {
    granted: bool,
}

impl Operation {
    fn allowance(&self, known: &Circumstances) -> Allowance {
        let answer = self.approval.as_ref().and_then(|approval| approval.answer.as_ref());
        let is_approved = answer.is_some_and(|answer| answer.granted);
        let is_new = self.history.iter().any(|phase| phase.at_ms >= known.judged_ms);
        let may_lose = match self.kind.as_str() {
            "takeover" => is_approved,
            "switchover" => is_approved && known.may_lose,
            _ => known.may_lose,
        };
        match self.loss.ms {
            Some(ms) if is_new && may_lose => Allowance::Ms(ms),
            None if is_new && may_lose && is_approved => Allowance::ApprovedUnknown,
            _ => Allowance::Ms(0),
        }
    }
}

/// Reads the output of `regent operations list -o json`.
///
/// # Errors
/// A key or the phase of a grant is missing.
pub fn replacements(
    listed: &serde_json::Value,
    known: &Circumstances,
) -> Result<Vec<Replacement>, String> {
    let listed = Listed::deserialize(listed).map_err(|error| error.to_string())?;
    let mut all = Vec::new();
    for operation in listed.operations.iter().filter(|operation| !operation.to.is_empty()) {
        let (replaced, granted) = match (operation.kind.as_str(), known.sites.get(&operation.from))
        {
            ("failover" | "switchover", _) => (vec![operation.from.clone()], "promote"),
            ("takeover", Some(instances)) => (instances.clone(), "return"),
            _ => continue,
        };
        let Some(grant) = operation.history.iter().find(|it| it.phase == granted) else {
            return Err(format!("operation {} lacks the phase `{granted}`", operation.id));
        };
        all.push(Replacement {
            replaced,
            at_ms: grant.at_ms,
            allowance: operation.allowance(known),
        });
    }
    Ok(all)
}

/// Checks the missing rows of one partition against the role changes.
///
/// # Errors
/// Why no role change explains some of them.
pub fn explain(ledger: &Ledger, missing: &[usize], all: &[Replacement]) -> Result<(), String> {
    let Some(part) = missing.first().map(|number| ledger.writes[*number].part) else {
        return Ok(());
    };
    if let Some(number) = missing.iter().find(|number| ledger.replicated.contains(number)) {
        return Err(format!("every instance had row {number}"));
    }
    let missing = BTreeSet::from_iter(missing);
    let mut gap = Vec::new();
    for (number, write) in ledger.writes.iter().enumerate() {
        if missing.contains(&number) {
            gap.push(write);
        } else if write.part == part && write.kind == Kind::Ok && !ledger.lost.contains(&number) {
            explain_gap(&std::mem::take(&mut gap), write.ended_ms, all)?;
        }
    }
    explain_gap(&gap, u64::MAX, all)
}

/// `resumed_ms` is when the first row after the gap was acknowledged.
fn explain_gap(gap: &[&Write], resumed_ms: u64, all: &[Replacement]) -> Result<(), String> {
    let Some(first) = gap.first() else { return Ok(()) };
    let during = || all.iter().filter(|it| (first.begun_ms..=resumed_ms).contains(&it.at_ms));
    let mut needed_ms = 0;
    for run in gap.chunk_by(|one, next| one.at == next.at) {
        let (oldest, newest) = (run[0], run[run.len() - 1]);
        if !during().any(|it| it.replaced.contains(&newest.at) && it.at_ms >= newest.begun_ms) {
            return Err(format!("no role change replaced {} right after these rows", newest.at));
        }
        needed_ms += newest.begun_ms.saturating_sub(oldest.ended_ms).max(1);
    }
    // A candidate can fail before its first row, so the losses of several grants add up.
    let mut allowed_ms = 0_u64;
    for replacement in during() {
        match replacement.allowance {
            Allowance::Ms(ms) => allowed_ms = allowed_ms.saturating_add(ms),
            Allowance::ApprovedUnknown => return Ok(()),
        }
    }
    if needed_ms > allowed_ms {
        return Err(format!("they span {needed_ms} ms, and {allowed_ms} ms may be lost"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    /// Row N begins at 100 N and takes 10 ms. pg1 has written rows 0 to 5, pg2 6 to 8, and pg3 the rest.
    fn ledger() -> Ledger {
        let write = |n: u64| Write {
            begun_ms: 100 * n,
            ended_ms: 100 * n + 10,
            kind: Kind::Ok,
            at: format!("pg{}", (n / 3).max(1)),
            ..Write::default()
        };
        Ledger { writes: (0..12).map(write).collect(), ..Ledger::default() }
    }

    fn failover(from: &str, at_ms: u64, loss_ms: Option<u64>) -> Value {
        json!({
            "id": 7, "kind": "failover", "from": from, "to": "next", "loss": { "ms": loss_ms },
            "history": [{ "phase": "promote", "at_ms": at_ms }],
            "approval": { "answer": { "granted": true } },
        })
    }

    fn lease_mode() -> Circumstances {
        Circumstances { may_lose: true, ..Circumstances::default() }
    }

    fn excuses(known: &Circumstances, operations: &[Value], missing: &[usize]) -> bool {
        let all = replacements(&json!({ "operations": operations }), known).unwrap();
        explain(&ledger(), missing, &all).is_ok()
    }

    #[test]
    fn a_known_loss_excuses_a_gap_of_at_most_its_length() {
        let of = |ms| [failover("pg1", 550, Some(ms))];
        assert!(excuses(&lease_mode(), &of(190), &[3, 4, 5]));
        assert!(!excuses(&lease_mode(), &of(189), &[3, 4, 5]));
        assert!(!excuses(&lease_mode(), &of(0), &[5]) && !excuses(&lease_mode(), &[], &[5]));
    }

    #[test]
    fn an_unknown_loss_excuses_only_the_last_rows_of_the_replaced_primary() {
        let unknown = [failover("pg1", 550, None)];
        assert!(excuses(&lease_mode(), &unknown, &[1, 2, 3, 4, 5]));
        for missing in [&[2][..], &[2, 4, 5], &[5, 6], &[8], &[11]] {
            assert!(!excuses(&lease_mode(), &unknown, missing), "{missing:?}");
        }
        assert!(!excuses(&lease_mode(), &[failover("pg3", 550, None)], &[5]));
    }

    #[test]
    fn the_loss_of_one_failover_does_not_excuse_the_gap_of_another() {
        let both = [failover("pg1", 550, None), failover("pg2", 850, Some(90))];
        assert!(excuses(&lease_mode(), &both, &[4, 5, 7, 8]));
        let both = [failover("pg1", 550, Some(9_000)), failover("pg2", 850, Some(89))];
        assert!(!excuses(&lease_mode(), &both, &[7, 8]));
    }

    #[test]
    fn a_gap_may_reach_back_over_a_primary_that_was_replaced_without_a_loss() {
        let both = [failover("pg1", 550, Some(0)), failover("pg2", 850, Some(400))];
        assert!(excuses(&lease_mode(), &both, &[4, 5, 6, 7, 8]));
    }

    #[test]
    fn no_loss_excuses_a_row_that_every_instance_had() {
        let all =
            replacements(&json!({ "operations": [failover("pg1", 550, None)] }), &lease_mode());
        let ledger = Ledger { replicated: (0..4).collect(), ..ledger() };
        assert_eq!(explain(&ledger, &[4, 5], all.as_ref().unwrap()), Ok(()));
        assert!(explain(&ledger, &[3, 4, 5], &all.unwrap()).is_err());
    }

    #[test]
    fn a_loss_needs_a_reason_counts_once_and_needs_an_approval_if_it_is_unknown() {
        let judged = Circumstances { judged_ms: 600, ..lease_mode() };
        for loss_ms in [None, Some(9_000)] {
            let shown = [failover("pg1", 550, loss_ms)];
            assert!(!excuses(&Circumstances::default(), &shown, &[5]), "quorum mode");
            assert!(!excuses(&judged, &shown, &[5]));
        }
        let mut unapproved = failover("pg1", 550, None);
        unapproved["approval"] = Value::Null;
        assert!(!excuses(&lease_mode(), &[unapproved], &[5]));
    }

    #[test]
    fn a_takeover_excuses_the_last_rows_of_the_lost_site_in_quorum_mode_too() {
        let mut takeover = failover("east", 550, Some(500));
        (takeover["kind"], takeover["history"][0]["phase"]) = ("takeover".into(), "return".into());
        for (instance, is_excused) in [("pg1", true), ("pg2", false)] {
            let sites = [("east".to_owned(), vec![instance.to_owned()])].into();
            let pair = Circumstances { sites, ..Circumstances::default() };
            assert_eq!(excuses(&pair, &[takeover.clone()], &[4, 5]), is_excused);
        }
    }

    #[test]
    fn a_missing_key_is_an_error_and_no_unknown_loss() {
        let keys = ["loss/ms", "loss", "kind", "from", "to", "approval", "approval/answer"];
        for key in keys.into_iter().chain(["history/0/at_ms", "history/0/phase"]) {
            let (mut operation, path) = (failover("pg1", 550, Some(0)), format!("/{key}"));
            let (parent, name) = path.rsplit_once('/').unwrap();
            operation.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(name).unwrap();
            let listed = json!({ "operations": [operation] });
            assert!(replacements(&listed, &lease_mode()).is_err(), "{key}");
        }
        assert!(replacements(&json!({}), &lease_mode()).is_err());
    }
}
