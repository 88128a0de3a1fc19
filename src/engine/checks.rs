//! Types that describe configuration and health problems, which the engine detects before they can
//! break a start, a reload or a role change.

use std::fmt;

/// A setting that a standby needs to be at least as high as on its primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbySettingMinimum {
    pub setting: &'static str,
    /// The value on this instance.
    pub current: u64,
    /// The minimum value that replaying the WAL requires.
    pub required: u64,
}

impl fmt::Display for StandbySettingMinimum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setting, current, required } = self;
        write!(f, "{setting} is {current} but must be at least {required}")
    }
}

/// Formats the requirements as a comma-separated list.
pub fn format_requirements(demands: &[StandbySettingMinimum]) -> String {
    demands.iter().map(StandbySettingMinimum::to_string).collect::<Vec<_>>().join(", ")
}

/// The state of WAL replay on a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WalReplayState {
    /// Replay is running, or the server is not a standby.
    #[default]
    GoesOn,
    /// An operator paused replay.
    Paused,
    /// The server paused replay because these settings are too low, and would shut down if replay
    /// were resumed. It must be restarted with higher settings.
    TooLow(Vec<StandbySettingMinimum>),
}

/// A changed setting that takes effect only after a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRestartSetting {
    pub name: String,
    pub current_value: String,
    pub value_after_restart: String,
    /// The unit of both values, such as `8kB`, or empty if they have none.
    pub unit: String,
    /// True if the restart lowers a setting that must be at least as high on standbys as on the
    /// primary.
    pub lowers: bool,
}

impl fmt::Display for PendingRestartSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, current_value, value_after_restart, unit, .. } = self;
        let unit = if unit.is_empty() { String::new() } else { format!(" x {unit}") };
        let [current_value, value_after_restart] =
            [current_value, value_after_restart].map(|it| if it.is_empty() { "empty" } else { it });
        write!(
            f,
            "{name} is {current_value}{unit} now, and will be {value_after_restart}{unit} after a restart"
        )
    }
}

/// The problems found in a configuration, each described in one sentence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigReview {
    /// Access rules that the server refuses or never applies.
    pub access: Vec<String>,
    /// Reasons why some or all clients could not log in if this instance were the primary.
    pub client_lockouts: Vec<String>,
    /// Other problems with settings, certificates or passwords that would break a start, a reload
    /// or a connection from another instance.
    pub faults: Vec<String>,
    /// True if the server rejects its whole configuration, so that reloads may have no effect until
    /// it is corrected.
    pub is_config_rejected: bool,
    /// Settings that are too low to replay this instance's WAL. The agent starts a standby with
    /// higher values anyway.
    pub too_low_settings: Vec<StandbySettingMinimum>,
    /// Settings that the agent overrides, because they would let the server act without a decision
    /// in the Raft log.
    pub ignored: Vec<String>,
    /// The warning about a version of PostgreSQL that is newer than the tested ones.
    pub untested: Option<String>,
}

impl ConfigReview {
    /// Everything that has to be corrected, without repetition.
    pub fn errors(&self) -> Vec<&str> {
        let mut all: Vec<&str> = Vec::new();
        for one in self.access.iter().chain(&self.client_lockouts).chain(&self.faults) {
            if !all.contains(&one.as_str()) {
                all.push(one);
            }
        }
        all
    }
}

/// Problems that an application would encounter on an instance, each described in one sentence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseHealth {
    /// Reasons why a login would fail.
    pub login_failures: Vec<String>,
    /// Collations and extensions on this host that differ from what the data expects.
    pub mismatches: Vec<String>,
    /// Databases that will soon refuse writes to prevent wraparound.
    pub wraparound: Vec<String>,
    /// Databases whose new sessions are read-only by default.
    pub read_only: Vec<String>,
}

/// Why a trial login to another instance has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerLoginFailure {
    /// True if the other host did not respond.
    pub is_silent: bool,
    /// The error message.
    pub why: String,
}
