//! Runs the `append` checker against a simulated primary with snapshot isolation, unknown outcomes
//! and failovers. The simulated primary is correct, so any finding is a false positive.

use std::collections::{BTreeMap, HashMap};

use proptest::prelude::*;
use serde_json::{Value, json};

use crate::history::{Epoch, Kind, Op, Workload};
use crate::promises::{Grant, Promises};
use crate::run::Run;
use crate::verdict::Check;

const CLIENTS: u64 = 8;
const LIVE_KEYS: usize = 16;
const LIST_LENGTH: u64 = 40;
const TICK_NS: u64 = 1_000_000;

/// A transaction that has begun, with the number of commits in its snapshot.
struct Open {
    invoke: Op,
    snapshot: usize,
}

#[derive(Default)]
struct Primary {
    random: u64,
    epoch: u64,
    /// The number of commits so far.
    commits: usize,
    /// The elements of each key, with the number of their commit.
    lists: BTreeMap<u64, Vec<(usize, u64)>>,
    /// The live keys, with the number of elements that were sent to each.
    live: Vec<(u64, u64)>,
    next_key: u64,
    open: HashMap<u64, Open>,
    ops: Vec<Op>,
}

impl Primary {
    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % limit
    }

    fn record(&mut self, op: Op) {
        let index = self.ops.len() as u64;
        self.ops.push(Op { index, time: index * TICK_NS, f: "txn".to_owned(), ..op });
    }

    fn begin(&mut self, steps: Vec<Value>) -> Open {
        let invoke = Op { process: self.ops.len() as u64, value: steps.into(), ..Op::default() };
        self.record(invoke.clone());
        Open { invoke, snapshot: self.commits }
    }

    fn step(&mut self) -> Value {
        let slot = self.below(LIVE_KEYS as u64) as usize;
        if self.live[slot].1 == LIST_LENGTH {
            self.live[slot] = (self.next_key, 0);
            self.next_key += 1;
        }
        if self.below(2) == 0 {
            return json!(["r", self.live[slot].0, null]);
        }
        self.live[slot].1 += 1;
        json!(["append", self.live[slot].0, self.live[slot].1])
    }

    /// Commits, unless another transaction wrote one of its keys after its snapshot.
    fn end(&mut self, Open { mut invoke, snapshot }: Open, is_heard: bool) {
        let (mut own, mut kind) = (Vec::new(), Kind::Ok);
        for step in invoke.value.as_array_mut().expect("a list of steps") {
            let key = step[1].as_u64().expect("a key");
            let list = self.lists.entry(key).or_default();
            if let Some(element) = step[2].as_u64() {
                own.push((key, element));
                if list.last().is_some_and(|(commit, _)| *commit >= snapshot) {
                    kind = Kind::Fail;
                }
            } else {
                let seen = list.iter().filter(|(commit, _)| *commit < snapshot).map(|(_, it)| *it);
                step[2] = seen.chain(own.iter().filter(|it| it.0 == key).map(|it| it.1)).collect();
            }
        }
        if kind == Kind::Ok && !own.is_empty() {
            for (key, element) in own {
                self.lists.entry(key).or_default().push((self.commits, element));
            }
            self.commits += 1;
        }
        let (at, epoch) = (format!("pg{}", self.epoch % 3), Some(Epoch(1, self.epoch)));
        self.record(Op { kind: if is_heard { kind } else { Kind::Info }, at, epoch, ..invoke });
    }

    /// Ends all open transactions without an answer, and loses the newest commits.
    fn fail_over(&mut self, lost: usize) {
        let kept = self.commits.saturating_sub(lost);
        for client in 0..CLIENTS {
            if let Some(open) = self.open.remove(&client) {
                self.end(open, false);
            }
        }
        for list in self.lists.values_mut() {
            list.retain(|(commit, _)| *commit < kept);
        }
        self.epoch += 1;
    }
}

/// A history of about `lines` lines and four epochs. Each failover loses up to `lost` commits.
fn history(seed: u64, lines: usize, lost: usize) -> Vec<Op> {
    let live = vec![(0, LIST_LENGTH); LIVE_KEYS];
    let mut primary = Primary { random: seed, live, ..Primary::default() };
    for epoch in 1..=4 {
        while primary.ops.len() < lines * epoch / 4 {
            let client = primary.below(CLIENTS);
            if let Some(open) = primary.open.remove(&client) {
                let is_heard = primary.below(20) > 0;
                primary.end(open, is_heard);
            } else {
                let steps = (0..=primary.below(4)).map(|_| primary.step()).collect();
                let open = primary.begin(steps);
                primary.open.insert(client, open);
            }
        }
        primary.fail_over(lost);
    }
    for keys in (0..primary.next_key).collect::<Vec<_>>().chunks(50) {
        let mut open = primary.begin(keys.iter().map(|key| json!(["r", key, null])).collect());
        open.invoke.last = true;
        primary.end(open, true);
    }
    primary.ops
}

fn check(mut ops: Vec<Op>, loss_ms: Option<u64>) -> Check {
    let grant = |epoch| {
        let instances = vec![format!("pg{}", epoch % 3)];
        Grant { epoch: Epoch(1, epoch), instances, loss_ms, ..Grant::default() }
    };
    let promises = Promises { grants: (0..=4).map(grant).collect(), ..Promises::default() };
    Run { promises, ..Run::default() }.check(Workload::Append, &mut ops)
}

fn assert_clean(check: &Check) {
    assert!(check.findings.is_empty() && check.gaps.is_empty(), "{check:#?}");
    assert_eq!((check.counts["role_changes"], check.counts["planted_found"]), (3, 1));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn failovers_that_lose_nothing_are_accepted(seed: u64) {
        assert_clean(&check(history(seed, 1_000, 0), None));
    }

    #[test]
    fn a_loss_is_accepted_only_within_the_bound_of_its_grant(seed: u64) {
        let ops = history(seed, 2_000, 20);
        let allowed = check(ops.clone(), Some(1_000));
        assert_clean(&allowed);
        let span_ms = allowed.counts["lost_span_max_ms"];
        assert_clean(&check(ops.clone(), Some(span_ms)));
        for (loss_ms, rule) in [(Some(span_ms - 1), "loss-bound"), (None, "lost-write")] {
            let findings = check(ops.clone(), loss_ms).findings;
            prop_assert!(!findings.is_empty() && findings.iter().all(|it| it.rule == rule));
        }
    }
}

#[test]
fn a_history_of_two_minutes_is_checked() {
    assert_clean(&check(history(1, 70_000, 20), Some(1_000)));
}
