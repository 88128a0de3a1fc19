//! Patroni's `/config` endpoint, which shows the service's declaration under the keys of Patroni's
//! dynamic configuration.

use regent_core::spec::{LossBound, OnCoordinatorLoss, OnTooFewSyncStandbys, ReplicationMode};
use regent_rpc::convert::agent::Instruction;
use serde_json::{Value, json};

/// True if a setting is safe to show, because it is a number, a size, a duration or a known
/// keyword. Any other text may contain a password.
fn is_safe_to_show(name: &str, value: &str) -> bool {
    const WORDS: [&str; 8] = ["on", "off", "true", "false", "try", "always", "replica", "logical"];
    const UNITS: [&str; 12] = ["", "B", "kB", "MB", "GB", "TB", "us", "ms", "s", "min", "h", "d"];
    let unit = value.trim_start_matches(|c: char| c.is_ascii_digit() || "-.".contains(c));
    // Hide all settings of extensions, because one may hold a numeric secret key.
    !name.contains('.')
        && (WORDS.contains(&value) || unit.len() < value.len() && UNITS.contains(&unit.trim()))
}

pub fn config_json(instruction: &Instruction) -> Value {
    let (policy, is_quorum) =
        (&instruction.spec.policy, instruction.spec.policy.mode == ReplicationMode::Quorum);
    let parameters =
        instruction.settings.iter().flat_map(|it| &it.parameters).map(|(name, value)| {
            (
                name.clone(),
                Value::from(if is_safe_to_show(name, value) { value } else { "(hidden)" }),
            )
        });
    let parameters = Value::from_iter(parameters);
    let mut shown = json!({
        "ttl": policy.ttl_ms.div_ceil(1_000),
        "synchronous_mode": if is_quorum { "quorum".into() } else { Value::from(false) },
        "synchronous_mode_strict": is_quorum && policy.on_too_few_sync == OnTooFewSyncStandbys::Block,
        "synchronous_node_count": policy.sync_standbys,
        "failsafe_mode": policy.on_coordinator_loss == OnCoordinatorLoss::Hold,
        "postgresql": { "use_pg_rewind": true, "use_slots": true, "parameters": parameters },
        // Monitors hash the response. Including the revision lets them notice a change of a hidden
        // value too.
        "regent": { "revision": instruction.policy_revision.0 },
    });
    if policy.loss_bound.max_bytes != LossBound::UNLIMITED_BYTES {
        shown["maximum_lag_on_failover"] = policy.loss_bound.max_bytes.into();
    }
    if instruction.paused.is_some() {
        shown["pause"] = true.into();
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_and_switches_are_shown() {
        for value in ["100", "-1", "0.9", "4GB", "30 min", "on"] {
            assert!(is_safe_to_show("work_mem", value), "{value}");
        }
        for value in ["hunter2", "s", "1234secret", "cp %p /x", "password=1", ""] {
            assert!(!is_safe_to_show("archive_command", value), "{value}");
        }
        assert!(!is_safe_to_show("app.pin", "1234"));
    }
}
