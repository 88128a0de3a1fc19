//! Defines `spec.upgrade` of the `Postgres` resource, which requests one step of a PostgreSQL major
//! version upgrade.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Prefix of the reason of every cutover that `spec.upgrade` starts. The operator recognizes its
/// own upgrades by this prefix.
pub const UPGRADE_REASON_PREFIX: &str = "spec.upgrade: ";

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Upgrade {
    /// The new major version. spec.image must have both versions until the step discard has run.
    #[schemars(range(min = 14, max = 99))]
    pub to: i32,
    /// rehearse upgrades a copy, and removes it. run upgrades the service, and keeps the old data.
    /// back returns to that data, and discards all later commits. discard removes the kept data.
    pub step: Stage,
    /// logical pauses writes for seconds. physical pauses them until the standbys are cloned again.
    #[serde(default)]
    pub way: Way,
    /// Raise it to repeat a step.
    #[serde(default)]
    pub attempt: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    Rehearse,
    Run,
    Back,
    Discard,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Way {
    #[default]
    Logical,
    Physical,
}

impl Upgrade {
    pub fn needs_logical_wal(&self) -> bool {
        self.way == Way::Logical && matches!(self.step, Stage::Rehearse | Stage::Run)
    }

    pub fn cutover_reason(&self) -> String {
        let Self { to, step, way, attempt } = self;
        format!("{UPGRADE_REASON_PREFIX}{step:?} {to}, {way:?}, attempt {attempt}, ").to_lowercase()
    }
}
