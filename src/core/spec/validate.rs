//! Validates a service declaration. All errors are reported at once, each with its field's path in
//! the TOML file, the problem and the fix.
//!
//! The result must be the same on every replica, so it depends only on the declaration and on
//! replicated settings.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    AwaitRouters, EngineKind, InstanceSpec, LossBound, OnLossBoundViolation, OnLoweredSyncSettings,
    OnTooFewSyncStandbys, Policy, ReplicationMode, ServiceSpec, SpecError, SyncStandbyScope,
    TopologyKind,
};
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_PARTITIONS, MAX_TEXT_BYTES, MAX_TTL_MS};
use crate::reason;
use crate::reason::Reason;
use crate::state::version::{DISASTER_RECOVERY_LEVEL, FEATURE_LEVEL};
use crate::timing::{RaftTimingProfile, TtlRequest};

/// The time that the lease timing budget (C6) assumes an agent needs to stop PostgreSQL, unless the
/// agent's own measurements show more.
const FENCE_BUDGET_MS: u64 = 250;
/// The upper limit for `restart_grace_ms`. After an hour the service is clearly down.
const MAX_RESTART_GRACE_MS: u64 = 3_600_000;
/// The upper limit for `failover_cooldown_ms`: one week. To disable automatic failovers, pause the
/// service instead.
const MAX_COOLDOWN_MS: u64 = 604_800_000;
/// The upper limit for waiting for routers, so that a dead router cannot block a requested role
/// change.
const MAX_AWAIT_ROUTERS_MS: u64 = 60_000;
/// Maximum length of a DNS host name.
const MAX_HOST_BYTES: usize = 253;

/// Collects the errors or warnings found in a declaration.
#[derive(Default)]
pub(super) struct ValidationErrors(Vec<SpecError>);

impl ValidationErrors {
    pub(super) fn into_list(self) -> Vec<SpecError> {
        self.0
    }

    pub(super) fn add(
        &mut self,
        field: impl Into<String>,
        problem: impl Into<Reason>,
        fix: impl Into<Reason>,
    ) {
        self.0.push(SpecError { field: field.into(), problem: problem.into(), fix: fix.into() });
    }

    pub(super) fn check_text(&mut self, field: impl Into<String>, text: &str, most: usize) {
        if text.len() > most {
            self.add(
                field,
                reason!(too_many_bytes, byte_count = text.len()),
                reason!(fix_at_most, most),
            );
        } else if text.chars().any(char::is_control) {
            self.add(field, reason!(control_character), reason!(fix_printable));
        }
    }
}

impl ServiceSpec {
    /// Returns all errors in this declaration for a cluster with this timing profile.
    pub fn validate(&self, timing: &RaftTimingProfile) -> Vec<SpecError> {
        self.validate_at_feature_level(timing, FEATURE_LEVEL)
    }

    /// Like `validate`, for a cluster at feature level `level`.
    pub fn validate_at_feature_level(
        &self,
        timing: &RaftTimingProfile,
        level: u32,
    ) -> Vec<SpecError> {
        let mut problems = ValidationErrors::default();
        problems.check_text("description", &self.description, MAX_TEXT_BYTES);
        self.check_instances(&mut problems);
        self.check_partitions(&mut problems);
        self.check_engine(&mut problems);
        self.check_sync(level, &mut problems);
        self.check_times(timing, &mut problems);
        self.check_placement(level, &mut problems);
        self.check_approvals(&mut problems);
        self.check_weights(&mut problems);
        self.check_detection(&mut problems);
        self.check_verify(&mut problems);
        self.check_follow(&mut problems);
        let tags = &self.policy.tags;
        if tags.len() > crate::limits::MAX_SELECTOR_NAMES
            || tags.iter().any(|tag| crate::id::ServiceName::parse(tag).is_err())
        {
            problems.add("policy.tags", reason!(bad_tags), reason!(fix_tags));
        }
        // Skip the survival check if the instance list is invalid, because its errors would only
        // add noise.
        if problems.0.iter().all(|problem| !problem.field.starts_with("instances")) {
            self.check_survival(&mut problems);
        }
        problems.0
    }

