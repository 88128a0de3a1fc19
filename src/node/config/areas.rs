//! What a node's file says about disasters: what the voters must survive, and the site's hooks.

use std::path::Path;
use std::time::Duration;

use regent_core::decide::voters::check_majority_survives;
use regent_core::id::Locality;
use regent_core::spec::SurvivalTarget;
use regent_rpc::hook::can_run;
use serde::{Deserialize, Serialize};

use super::NodeConfig;

/// An instance gets no role while its fence hook may run, so that time has an end: ten minutes.
const MAX_TIMEOUT_MS: u64 = 600_000;

/// The area whose loss must leave a majority of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VoterSurvivalGoal {
    /// Any one zone.
    Zone,
    /// Any one region.
    Region,
}

impl From<VoterSurvivalGoal> for SurvivalTarget {
    fn from(goal: VoterSurvivalGoal) -> Self {
        match goal {
            VoterSurvivalGoal::Zone => Self::Zone,
            VoterSurvivalGoal::Region => Self::Region,
        }
    }
}

/// Programs with their arguments; empty: none. They stand in the node's own file, so that no certificate
/// can make a node run a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Hooks {
    /// Announces an open question.
    pub question: Vec<String>,
    /// Switches the host of an old primary off.
    pub fence: Vec<String>,
    /// After this time a hook is ended, and has failed.
    pub timeout_ms: u64,
}

impl Default for Hooks {
    fn default() -> Self {
        Self { question: Vec::new(), fence: Vec::new(), timeout_ms: 30_000 }
    }
}

impl Hooks {
    /// `timeout_ms`.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl NodeConfig {
    pub(super) fn check_hooks_and_survival(&self, bad: &mut impl FnMut(&str, String, &str)) {
        for (field, words) in
            [("hooks.question", &self.hooks.question), ("hooks.fence", &self.hooks.fence)]
        {
            if let Some(program) = words.first().filter(|program| !can_run(Path::new(program))) {
                bad(
                    field,
                    format!("{program:?} cannot be executed"),
                    "specify the absolute path of an executable file",
                );
            }
        }
        if !(1..=MAX_TIMEOUT_MS).contains(&self.hooks.timeout_ms) {
            bad(
                "hooks.timeout_ms",
                format!("it is {}", self.hooks.timeout_ms),
                "use a value from 1 to 600000",
            );
        }
        // The list says nothing about the members of a cluster that has begun.
        let places: Vec<Locality> =
            self.initial_members.iter().map(|one| one.locality.clone().into()).collect();
        if let Some(goal) = self.coordinators_survive.filter(|_| !self.raft_dir().exists())
            && let Err(why) = check_majority_survives(goal.into(), places.iter())
        {
            bad(
                "coordinators_survive",
                why,
                "spread initial_members over three locations, as 1 + 1 + 1 or 2 + 2 + 1",
            );
        }
    }
}
