//! Checks the `bank` workload: every read of all accounts must show the same accounts and the same
//! total. Individual balances are not compared with the transfers, because lease mode may lose
//! whole transfers. A partially applied transfer changes the total, so it is detected in both lease
//! mode and quorum mode.

use serde_json::{Map, Value};

use crate::call::{Call, acknowledged, group};
use crate::epochs;
use crate::plant::{Plant, edited};
use crate::promises::Promises;
use crate::tally::Tally;

const TOTAL: &str = "wrong-total";

pub(crate) fn check(calls: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    let transfers = acknowledged(calls, "transfer");
    epochs::check_order(&transfers, promises, tally);
    epochs::check_writers(&transfers, promises, tally);
    let reads = acknowledged(calls, "read");
    tally.count("transfers", transfers.len());
    tally.count("reads", reads.len());
    for reads in group(reads, Call::scope).values() {
        let mut first = None;
        for read in reads {
            let Some((accounts, total)) = balances(&read.end.value) else {
                tally.lacks(read, "the balances");
                continue;
            };
            let (at, expected) = (&read.end.at, promises.bank_total);
            if total != i128::from(expected) {
                let text =
                    format!("The accounts on {at} add up to {total}, and not to {expected}.");
                tally.find(TOTAL, &[*read], text);
            }
            let (earlier, known) = *first.get_or_insert((*read, accounts));
            if known.len() != accounts.len() || !known.keys().all(|id| accounts.contains_key(id)) {
                let text = format!("A read on {at} shows other accounts than the first read.");
                tally.find("accounts-differ", &[earlier, *read], text);
            }
        }
    }
}

/// The accounts of a read, and their total.
fn balances(value: &Value) -> Option<(&Map<String, Value>, i128)> {
    let accounts = value.as_object()?;
    let total: Option<i128> = accounts.values().map(|it| it.as_i64().map(i128::from)).sum();
    Some((accounts, total?))
}

pub(crate) fn plants(calls: &[Call<'_>], promises: &Promises) -> Vec<Plant> {
    let halve = |read: &Call<'_>| {
        let (account, balance) = read.end.value.as_object()?.iter().next()?;
        let balance = balance.as_i64()?.wrapping_sub(1);
        Some(edited(read, |line| line.value[account] = balance.into()))
    };
    let lines = acknowledged(calls, "read").last().and_then(halve).into_iter().collect();
    let half = Plant { what: "half of a transfer", rules: &[TOTAL], lines };
    vec![half, epochs::plant(&acknowledged(calls, "transfer"), promises)]
}
