//! Lists the driver contract checks and runs them in order. Each check builds on the state left by
//! the previous one, so the first failure ends the run.

use std::pin::Pin;
use std::time::Duration;

use serde_json::Value;

use super::instance::{CheckResult, TestInstance};
use super::scenario::CheckScenario;

/// Specifies the driver to check, its settings and the timeout.
#[derive(Clone, Debug)]
pub struct CheckOptions {
    pub command: Vec<String>,
    /// The `settings` value sent in each `hello` call.
    pub settings: Value,
    /// Timeout for each driver call, and for each wait for a server.
    pub timeout: Duration,
}

/// One rule of the driver contract that `regent driver check` tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContractCheck {
    /// Stable, machine-readable identifier of the check.
    pub name: &'static str,
    pub rule: &'static str,
}

/// The reason why a run of the driver checks failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckFailure {
    #[error("cannot create a temporary directory or find a free port")]
    Setup(#[from] std::io::Error),
    #[error("the driver fails the check {}: {why}", check.name)]
    Broken { check: ContractCheck, why: String },
}

type CheckFn = fn(&mut CheckScenario) -> Pin<Box<dyn Future<Output = CheckResult> + Send + '_>>;

/// Builds the table of checks. Each row has the name that users and scripts see, the method of
/// [`CheckScenario`] that implements the check, and the rule that it tests.
macro_rules! checks {
    ($($name:literal => $method:ident: $rule:literal,)*) => {
        &[$((ContractCheck { name: $name, rule: $rule }, |scenario| Box::pin(scenario.$method()))),*]
    };
}

const CHECKS: &[(ContractCheck, CheckFn)] = checks! {
    "hello" => check_hello:
        "the driver answers hello, and reports that no server is running",
    "closed_start" => check_start_rejects_clients:
        "a new server is empty, has no upstream, and refuses clients",
    "read_only_start" => check_read_only_start:
        "a new server refuses writes, even when it admits clients",
    "promote" => check_promote:
        "a promotion leaves the server closed to clients, and can be repeated",
    "moving_end" => check_position_advances:
        "every write and every sync advances the end position, even without standbys",
    "follow" => check_follow:
        "an empty standby gets all data, streams, and refuses writes",
    "replace_delete" => check_replace_and_delete:
        "standbys also apply a write that replaces a value or deletes a key",
    "takeover" => check_takeover:
        "a new driver process and a repeated follow change nothing",
    "frozen_server" => check_frozen_server:
        "the driver answers in time while a server is suspended",
    "silent_primary" => check_silent_primary:
        "silent_ms shows that a standby no longer hears from a suspended primary",
    "silent_standby" => check_silent_standby:
        "a primary stops listing a suspended standby in streams",
    "detach" => check_detach:
        "a detached standby receives nothing, and its position matches its data",
    "switchover" => check_switchover:
        "closing to clients ends their sessions, keeps replication, and loses no write",
    "crash" => check_crash:
        "a killed primary restarts closed and read-only, and reports no wrong position",
    "at_least" => check_promote_min_position:
        "a server refuses a promotion if it does not have the required position",
    "new_history" => check_new_history:
        "a promotion starts a new history at or after the old end",
    "discard" => check_discard:
        "a standby beyond the fork point loses its extra writes, and streams",
    "shutdown" => check_shutdown:
        "SIGTERM stops a primary, and it restarts closed and read-only",
    "failover" => check_failover:
        "a standby follows the next primary without discard",
};

/// Runs all checks, and calls `passed` after each. Dropping the future kills the servers and the drivers.
pub async fn run(
    options: &CheckOptions,
    passed: &mut (dyn FnMut(ContractCheck) + Send),
) -> Result<(), CheckFailure> {
    let instance =
        |name| TestInstance::new(name, &options.command, &options.settings, options.timeout);
    let mut walk =
        CheckScenario::new([instance("a")?, instance("b")?, instance("c")?], options.timeout);
    let mut outcome = Ok(());
    for &(check, step) in CHECKS {
        if let Err(why) = step(&mut walk).await {
            outcome = Err(CheckFailure::Broken { check, why });
            break;
        }
        passed(check);
    }
    walk.stop_drivers().await;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_lists_each_check() {
        let guide = include_str!("../../../docs/drivers.md");
        for (ContractCheck { name, rule }, _) in CHECKS {
            assert!(guide.contains(&format!("| `{name}` | {rule} |")), "{name}");
        }
    }
}
