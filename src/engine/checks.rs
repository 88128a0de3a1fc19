//! What can be found wrong with a configuration before a start, a reload or a role change needs it.

use std::fmt;

/// A setting that a standby needs to be at least as high as on its primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRequirement {
    /// Its name.
    pub setting: &'static str,
    /// The value here.
    pub current: u64,
    /// The least that the WAL demands.
    pub required: u64,
}

impl fmt::Display for SettingRequirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setting, current, required } = self;
        write!(f, "{setting} is {current} but must be at least {required}")
    }
}

/// Several of them, for a sentence.
pub fn format_requirements(demands: &[SettingRequirement]) -> String {
    demands.iter().map(SettingRequirement::to_string).collect::<Vec<_>>().join(", ")
}

/// Whether a standby replays what it receives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WalReplayState {
    /// It does; or the server is no standby.
    #[default]
    GoesOn,
    /// An operator paused it.
    Paused,
    /// The server paused it, because these settings are too low. If replay was resumed now, the
    /// server would shut down. It goes on only after a start with higher settings.
    TooLow(Vec<SettingRequirement>),
}

/// A setting that waits for a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRestartSetting {
    /// Its name.
    pub name: String,
    /// The value that is in force.
    pub current_value: String,
    /// The value after a restart.
    pub value_after_restart: String,
    /// What both count, such as `8kB`; empty: nothing.
    pub unit: String,
    /// The restart lowers it, and standbys need it at least as high as the primary.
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

/// The faults of a configuration, one sentence each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigReview {
    /// Access rules that the server refuses or never applies.
    pub access: Vec<String>,
    /// Why clients, or some of them, could not get in if this were the primary.
    pub client_lockouts: Vec<String>,
    /// What else a start, a reload or another instance would refuse: settings, certificates, passwords.
    pub faults: Vec<String>,
    /// The server refuses its configuration as a whole: it may read no change of it until that is
    /// corrected.
    pub is_config_rejected: bool,
    /// Settings that are too low for the WAL here. A standby is started with higher ones all the same.
    pub too_low_settings: Vec<SettingRequirement>,
    /// Settings that the agent overrides, because the server would act without the log.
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

/// What the application would meet on an instance, one sentence each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseHealth {
    /// Why a login would fail.
    pub login_failures: Vec<String>,
    /// Collations and extensions that this host has otherwise than the data expects.
    pub mismatches: Vec<String>,
    /// Databases that will refuse writes soon.
    pub wraparound: Vec<String>,
    /// Databases whose new sessions are read-only by default.
    pub read_only: Vec<String>,
}

/// Why a trial login to another instance has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFault {
    /// The other host has not answered.
    pub is_silent: bool,
    /// The error.
    pub why: String,
}