    /// Returns warnings about settings that are allowed but probably unintended.
    pub fn warnings(&self) -> Vec<SpecError> {
        let mut warnings = ValidationErrors::default();
        let bound = &self.policy.loss_bound;
        match self.policy.mode {
            ReplicationMode::Quorum if self.policy.placement.hold_limit_ms > 0 => {}
            ReplicationMode::Quorum if bound.max_ms > 0 || bound.max_bytes > 0 => warnings.add(
                "policy.loss_bound",
                reason!(quorum_with_loss_bound),
                reason!(fix_zero_loss_bound),
            ),
            ReplicationMode::Lease if self.engine == EngineKind::Exec => {}
            ReplicationMode::Lease
                if bound.max_ms < LossBound::default_max_ms(self.policy.ttl_ms) =>
            {
                warnings.add(
                    "policy.loss_bound.max_ms",
                    reason!(loss_bound_too_low, max_ms = bound.max_ms),
                    reason!(
                        fix_loss_bound,
                        usual_ms = LossBound::default_max_ms(self.policy.ttl_ms),
                        outcome = if bound.on_violation == OnLossBoundViolation::Refuse {
                            reason!(be_refused)
                        } else {
                            reason!(wait)
                        }
                    ),
                )
            }
            _ => {}
        }
        if bound.on_violation == OnLossBoundViolation::Accept {
            warnings.add(
                "policy.loss_bound.on_violation",
                reason!(accepts_any_loss),
                reason!(fix_ask),
            );
        }
        if self.policy.mode == ReplicationMode::Quorum && self.instances.len() == 2 {
            warnings.add("instances", reason!(single_standby), reason!(fix_third_instance));
        }
        if self.engine == EngineKind::Driver && self.instances.len() <= 2 {
            let fix = reason!(fix_third_or_persistence);
            warnings.add("instances", reason!(copies_in_memory_few), fix);
        }
        self.warn_of_placement(&mut warnings);
        self.warn_of_survival(&mut warnings);
        warnings.0
    }

    fn check_instances(&self, problems: &mut ValidationErrors) {
        if self.instances.is_empty() {
            problems.add("instances", reason!(none_declared), reason!(fix_declare_one));
            return;
        }
        if self.instances.len() > MAX_INSTANCES {
            problems.add(
                "instances",
                reason!(there_are, found = self.instances.len()),
                reason!(fix_declare_at_most, most = MAX_INSTANCES),
            );
            return;
        }
        let (mut names, mut addresses) = (BTreeMap::new(), BTreeMap::new());
        for (at, instance) in self.instances.iter().enumerate() {
            if let Some(first) = names.insert(&instance.name, at) {
                problems.add(
                    format!("instances[{at}].name"),
                    reason!(instance_name_taken, name = instance.name.as_str(), first),
                    reason!(fix_own_name),
                );
            }
            if let Err(problem) = check_address(&instance.address) {
                problems.add(
                    format!("instances[{at}].address"),
                    reason!(about_quoted, subject = shorten(&instance.address), why = problem),
                    reason!(fix_address),
                );
            } else if let Some(first) = addresses.insert(&instance.address, at) {
                problems.add(
                    format!("instances[{at}].address"),
                    reason!(address_taken, address = instance.address, first),
                    reason!(fix_own_address),
                );
            }
            let parts = [
                ("region", &instance.locality.region),
                ("zone", &instance.locality.zone),
                ("host", &instance.locality.host),
            ];
            for (part, text) in parts {
                problems.check_text(
                    format!("instances[{at}].locality.{part}"),
                    text,
                    MAX_NAME_BYTES,
                );
            }
        }
        if self.instances.iter().all(|instance| !instance.is_promotable()) {
            problems.add("instances", reason!(all_priorities_zero), reason!(fix_priority));
        }
    }

    fn check_partitions(&self, problems: &mut ValidationErrors) {
        let count = self.partitions.len();
        match self.topology {
            TopologyKind::ActivePassive if count > 0 => problems.add(
                "partitions",
                reason!(partitions_not_allowed, count),
                reason!(fix_remove_partitions),
            ),
            TopologyKind::ActiveActive if count == 0 => problems.add(
                "partitions",
                reason!(partitions_needed),
                reason!(fix_declare_partitions),
            ),
            _ => {}
        }
        if count > MAX_PARTITIONS {
            problems.add(
                "partitions",
                reason!(there_are, found = count),
                reason!(fix_declare_at_most, most = MAX_PARTITIONS),
            );
            return;
        }
        let mut seen = BTreeSet::new();
        for (at, partition) in self.partitions.iter().enumerate() {
            if !seen.insert(partition) {
                problems.add(
                    format!("partitions[{at}]"),
                    reason!(declared_twice_quoted, name = partition.as_str()),
                    reason!(fix_remove_one),
                );
            }
        }
    }

    fn check_engine(&self, problems: &mut ValidationErrors) {
        if self.engine == EngineKind::Postgres {
            return;
        }
        if self.policy.mode == ReplicationMode::Quorum {
            problems.add("policy.mode", reason!(exec_cannot_prove), reason!(fix_exec_mode));
        }
        if self.policy.uses_witness_failsafe() {
            problems.add(
                "policy.on_coordinator_loss",
                reason!(exec_cannot_hold),
                reason!(fix_stop),
            );
        }
    }

