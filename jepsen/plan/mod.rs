//! Defines a test plan (`plan.json`), which describes the test cluster of a run and its rounds of
//! faults. Each round begins with a healthy cluster, so a plan identifies targets by their roles at
//! that moment and measures times from that moment. Two runs of the same plan differ, because real
//! processes are not deterministic.

mod draw;
mod fault;
pub mod shrink;

use std::collections::BTreeSet;
use std::path::Path;

use regent_checkers::Workload;
use regent_report::records::{self, FORMAT};
use regent_report::{Ceilings, Floors};
use serde::{Deserialize, Serialize};

pub use draw::{Wish, draw};
pub use fault::{Act, Answers, Certificate, Family, Fault, INSIDE_PROMOTE, Part, Role};

use crate::error::{Result, fail};

/// Its file in the directory of a run.
pub const FILE: &str = "plan.json";

/// One plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plan {
    pub format: u32,
    pub name: String,
    /// The kind of bug that it looks for.
    pub about: String,
    /// The seed that it was drawn from; 0: a person wrote it.
    pub seed: u64,
    /// The rules that a run of it must miss when they are left out.
    pub finds: Vec<String>,
    pub layout: Layout,
    pub mode: Mode,
    /// The lease of the primary.
    pub ttl_ms: u64,
    /// In lease mode: the primary goes on without the nodes (K7). Quorum mode always does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hold: bool,
    /// In the layout `regions`: the other region has three standbys, and one of them is their relay (D20).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub relays: bool,
    pub holders: Holders,
    /// All machines begin with the previous release.
    pub previous: bool,
    /// Stored runs have this key. It is read and ignored.
    #[serde(skip_serializing)]
    pub spares_previous: bool,
    /// Clocks leave the assumption A1.
    pub beyond_clocks: bool,
    /// Workloads that do not run.
    pub without: BTreeSet<Workload>,
    /// No round begins after so many seconds of faults, once the floors are met. 0: all rounds run.
    pub seconds: u64,
    pub floors: Floors,
    #[serde(skip_serializing_if = "Ceilings::is_empty")]
    pub ceilings: Ceilings,
    pub rounds: Vec<Vec<Act>>,
}

/// The machines of a lab.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// Three nodes and three instances, in three zones
    #[default]
    Zones,
    /// Three regions, 40 ms apart. Only the three instances of the first may be primary, and not the fourth
    Regions,
    /// An active-active pair of two services, with three instances each
    Sites,
    /// Three nodes and three servers of Valkey or Redis, in three zones and in lease mode
    Valkey,
}

/// How commits are replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// A commit waits for a standby
    #[default]
    Quorum,
    /// Replication is asynchronous
    Lease,
}

impl Mode {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Lease => "lease",
        }
    }
}

/// The holders of the workload `lease`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(default, deny_unknown_fields)]
pub struct Holders {
    #[arg(long)]
    pub ttl_ms: u64,
    /// How long an act of a holder may take.
    #[arg(long)]
    pub budget_ms: u64,
    /// A holder resigns after about this long.
    #[arg(long)]
    pub tenure_ms: u64,
}

impl Default for Holders {
    fn default() -> Self {
        Self { ttl_ms: 3_000, budget_ms: 700, tenure_ms: 8_000 }
    }
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            format: FORMAT,
            name: String::new(),
            about: String::new(),
            seed: 0,
            finds: Vec::new(),
            layout: Layout::Zones,
            mode: Mode::Quorum,
            ttl_ms: 3_000,
            hold: false,
            relays: false,
            holders: Holders::default(),
            previous: false,
            spares_previous: false,
            beyond_clocks: false,
            without: BTreeSet::new(),
            seconds: 0,
            floors: Floors::default(),
            ceilings: Ceilings::default(),
            rounds: Vec::new(),
        }
    }
}

impl Plan {
    /// Reads a plan's file, or the plan of a run's directory. A plan without a name gets the name of
    /// its file.
    pub fn read(path: &Path) -> Result<Self> {
        let file = if path.is_dir() { path.join(FILE) } else { path.to_owned() };
        let mut plan: Self = records::read(&file)?;
        if plan.format > FORMAT {
            return Err(records::FileError::Format { path: file, found: plan.format }.into());
        }
        if plan.name.is_empty() {
            plan.name = file.file_stem().unwrap_or_default().display().to_string();
        }
        if let Some(rule) =
            plan.finds.iter().find(|it| regent_core::mutant::Mutant::from_name(it).is_none())
        {
            return fail(format!("{} names the rule {rule}, which does not exist", file.display()));
        }
        Ok(plan)
    }

    /// All plans of a folder, by name.
    pub fn all_in(folder: &Path) -> Result<Vec<Self>> {
        let entries = std::fs::read_dir(folder).map_err(records::of(folder))?;
        let files: BTreeSet<_> = entries.flatten().map(|entry| entry.path()).collect();
        files.iter().map(|file| Self::read(file)).collect()
    }

    /// Whether one of its faults is of this family.
    pub fn has(&self, family: Family) -> bool {
        self.rounds.iter().flatten().any(|act| act.fault.families().any(|one| one == family))
    }

    /// Whether its faults need the switches of a test build.
    pub fn needs_test_build(&self) -> bool {
        Family::OF_TEST_BUILDS.into_iter().any(|family| self.has(family))
    }

    /// Whether it runs this workload.
    pub fn runs(&self, workload: Workload) -> bool {
        let is_unfit = matches!(
            (self.layout, workload),
            (Layout::Sites, Workload::Bank | Workload::Routes) | (Layout::Valkey, Workload::Bank)
        );
        !self.without.contains(&workload) && !is_unfit
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_named_plan_parses_and_describes_what_it_tests() {
        let plans = Plan::all_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("plans")).unwrap();
        assert!(plans.len() >= 11);
        for plan in plans {
            assert!(plan.about.ends_with('.') && !plan.rounds.is_empty(), "{}", plan.name);
            let again: Plan = serde_json::from_value(serde_json::to_value(&plan).unwrap()).unwrap();
            assert_eq!(again, plan);
        }
    }
}
