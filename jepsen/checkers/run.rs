//! Checks each history in a run's directory, first as recorded and then with deliberately injected
//! errors. The directory is never modified.

use std::path::Path;

use crate::call::{Call, acknowledged, pair};
use crate::epochs::Terms;
use crate::history::{Op, ReadError, Workload};
use crate::plant::Plant;
use crate::promises::Promises;
use crate::tally::Tally;
use crate::verdict::Check;
use crate::{append, audit, bank, election, epochs, read, routes, watch};

/// What checkers need besides their own history.
#[derive(Default)]
pub(crate) struct Run {
    pub promises: Promises,
    /// The epochs in which `append` had acknowledged writes.
    pub terms: Terms,
    /// The exported audit chain, if the run has one.
    pub chain: Option<Vec<audit::Record>>,
}

/// Checks each workload that has a history in `dir`, in the order of [`Workload::ALL`].
///
/// # Errors
/// `promises.json` is missing, or a file is unreadable or malformed.
pub fn check_dir(dir: &Path) -> Result<Vec<Check>, ReadError> {
    let promises = read::promises(&dir.join("promises.json"))?;
    let export = dir.join("audit-export.jsonl");
    let chain = export.exists().then(|| read::lines(&export)).transpose()?;
    let mut run = Run { promises, terms: Terms::default(), chain };
    let mut checks = Vec::new();
    for workload in Workload::ALL {
        let path = dir.join(format!("{}.jsonl", workload.name()));
        if !path.exists() {
            continue;
        }
        let mut ops = read::read(&path)?;
        if workload == Workload::Append {
            run.terms = Terms::of(&append::writes(&pair(&ops)));
        }
        checks.push(run.check(workload, &mut ops));
    }
    Ok(checks)
}

impl Run {
    /// Checks one history and its planted errors. The history is unchanged afterwards.
    pub fn check(&self, workload: Workload, ops: &mut [Op]) -> Check {
        let mut tally = self.judge(workload, &pair(ops));
        // A checker that objects to the recorded history has shown that it is not blind.
        let mut all_found = true;
        if tally.check.findings.is_empty() {
            for plant in self.plants(workload, &pair(ops)) {
                if let Some(gap) = self.try_plant(plant, ops, &tally) {
                    tally.gap(gap);
                    all_found = false;
                }
            }
        }
        tally.count("planted_found", u64::from(all_found));
        tally.check
    }

    /// The gap, unless the checker objects to the planted error.
    fn try_plant(&self, mut plant: Plant, ops: &mut [Op], recorded: &Tally) -> Option<String> {
        if plant.lines.is_empty() {
            return Some(format!("The history is too thin to plant {}.", plant.what));
        }
        plant.toggle(ops);
        let planted = self.judge(recorded.check.workload, &pair(ops));
        plant.toggle(ops);
        let objects = plant.rules.iter().any(|rule| planted.cases(rule) > recorded.cases(rule));
        (!objects).then(|| format!("The checker missed a planted error: {}.", plant.what))
    }

    fn judge(&self, workload: Workload, calls: &[Call<'_>]) -> Tally {
        let mut tally = Tally::new(workload);
        tally.count_outcomes(calls);
        let (promises, to) = (&self.promises, &mut tally);
        match workload {
            Workload::Append => append::check(calls, promises, to),
            Workload::Bank => bank::check(calls, promises, to),
            Workload::Lease => epochs::check_leases(&acknowledged(calls, "held"), promises, to),
            Workload::Resource => epochs::check_order(&acknowledged(calls, "write"), promises, to),
            Workload::Election => election::check(calls, promises, to),
            Workload::Watch => watch::check(calls, to),
            Workload::Routes => routes::check(calls, &self.terms, promises, to),
            Workload::Audit => audit::check(calls, self.chain.as_deref(), to),
        }
        tally
    }

    fn plants(&self, workload: Workload, calls: &[Call<'_>]) -> Vec<Plant> {
        let promises = &self.promises;
        match workload {
            Workload::Append => append::plants(calls, promises),
            Workload::Bank => bank::plants(calls, promises),
            Workload::Lease => vec![epochs::plant(&acknowledged(calls, "held"), promises)],
            Workload::Resource => vec![epochs::plant(&acknowledged(calls, "write"), promises)],
            Workload::Election => vec![election::plant(calls, promises)],
            Workload::Watch => vec![watch::plant(calls)],
            Workload::Routes => routes::plants(calls, &self.terms, promises),
            Workload::Audit => vec![audit::plant(calls)],
        }
    }
}
