//! Checks a run's floors, which are the minimum amounts of activity that it must reach. A run below
//! any floor is void, because a test that does nothing cannot find a bug.

use std::collections::BTreeMap;

use regent_checkers::{Check, Workload};

use crate::records::Files;

/// With fewer dependencies across a role change, `append` has checked two separate histories.
const DEPENDENCIES: u64 = 100;
/// These words mark the floor of a rate.
pub(crate) const RATE: &str = "a second before the first fault";

/// A count of the checker of `append`.
pub(crate) fn of_append(checks: &[Check], count: &str) -> Option<u64> {
    checks.iter().find(|check| check.workload == Workload::Append)?.counts.get(count).copied()
}

/// The faults with evidence, by family.
pub(crate) fn hits(files: &Files) -> BTreeMap<String, u64> {
    let mut hits = BTreeMap::new();
    for hit in files.hits.iter().filter(|hit| !hit.evidence.is_empty()) {
        *hits.entry(hit.family.clone()).or_default() += 1;
    }
    hits
}

/// Each floor that the run misses.
pub(crate) fn missed(files: &Files, checks: &[Check]) -> Vec<String> {
    let (run, hits) = (&files.run, hits(files));
    let floors = &run.floors;
    let mut gaps = Vec::new();
    let mut need = |what: &str, have: u64, least: u64| {
        if have < least {
            gaps.push(format!("{what}: {have}, and the floor is {least}"));
        }
    };
    need("role changes", of_append(checks, "role_changes").unwrap_or(0), floors.role_changes);
    // No plan can ask for less than one fault.
    need("faults that hit", hits.values().sum(), floors.hits.max(1));
    need("families that hit", hits.len() as u64, floors.family_count);
    for family in &floors.families {
        need(&format!("hits of the family {family}"), hits.get(family).copied().unwrap_or(0), 1);
    }
    if let Some(fewest) = of_append(checks, "fewest_dependencies_across") {
        need("fewest dependencies across a role change", fewest, DEPENDENCIES);
    }
    let quiet_ns = run.faults_ns.saturating_sub(run.load_ns).max(1);
    for (workload, least) in &floors.rates {
        let quiet = files
            .acknowledged(*workload)
            .filter(|op| (run.load_ns..run.faults_ns).contains(&op.time))
            .count() as u64;
        let what = format!("operations of {} {RATE}", workload.name());
        need(&what, (quiet * 1_000_000_000).div_ceil(quiet_ns), *least);
    }
    let transactions =
        || files.acknowledged(Workload::Append).chain(files.acknowledged(Workload::Bank));
    let mut newest = BTreeMap::new();
    for op in transactions() {
        let epoch = newest.entry(&op.scope).or_insert(op.epoch);
        *epoch = op.epoch.max(*epoch);
    }
    for path in &floors.paths {
        let last = transactions().filter(|op| op.path == *path && op.epoch == newest[&op.scope]);
        need(
            &format!("transactions through {path} after the last role change"),
            last.count() as u64,
            1,
        );
    }
    gaps
}

#[cfg(test)]
mod tests {
    use regent_checkers::{Epoch, Kind, Op};

    use super::*;
    use crate::records::{Floors, Hit, Run};

    fn good() -> (Files, Vec<Check>) {
        let ok = |time, revision| Op {
            time,
            kind: Kind::Ok,
            path: "haproxy".into(),
            epoch: Some(Epoch(1, revision)),
            ..Op::default()
        };
        let floors = Floors {
            role_changes: 1,
            families: ["cut".to_owned()].into(),
            rates: [(Workload::Append, 2)].into(),
            paths: ["haproxy".to_owned()].into(),
            ..Floors::default()
        };
        let files = Files {
            run: Run { faults_ns: 1_000_000_000, floors, ..Run::default() },
            hits: vec![Hit {
                family: "cut".into(),
                evidence: "9 packets".into(),
                ..Hit::default()
            }],
            histories: [(Workload::Append, vec![ok(1, 1), ok(2, 1), ok(3_000_000_000, 2)])].into(),
            ..Files::default()
        };
        let counts =
            [("role_changes".to_owned(), 1), ("fewest_dependencies_across".to_owned(), 100)];
        let (findings, gaps) = (Vec::new(), Vec::new());
        (files, vec![Check { workload: Workload::Append, findings, gaps, counts: counts.into() }])
    }

    fn missed_after(change: impl FnOnce(&mut Files, &mut Check)) -> String {
        let (mut files, mut checks) = good();
        change(&mut files, &mut checks[0]);
        missed(&files, &checks).join("; ")
    }

    fn append(files: &mut Files) -> &mut Vec<Op> {
        files.histories.entry(Workload::Append).or_default()
    }

    #[test]
    fn each_floor_makes_a_run_void_by_itself() {
        assert_eq!(missed_after(|_, _| {}), "");
        assert!(missed_after(|files, _| files.hits[0].evidence.clear()).contains("family cut"));
        assert!(missed_after(|files, _| files.run.floors.family_count = 2).starts_with("families"));
        assert!(missed_after(|_, check| check.counts.clear()).starts_with("role changes: 0"));
        let few = |_: &mut Files, check: &mut Check| {
            check.counts.insert("fewest_dependencies_across".into(), 99);
        };
        assert!(missed_after(few).starts_with("fewest dependencies"));
        assert!(missed_after(|files, _| append(files)[0].kind = Kind::Fail).contains("a second"));
        assert!(missed_after(|files, _| append(files)[2].path.clear()).contains("through haproxy"));
    }

    #[test]
    fn a_run_without_faults_is_void_whatever_its_plan_asks_for() {
        let quiet = |files: &mut Files, _: &mut Check| {
            files.hits.clear();
            files.run.floors = Floors::default();
        };
        assert_eq!(missed_after(quiet), "faults that hit: 0, and the floor is 1");
    }
}
