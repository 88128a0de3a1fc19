//! Coordinator settings for disasters: the outage that the voters must survive, and the hook
//! programs for approval requests and fencing.

use std::path::Path;
use std::time::Duration;

use regent_core::decide::voters::check_majority_survives;
use regent_core::id::Locality;
use regent_core::spec::SurvivalTarget;
use regent_rpc::hook::is_absolute_executable;
use serde::{Deserialize, Serialize};

use super::NodeConfig;

/// Upper limit for the hook timeout, ten minutes. It is needed because an instance gets no role
/// while its fence hook may still run.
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

/// Hook commands, each a program with its arguments, or empty for none. They are set only in the
/// coordinator's local file, so that no API client can make a coordinator run a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Hooks {
    /// Command that announces an open approval request.
    pub question: Vec<String>,
    /// Command that powers off the host of an old primary.
    pub fence: Vec<String>,
    /// A hook that runs longer than this is killed and counts as failed.
    pub timeout_ms: u64,
}

impl Default for Hooks {
    fn default() -> Self {
        Self { question: Vec::new(), fence: Vec::new(), timeout_ms: 30_000 }
    }
}

impl Hooks {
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
            if let Some(program) =
                words.first().filter(|program| !is_absolute_executable(Path::new(program)))
            {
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
        // Check `initial_members` only before the first start, because the membership may have
        // changed since.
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
