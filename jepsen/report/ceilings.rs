//! Checks a run's ceilings, which are upper limits on the disruption that a plan's faults may
//! cause, and reports exceeding one as a violation. The checkers accept any number of safe
//! failovers, so a plan with harmless faults uses ceilings to show that Regent does not cause an
//! outage itself.

use std::collections::BTreeSet;

use regent_checkers::{Finding, Promises, Workload, is_write};

use crate::records::Files;

/// A finding for each ceiling that the run has exceeded.
pub(crate) fn exceeded(files: &Files, promises: &Promises) -> Vec<Finding> {
    let (ceilings, grants, mut texts) = (files.run.ceilings, &promises.grants, Vec::new());
    let scopes = BTreeSet::from_iter(grants.iter().map(|grant| &grant.scope));
    let changes = (grants.len() - scopes.len()) as u64;
    if let Some(most) = ceilings.role_changes.filter(|most| changes > *most) {
        texts.push(format!("The role changed {changes} times, and the plan allows {most}."));
    }
    if let Some(grant) = grants.iter().find(|it| ceilings.no_loss && it.loss_ms.is_some()) {
        texts.push(format!("The grant of epoch {} allows a loss.", grant.epoch));
    }
    let ended_ns = files.hits.iter().map(|hit| hit.ended_ns).max();
    if let Some((within_ms, ended_ns)) = ceilings.writes_within_ms.zip(ended_ns) {
        let window = ended_ns..=ended_ns + within_ms * 1_000_000;
        let writes = files.acknowledged(Workload::Append).chain(files.acknowledged(Workload::Bank));
        let in_time =
            writes.filter(|op| window.contains(&op.time) && (op.f == "transfer" || is_write(op)));
        let served = BTreeSet::from_iter(in_time.map(|op| &op.path));
        for path in files.run.floors.paths.iter().filter(|path| !served.contains(path)) {
            texts.push(format!(
                "No write through {path} was acknowledged within {within_ms} ms after the last fault."
            ));
        }
    }
    let (rule, time) = ("ceiling", ended_ns.unwrap_or_default());
    let finding = |text| Finding { rule: rule.to_owned(), text, time, lines: Vec::new() };
    texts.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use regent_checkers::promises::Grant;
    use regent_checkers::{Kind, Op};

    use super::*;
    use crate::records::{Ceilings, Hit};

    const SECOND: u64 = 1_000_000_000;

    fn exceeded_after(change: impl FnOnce(&mut Op, &mut Vec<Grant>)) -> String {
        let mut files = Files::default();
        files.run.ceilings =
            Ceilings { role_changes: Some(1), no_loss: true, writes_within_ms: Some(10_000) };
        files.run.floors.paths.insert("haproxy".into());
        files.hits.push(Hit { ended_ns: 120 * SECOND, ..Hit::default() });
        let (path, value) = ("haproxy".into(), serde_json::json!([["append", 1, 1]]));
        let (time, f) = (130 * SECOND, "txn".into());
        let mut write = Op { time, kind: Kind::Ok, f, path, value, ..Op::default() };
        let mut promises = Promises { grants: vec![Grant::default(); 2], ..Promises::default() };
        change(&mut write, &mut promises.grants);
        files.histories.insert(Workload::Append, vec![write]);
        exceeded(&files, &promises).into_iter().map(|finding| finding.text).collect()
    }

    #[test]
    fn each_ceiling_is_a_violation_by_itself() {
        assert_eq!(exceeded_after(|_, _| {}), "");
        assert!(exceeded_after(|_, grants| grants.push(Grant::default())).contains("2 times"));
        assert!(exceeded_after(|_, grants| grants[1].loss_ms = Some(1)).contains("allows a loss"));
        let late: [fn(&mut Op); 3] = [
            |write| write.time += 1,
            |write| write.time = 119 * SECOND,
            |write| write.value = serde_json::json!([["r", 1, []]]),
        ];
        for change in late {
            assert!(exceeded_after(|write, _| change(write)).starts_with("No write"));
        }
    }
}