    fn check_sync(&self, level: u32, problems: &mut ValidationErrors) {
        let Policy { mode, sync_standbys, min_sync_standbys, on_too_few_sync, .. } = self.policy;
        if mode == ReplicationMode::Lease {
            if sync_standbys > 0 || min_sync_standbys > 0 {
                let field = if sync_standbys > 0 { "sync_standbys" } else { "min_sync_standbys" };
                problems.add(
                    format!("policy.{field}"),
                    reason!(lease_mode_is_asynchronous),
                    reason!(fix_omit_or_quorum),
                );
            }
            if self.policy.uses_witness_failsafe() && level < DISASTER_RECOVERY_LEVEL {
                problems.add(
                    "policy.on_coordinator_loss",
                    reason!(lease_mode_cannot_hold),
                    reason!(fix_stop_or_quorum),
                );
            }
            if self.policy.on_lowered_sync == OnLoweredSyncSettings::Strict {
                problems.add(
                    "policy.on_lowered_sync",
                    reason!(lease_mode_cannot_be_strict),
                    reason!(fix_omit_or_quorum),
                );
            }
            if on_too_few_sync == OnTooFewSyncStandbys::Degrade {
                problems.add(
                    "policy.on_too_few_sync",
                    reason!(meaningless_in_lease_mode),
                    reason!(fix_omit_or_quorum),
                );
            }
            return;
        }
        let standbys = self.max_sync_candidates();
        if sync_standbys == 0 {
            problems.add(
                "policy.sync_standbys",
                reason!(quorum_without_standby),
                reason!(fix_one_or_lease),
            );
        } else if sync_standbys as usize > standbys {
            problems.add(
                "policy.sync_standbys",
                reason!(too_few_standbys, sync_standbys, standbys),
                match self.policy.placement.sync_scope {
                    SyncStandbyScope::Region => {
                        reason!(fix_more_in_region)
                    }
                    _ => reason!(fix_more_instances, count = u64::from(sync_standbys) + 1),
                },
            );
        }
        if min_sync_standbys == 0 {
            problems.add("policy.min_sync_standbys", reason!(zero_quorum), reason!(fix_min_sync));
        } else if min_sync_standbys > sync_standbys {
            problems.add(
                "policy.min_sync_standbys",
                reason!(min_above_sync, min_sync_standbys, sync_standbys),
                reason!(fix_lower_or_raise),
            );
        }
    }

    fn check_times(&self, timing: &RaftTimingProfile, problems: &mut ValidationErrors) {
        let Policy { ttl_ms, restart_grace_ms, failover_cooldown_ms, .. } = self.policy;
        if ttl_ms > MAX_TTL_MS {
            problems.add(
                "policy.ttl_ms",
                reason!(ttl_above_a_day, ttl_ms),
                reason!(fix_at_most, most = MAX_TTL_MS),
            );
        } else {
            let ask = TtlRequest::with_default_interval(ttl_ms, FENCE_BUDGET_MS);
            if !timing.allows_ttl(&ask) {
                problems.add(
                    "policy.ttl_ms",
                    reason!(
                        ttl_too_short_for_election,
                        ttl_ms,
                        terms = timing.explain_lease_budget(&ask)
                    ),
                    reason!(fix_at_least, least = timing.min_ttl_ms(FENCE_BUDGET_MS)),
                );
            }
        }
        let AwaitRouters { percent, within_ms } = self.policy.await_routers;
        for (field, value, most) in [
            ("policy.await_routers.percent", u64::from(percent), 100),
            ("policy.await_routers.within_ms", within_ms, MAX_AWAIT_ROUTERS_MS),
            ("policy.restart_grace_ms", restart_grace_ms, MAX_RESTART_GRACE_MS),
            ("policy.failover_cooldown_ms", failover_cooldown_ms, MAX_COOLDOWN_MS),
            ("policy.loss_bound.max_ms", self.policy.loss_bound.max_ms, LossBound::UNLIMITED_BYTES),
            (
                "policy.loss_bound.max_bytes",
                self.policy.loss_bound.max_bytes,
                LossBound::UNLIMITED_BYTES,
            ),
        ] {
            if value > most {
                problems.add(field, reason!(too_large, value), reason!(fix_at_most, most));
            }
        }
    }
}

impl InstanceSpec {
    /// True if the instance's priority allows it to become primary.
    pub fn is_promotable(&self) -> bool {
        self.priority > 0
    }
}

/// Checks a `host:port` address. An IPv6 host must be in brackets.
pub(super) fn check_address(address: &str) -> Result<(), Reason> {
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(reason!(no_port));
    };
    let number = port.bytes().all(|b| b.is_ascii_digit()).then(|| port.parse::<u16>());
    if !matches!(number, Some(Ok(1..))) {
        return Err(reason!(bad_port));
    }
    if let Some(inner) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return match inner.parse::<std::net::Ipv6Addr>() {
            Ok(_) => Ok(()),
            Err(_) => Err(reason!(bad_ipv6)),
        };
    }
    if host.is_empty() {
        return Err(reason!(no_host));
    }
    if host.len() > MAX_HOST_BYTES {
        return Err(reason!(host_too_long, byte_count = host.len(), most = MAX_HOST_BYTES));
    }
    let label = |part: &str| {
        !part.is_empty()
            && part.len() <= 63
            && !part.starts_with('-')
            && part.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
    };
    // A trailing dot marks a fully qualified name.
    if !host.strip_suffix('.').unwrap_or(host).split('.').all(label) {
        return Err(reason!(bad_host));
    }
    Ok(())
}

/// Truncates `text` for an error message, so that a huge address cannot flood the terminal.
fn shorten(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
#[path = "validate_tests.rs"]
mod tests;
