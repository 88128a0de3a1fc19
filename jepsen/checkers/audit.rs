//! Checks the `audit` workload against the audit completeness rule (S14): the hash chain must
//! verify and contain each acknowledged change exactly once. Hashes are recomputed here without
//! Regent's code. A change outside the exported range is only a gap in the check, because an export
//! may start after the first record and a lagging coordinator may end it early.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::call::{Call, group};
use crate::history::Kind;
use crate::plant::{Plant, edited};
use crate::tally::Tally;

const MISSING: &str = "change-missing";
/// The verb of a `PutElection` that took effect. A refused one has the verb `election.put`.
const DONE: &str = "election.preferred";

/// One line of `regent audit export`.
#[derive(Debug, Deserialize)]
pub(crate) struct Record {
    number: u64,
    revision: u64,
    incarnation: u64,
    at_ms: u64,
    who: String,
    what: String,
    resource: String,
    why: String,
    outcome: String,
    before: String,
    hash: String,
}

impl Record {
    /// The hash of its fields. `None`: its link is not hexadecimal.
    fn computed_hash(&self) -> Option<String> {
        let mut hasher = Sha256::new_with_prefix("regent audit record 1");
        for number in [self.number, self.revision, self.incarnation, self.at_ms] {
            hasher.update(number.to_be_bytes());
        }
        for text in [&self.who, &self.what, &self.resource, &self.why, &self.outcome] {
            hasher.update((text.len() as u64).to_be_bytes());
            hasher.update(text);
        }
        for at in (0..self.before.len()).step_by(2) {
            hasher.update([u8::from_str_radix(self.before.get(at..at + 2)?, 16).ok()?]);
        }
        Some(hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
    }
}

pub(crate) fn check(calls: &[Call<'_>], chain: Option<&[Record]>, tally: &mut Tally) {
    for call in calls.iter().filter(|call| call.end.f == "export" && call.outcome() == Kind::Fail) {
        let text = format!("The product refused its own chain: {}", call.end.error);
        tally.find("verify-refused", &[*call], text);
    }
    let export = calls.iter().rfind(|call| call.is_ok("export"));
    let Some((export, chain)) = export.zip(chain) else {
        return tally.gap("The run has no complete export of the audit chain.".to_owned());
    };
    tally.count("records", chain.len());
    if export.end.value != json!(chain.len()) {
        let (written, read) = (&export.end.value, chain.len());
        tally.gap(format!("The export had {written} records, and its file has {read}."));
    }
    check_chain(chain, export, tally);
    let done = group(chain.iter().filter(|record| record.what == DONE), |it| it.resource.as_str());
    let mut compared = 0;
    // A change that ended during the export may or may not be in it.
    for change in calls.iter().filter(|call| call.end.f == "change") {
        if change.outcome() != Kind::Ok || change.end.time <= export.invoke.time {
            check_change(change, chain, &done, tally);
            compared += 1;
        }
    }
    tally.count("compared", compared);
}

fn check_chain(chain: &[Record], export: &Call<'_>, tally: &mut Tally) {
    let zeros = "0".repeat(64);
    let mut before = chain.first().filter(|first| first.number <= 1).map(|_| (0, &zeros));
    for record in chain {
        let number = record.number;
        if record.computed_hash().as_ref() != Some(&record.hash) {
            let text = format!("The fields of record {number} do not give its hash.");
            tally.find("record-changed", &[*export], text);
        }
        if let Some((last, hash)) = before
            && (number.checked_sub(1) != Some(last) || record.before != *hash)
        {
            let text =
                format!("Record {number} stands after record {last}, and does not link to it.");
            tally.find("chain-broken", &[*export], text);
        }
        before = Some((number, &record.hash));
    }
}

fn check_change(
    change: &Call<'_>,
    chain: &[Record],
    done: &BTreeMap<&str, Vec<&Record>>,
    tally: &mut Tally,
) {
    let Some(name) = change.end.value["name"].as_str().or(change.invoke.value["name"].as_str())
    else {
        return tally.lacks(change, "a name");
    };
    let records = done.get(name).map_or(&[][..], Vec::as_slice);
    if let [first, second, ..] = records {
        let (first, second) = (first.number, second.number);
        let text = format!("The change of {name} is in both record {first} and record {second}.");
        tally.find("change-repeated", &[*change], text);
    }
    if let (Kind::Fail, Some(record)) = (change.outcome(), records.first()) {
        let text =
            format!("The change of {name} was refused, but record {} has it.", record.number);
        tally.find("refused-change", &[*change], text);
    }
    if change.outcome() != Kind::Ok {
        return;
    }
    let Some(revision) = change.end.value["revision"].as_u64() else {
        return tally.lacks(change, "a revision");
    };
    if records.iter().any(|record| record.revision == revision) {
        return;
    }
    let is_covered =
        chain.first().is_some_and(|first| first.number <= 1 || first.revision <= revision)
            && chain.last().is_some_and(|last| revision <= last.revision);
    if is_covered || !records.is_empty() {
        let text =
            format!("The chain lacks the acknowledged change of {name} at revision {revision}.");
        tally.find(MISSING, &[*change], text);
    } else {
        tally.gap(format!("The export does not reach revision {revision}, the change of {name}."));
    }
}

/// Renames an acknowledged change, so that the chain lacks it.
pub(crate) fn plant(calls: &[Call<'_>]) -> Plant {
    let change = calls.iter().find(|call| call.is_ok("change") && call.end.value.is_object());
    let line = change.map(|call| edited(call, |line| line.value["name"] = json!("(planted)")));
    Plant {
        what: "a change without a record",
        rules: &[MISSING],
        lines: line.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_a_record_that_the_product_exported_is_computed_again() {
        let record = json!({
            "number": 2, "revision": 6, "incarnation": 1, "at_ms": 1_700_000_000_002u64,
            "who": "admin/root", "what": "services.write", "resource": "orders",
            "why": "a \"test\"\n", "outcome": "done",
            "before": "1f952bad24ea4e7c8ab3483bef48c373833f61f63e7da5980d6b62f83460ef03",
            "hash": "8db890018b205d2ac6b96e97dc1a31b5d96e756a7b76e64ccc073839f75b202b",
        });
        let record: Record = serde_json::from_value(record).expect("it has all fields");
        assert_eq!(record.computed_hash(), Some(record.hash));
    }
}
