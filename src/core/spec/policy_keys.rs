//! The single table that describes every key of a service's policy.
//!
//! The TOML reader and writer, the JSON form, the approval guards, the feature levels and the
//! Kubernetes operator's field are all derived from it. `make fix` generates the declaration
//! template and `docs/config.md` from it, and CONTRIBUTING.md explains how to add a key.

use super::policy_key::PolicyKeyGuard::{Always, IfWeaker, Never};
use super::policy_key::PolicyKeyType::{
    Flag, List, Number, Optional, Small, Table, Text, Weights, Word,
};
use super::policy_key::{DeclarationKeyValues, DeclarationValue, PolicyKey};
use super::{ExternalPrimaryPolicy, HealthCheckQuery, OnRpoExceeded, Policy, VerifyPolicy};
use crate::state::version::{
    DATA_VERIFICATION_LEVEL, DISASTER_RECOVERY_LEVEL, DRILLS_LEVEL, FAILURE_DETECTION_LEVEL,
    FIRST_FEATURE_LEVEL, PLACEMENT_LEVEL, REGIONS_LEVEL, RELAYS_LEVEL, ROUTER_DRAIN_LEVEL,
    STRICT_EVIDENCE_LEVEL, STRICT_SYNC_COMMIT_LEVEL,
};
use crate::verify::VerifyEffort;

const REGION_ITEM_HINT: &str = "the name of a region in quotes";
const PERSON_ITEM_HINT: &str = "the name of a person in quotes";

#[rustfmt::skip]
const KEY_DEFAULTS: PolicyKey = PolicyKey { name: "", kind: Table, level: FIRST_FEATURE_LEVEL, guard: Never,
    example: "", default: "", allowed: "", comment: "", meaning: "" };

/// All keys and tables, in the order in which Regent writes a declaration.
#[rustfmt::skip]
pub static POLICY_KEYS: &[PolicyKey] = &[
    PolicyKey { name: "mode", kind: Word(|it| &mut it.mode),
        guard: IfWeaker(6, |was, now| now.stricter_with(was).mode != now.mode), default: "required",
        comment: "quorum: commits wait for standbys | lease: they do not, and a failover can lose them",
        meaning: "`\"quorum\"`: commits wait for standbys, and a failover loses nothing that was \
            acknowledged. `\"lease\"`: commits wait for no standby. [Concepts](concepts.md) compares \
            both", ..KEY_DEFAULTS },
    PolicyKey { name: "ttl_ms", kind: Number(|it| &mut it.ttl_ms),
        allowed: "up to 86,400,000; the minimum depends on the [profile](#profiles)",
        comment: "how long the primary's lease lasts without a renewal",
        meaning: "how long the primary's lease lasts without a renewal", ..KEY_DEFAULTS },
    PolicyKey { name: "sync_standbys", kind: Small(|it| &mut it.sync_standbys),
        guard: IfWeaker(7, |was, now| now.sync_standbys < was.sync_standbys),
        allowed: "1 to the number of standbys",
        comment: "a commit waits for this many standbys",
        meaning: "quorum mode: how many standbys must acknowledge a commit", ..KEY_DEFAULTS },
    PolicyKey { name: "min_sync_standbys", kind: Small(|it| &mut it.min_sync_standbys),
        guard: IfWeaker(8, |was, now| now.min_sync_standbys < was.min_sync_standbys),
        allowed: "1 to `sync_standbys`",
        comment: "Regent may lower sync_standbys to this number while standbys are unavailable",
        meaning: "quorum mode: how far Regent may lower `sync_standbys` while standbys are unavailable",
        ..KEY_DEFAULTS },
    PolicyKey { name: "on_too_few_sync", kind: Word(|it| &mut it.on_too_few_sync),
        guard: IfWeaker(9, |was, now| now.stricter_with(was).on_too_few_sync != now.on_too_few_sync),
        comment: "below min_sync_standbys. block: commits wait | degrade: commits are asynchronous",
        meaning: "quorum mode: what happens when fewer than `min_sync_standbys` standbys are left. \
            `\"block\"`: commits wait. `\"degrade\"`: commits continue without a synchronous \
            standby, so a failover can lose them", ..KEY_DEFAULTS },
    PolicyKey { name: "on_lowered_sync", kind: Word(|it| &mut it.on_lowered_sync),
        level: STRICT_SYNC_COMMIT_LEVEL,
        guard: IfWeaker(10, |was, now| now.stricter_with(was).on_lowered_sync != now.on_lowered_sync),
        comment: "report: show sessions that lower synchronous_commit | strict: terminate them",
        meaning: "quorum mode: what happens when a session, role or database lowers \
            `synchronous_commit`. `\"report\"`: Regent reports it. `\"strict\"`: Regent also \
            terminates such sessions, and refuses logins of such roles and to such databases",
        ..KEY_DEFAULTS },
    PolicyKey { name: "on_coordinator_loss", kind: Word(|it| &mut it.on_coordinator_loss),
        comment: "a primary without coordinators. hold: runs while standbys acknowledge | \
            stop: stops",
        meaning: "what happens when the primary cannot reach any coordinator. `\"hold\"`: the primary \
            [keeps running while its standbys acknowledge](coordinator-outage.md). \
            `\"stop\"`: the primary stops when its lease expires", ..KEY_DEFAULTS },
    PolicyKey { name: "max_failover_scope", kind: Word(|it| &mut it.max_failover_scope),
        guard: IfWeaker(11, |was, now| now.max_failover_scope > was.max_failover_scope),
        comment: "zone | region | any: where an automatic failover may promote a standby",
        meaning: "where an automatic failover may promote a standby: in the old primary's zone, in \
            its region, or anywhere", ..KEY_DEFAULTS },
    PolicyKey { name: "ask_before_failover", kind: Word(|it| it.ask_before_failover.get_or_insert_default()),
        level: DISASTER_RECOVERY_LEVEL,
        guard: IfWeaker(14, |was, now| now.failover_approval() < was.failover_approval()),
        comment: "never | leaves_region | leaves_zone | always: which failovers wait for approval",
        meaning: "which automatic failovers \
            [wait for approval](approvals.md#require-approval-before-a-failover) even when Regent can \
            prove that they are safe", ..KEY_DEFAULTS },
    PolicyKey { name: "relays", kind: Flag(|it| it.relays.get_or_insert_default()), level: RELAYS_LEVEL,
        comment: "true: in every other region, one standby relays the WAL to the others",
        meaning: "PostgreSQL only: [send the WAL to every other region only once](regions.md#relays). \
            Standbys there that are not in the sync set stream from one standby of their region \
            (cascading replication)", ..KEY_DEFAULTS },
    PolicyKey { name: "survive", kind: Word(|it| &mut it.survive), example: "\"zone\"",
        comment: "instance | zone | region: the failure that the service must survive",
        meaning: "the failure that the service must survive. Regent refuses a declaration that would \
            not survive it. With `\"zone\"` or `\"region\"`, every instance must specify its zone or \
            region, and `max_failover_scope` must allow a failover to another one", ..KEY_DEFAULTS },
    PolicyKey { name: "restart_grace_ms", kind: Number(|it| &mut it.restart_grace_ms),
        allowed: "up to 3,600,000",
        comment: "a clean restart of the primary may take this long before a failover starts",
        meaning: "how long a clean shutdown or restart of the primary may take before a failover \
            starts", ..KEY_DEFAULTS },
    PolicyKey { name: "failover_cooldown_ms", kind: Number(|it| &mut it.failover_cooldown_ms),
        allowed: "up to 604,800,000",
        comment: "the minimum time between automatic failovers away from the same instance",
        meaning: "the minimum time between two automatic failovers away from the same instance. It \
            does not delay a failover away from another instance, or from a primary that cannot be \
            restarted in place. 0 turns it off, and also the limit of five incidents per hour in a \
            zone", ..KEY_DEFAULTS },
    PolicyKey { name: "sync_scope", kind: Word(|it| &mut it.placement.sync_scope), level: PLACEMENT_LEVEL,
        guard: IfWeaker(12, |was, now| now.placement.sync_scope != was.placement.sync_scope),
        comment: "sync standbys: everywhere | region (the primary's) | any (also one in another)",
        meaning: "quorum mode with instances in several regions: which standbys must acknowledge a \
            commit. [Regions](regions.md#declare-the-service) compares the values", ..KEY_DEFAULTS },
    PolicyKey { name: "primary_regions", kind: List(|it| &mut it.placement.primary_regions, REGION_ITEM_HINT),
        level: PLACEMENT_LEVEL, default: "anywhere", allowed: "names of regions",
        comment: "regions where the primary may run, in order of preference. []: anywhere",
        meaning: "the regions where the primary may run, in order of preference", ..KEY_DEFAULTS },
    PolicyKey { name: "data_regions", kind: List(|it| &mut it.placement.data_regions, REGION_ITEM_HINT),
        level: PLACEMENT_LEVEL, default: "anywhere", allowed: "names of regions",
        comment: "regions that may hold the data; only an admin can add one. []: anywhere",
        meaning: "the regions that may hold the data: no instance may be declared outside them. Only \
            an `admin` certificate can add a region to this list or to `primary_regions`", ..KEY_DEFAULTS },
    PolicyKey { name: "rpo_ms", kind: Number(|it| &mut it.placement.rpo_ms), level: PLACEMENT_LEVEL,
        guard: IfWeaker(15, |was, now| has_hard_rpo(was) && now.placement.rpo_ms > was.placement.rpo_ms),
        allowed: "with `on_rpo = \"block\"`: at least 5,000, and `ttl_ms` + 2,000",
        comment: "how far another region may lag behind the primary. 0: no limit",
        meaning: "the RPO: how far another region may lag behind the primary. When a region lags \
            more, `explain` and the metrics show `RegionBehind`. 0: no limit", ..KEY_DEFAULTS },
    PolicyKey { name: "on_rpo", kind: Word(|it| &mut it.placement.on_rpo), level: PLACEMENT_LEVEL,
        guard: IfWeaker(16, |was, now| has_hard_rpo(was) && !has_hard_rpo(now)),
        comment: "alarm: report a region that exceeds rpo_ms | block: commits wait to prevent that",
        meaning: "how `rpo_ms` is enforced. `\"alarm\"`: Regent only reports a region that lags more. \
            `\"block\"`: [commits wait](regions.md#a-hard-rpo) before all other regions lag that much",
        ..KEY_DEFAULTS },
    PolicyKey { name: "hold_limit_ms", kind: Number(|it| &mut it.placement.hold_limit_ms),
        level: PLACEMENT_LEVEL,
        guard: IfWeaker(13, |was, now| now.placement.hold_limit_ms != was.placement.hold_limit_ms),
        allowed: "0, or from `ttl_ms` to one day",
        comment: "the primary stops after this long without coordinators, to limit data loss. 0: \
            never",
        meaning: "quorum mode: the primary stops this long after its last lease renewal, which \
            [limits the data loss when a region fails](regions.md#declare-the-service). 0: never",
        ..KEY_DEFAULTS },
    PolicyKey { name: "tier", kind: Small(|it| &mut it.placement.tier), level: PLACEMENT_LEVEL,
        allowed: "0 to 9",
        comment: "importance, from 0 (highest) to 9. It sets the order of moves in \
            `regent evacuate`",
        meaning: "the importance of the service, where 0 is the highest. It sets the order in which \
            an evacuation moves services, and in which many services fail over at once", ..KEY_DEFAULTS },
    PolicyKey { name: "tags", kind: List(|it| &mut it.tags, "a word in quotes"), level: DRILLS_LEVEL,
        default: "none", allowed: "up to 64 names",
        comment: "labels with which a change freeze or a maintenance window selects services",
        meaning: "labels with which [change freezes and maintenance \
            windows](planned-work.md#freeze-automatic-changes) select the service", ..KEY_DEFAULTS },
    PolicyKey { name: "read_weights", kind: Weights, level: REGIONS_LEVEL, example: "{}", default: "100 each",
        allowed: "`{ pg2 = 90, pg3 = 10 }`, 0 to 100",
        comment: "read traffic weights, 0 to 100, such as { pg2 = 90, pg3 = 10 }. Default: 100",
        meaning: "each instance's [share of the read traffic](routing.md#shift-reads)", ..KEY_DEFAULTS },
    PolicyKey { name: "detection", kind: Table,
        comment: "how long a fault may last before a failover. A dead process fails over at once",
        meaning: "[how long a fault may last before a failover starts](health.md#slow-is-not-dead)",
        ..KEY_DEFAULTS },
    PolicyKey { name: "detection.silent_host_ms", kind: Number(|it| &mut it.detection.silent_host_ms),
        level: FAILURE_DETECTION_LEVEL, allowed: "600 to `ttl_ms`",
        comment: "neither the coordinators nor the other instances can reach the host",
        meaning: "neither the coordinators nor the other instances can reach the primary's host, or \
            its PostgreSQL processes are suspended", ..KEY_DEFAULTS },
    PolicyKey { name: "detection.stalled_disk_ms", kind: Number(|it| &mut it.detection.stalled_disk_ms),
        level: FAILURE_DETECTION_LEVEL, allowed: "1,000 to 3,600,000",
        comment: "the disk completes no writes",
        meaning: "the primary's disk completes no writes", ..KEY_DEFAULTS },
    PolicyKey { name: "detection.no_login_ms", kind: Number(|it| &mut it.detection.no_login_ms),
        level: FAILURE_DETECTION_LEVEL, allowed: "1,000 to 3,600,000",
        comment: "the server is running, but no login completes",
        meaning: "PostgreSQL on the primary is running and shows signs of activity, but no login \
            completes", ..KEY_DEFAULTS },
    PolicyKey { name: "loss_bound", kind: Table,
        guard: IfWeaker(1, |was, now| now.stricter_with(was).loss_bound != now.loss_bound),
        comment: "the maximum data loss that a failover may cause",
        meaning: "the maximum data loss that a failover may cause. Only commits that did not wait for \
            a standby can be lost", ..KEY_DEFAULTS },
    PolicyKey { name: "loss_bound.max_bytes", kind: Number(|it| &mut it.loss_bound.max_bytes),
        default: "0; lease mode: no bound",
        meaning: "how many bytes of the most recent WAL may be lost. Regent compares this limit with \
            an estimate", ..KEY_DEFAULTS },
    PolicyKey { name: "loss_bound.max_ms", kind: Number(|it| &mut it.loss_bound.max_ms),
        meaning: "how many milliseconds of the most recent commits may be lost", ..KEY_DEFAULTS },
    PolicyKey { name: "loss_bound.on_violation", kind: Word(|it| &mut it.loss_bound.on_violation),
        comment: "if more could be lost. refuse: wait | ask: approvers decide | accept: fail over",
        meaning: "what happens when a failover could lose more. `\"refuse\"`: the failover waits \
            until Regent can prove a smaller loss. `\"ask\"`: Regent opens an approval request. \
            `\"accept\"`: the failover continues, whatever is lost. Only with `\"ask\"` can an \
            approval replace a missing proof", ..KEY_DEFAULTS },
    PolicyKey { name: "approvals", kind: Table,
        comment: "who may approve a larger loss",
        meaning: "[who may approve a data loss](approvals.md#decide-an-approval-request)", ..KEY_DEFAULTS },
    PolicyKey { name: "approvals.needed", kind: Small(|it| &mut it.approvals.needed), level: REGIONS_LEVEL,
        guard: IfWeaker(3, |was, now| now.approvals.needed < was.approvals.needed),
        allowed: "1 to the number of approvers",
        comment: "how many different people must approve",
        meaning: "how many different approvers must approve a request", ..KEY_DEFAULTS },
    PolicyKey { name: "approvals.approvers", kind: List(|it| &mut it.approvals.approvers, PERSON_ITEM_HINT),
        level: REGIONS_LEVEL, guard: IfWeaker(4, |was, now| now.approvals.admits_more_than(&was.approvals)),
        default: "all approvers and admins", allowed: "up to 32 names",
        comment: "the names in the approvers' certificates. []: every approver and admin",
        meaning: "the names in the approvers' certificates, without the role", ..KEY_DEFAULTS },
    PolicyKey { name: "approvals.two_person", kind: Flag(|it| &mut it.approvals.two_person),
        level: REGIONS_LEVEL,
        guard: IfWeaker(2, |was, now| was.approvals.two_person && !now.approvals.two_person),
        comment: "true: the person who starts a failover cannot approve it",
        meaning: "the operator who started an operation cannot approve it", ..KEY_DEFAULTS },
    PolicyKey { name: "approvals.expire_ms", kind: Number(|it| &mut it.approvals.expire_ms),
        level: REGIONS_LEVEL,
        guard: IfWeaker(5, |was, now| now.approvals.lifetime_ms() > was.approvals.lifetime_ms()),
        allowed: "0, or at least 10000 and twice `hold_limit_ms`",
        comment: "an approval request expires after this time, and a new one opens. 0: never",
        meaning: "an approval request expires after this time, and Regent opens a new one. 0: never",
        ..KEY_DEFAULTS },
    PolicyKey { name: "approvals.explicit_fence_waiver",
        kind: Flag(|it| it.approvals.explicit_fence_waiver.get_or_insert_default()),
        level: STRICT_EVIDENCE_LEVEL,
        guard: IfWeaker(17, |was, now| {
            was.approvals.needs_explicit_fence_waiver() && !now.approvals.needs_explicit_fence_waiver()
        }),
        example: "true",
        comment: "true: promoting while the old primary may still run needs `approve \
            --unproven-fence`",
        meaning: "only `regent approve --unproven-fence` [waives the proof](approvals.md) \
            that the old primary has stopped. Recommended: without it, a plain `approve` can cause split \
            brain", ..KEY_DEFAULTS },
    PolicyKey { name: "await_routers", kind: Table,
        comment: "how long a switchover waits for load balancers and other routers",
        meaning: "how long an operation waits for load balancers and other routers that follow the service: \
            [routing](routing.md)", ..KEY_DEFAULTS },
    PolicyKey { name: "await_routers.percent", kind: Small(|it| &mut it.await_routers.percent),
        level: ROUTER_DRAIN_LEVEL, allowed: "0 to 100",
        comment: "the percentage of routers that must have applied the change. 0: do not wait",
        meaning: "the percentage of routers that must have applied the change. 0: do not wait",
        ..KEY_DEFAULTS },
    PolicyKey { name: "await_routers.within_ms", kind: Number(|it| &mut it.await_routers.within_ms),
        level: ROUTER_DRAIN_LEVEL, allowed: "up to 60,000",
        comment: "the maximum time to wait for the routers",
        meaning: "the maximum time to wait for the routers", ..KEY_DEFAULTS },
    PolicyKey { name: "check", kind: Optional(|it| it.check.is_some(), |it| _ = check_mut(it)),
        level: FAILURE_DETECTION_LEVEL,
        comment: "an instance that fails this query gets no reads, and is promoted last",
        meaning: "[a custom health check](health.md#a-check-of-your-own) that runs on every instance",
        ..KEY_DEFAULTS },
    // Changing the check always needs approval, because the agents run its query with a password
    // from their passfile.
    PolicyKey { name: "check.user", kind: Text(|it| &mut check_mut(it).user), guard: Always,
        example: "\"app\"",
        default: "required", allowed: "any role except Regent's own",
        comment: "its password is in each agent's passfile",
        meaning: "the role that logs in. Its password is in each agent's `postgres.passfile`",
        ..KEY_DEFAULTS },
    PolicyKey { name: "check.database", kind: Text(|it| &mut check_mut(it).database), guard: Always,
        example: "\"orders\"", default: "required",
        meaning: "the database in which the query runs", ..KEY_DEFAULTS },
    PolicyKey { name: "check.query", kind: Text(|it| &mut check_mut(it).query), guard: Always,
        example: "\"SELECT count(*) >= 0 FROM settings\"", default: "required",
        allowed: "one statement, up to 1,024 bytes",
        meaning: "the query to run. The check fails if it raises an error, or returns `false` in its \
            first column", ..KEY_DEFAULTS },
    PolicyKey { name: "check.timeout_ms", kind: Number(|it| &mut check_mut(it).timeout_ms),
        allowed: "100 to 60,000",
        meaning: "the timeout for the login and the query", ..KEY_DEFAULTS },
    PolicyKey { name: "verify", kind: Optional(|it| it.verify.is_some(), |it| _ = verify_mut(it)),
        level: DATA_VERIFICATION_LEVEL,
        comment: "the cluster runs `regent verify` automatically",
        meaning: "[verifications that the cluster starts \
            automatically](verify.md#on-a-schedule-and-after-a-failover)", ..KEY_DEFAULTS },
    PolicyKey { name: "verify.every_ms", kind: Number(|it| &mut verify_mut(it).every_ms), example: "86400000",
        allowed: "0, or from one minute to one year",
        comment: "the interval between verifications. 0: no schedule",
        meaning: "the interval between verifications. 0: no schedule", ..KEY_DEFAULTS },
    PolicyKey { name: "verify.after_failover", kind: Flag(|it| &mut verify_mut(it).after_failover),
        example: "true",
        meaning: "run a verification after every failover", ..KEY_DEFAULTS },
    PolicyKey { name: "verify.deep", kind: Flag(|it| &mut verify_mut(it).effort.is_deep),
        comment: "true: also check for corruption with amcheck",
        meaning: "also check for corruption with `amcheck`", ..KEY_DEFAULTS },
    PolicyKey { name: "verify.max_mib_s", kind: Small(|it| &mut verify_mut(it).effort.max_mib_s),
        comment: "the maximum read rate on each server, in MiB/s. 0: no limit",
        meaning: "the maximum read rate on each server, in MiB/s. 0: no limit", ..KEY_DEFAULTS },
    PolicyKey { name: "follow", kind: Optional(|it| it.follow.is_some(), |it| _ = follow_mut(it)),
        level: DISASTER_RECOVERY_LEVEL,
        comment: "replicate from a primary that Regent does not manage, until `regent takeover`",
        meaning: "[a primary that Regent does not manage](follow.md) (the source), from which a new \
            service replicates until its takeover", ..KEY_DEFAULTS },
    PolicyKey { name: "follow.hosts", kind: List(|it| &mut follow_mut(it).hosts, "host:port in quotes"),
        guard: Always, example: "[\"old1:5432\", \"old2:5432\"]", default: "required",
        allowed: "1 to 64 `host:port` entries",
        comment: "every server that may be the source's primary",
        meaning: "every server that may be the source's primary", ..KEY_DEFAULTS },
    PolicyKey { name: "follow.user", kind: Text(|it| &mut follow_mut(it).user), guard: Always,
        example: "\"replicator\"", default: "required",
        comment: "its password is in each agent's passfile",
        meaning: "the replication role. Its password is in each agent's `postgres.passfile`",
        ..KEY_DEFAULTS },
    PolicyKey { name: "follow.superuser", kind: Text(|it| &mut follow_mut(it).superuser), guard: Always,
        comment: "the agents log in to their local servers as this role, without a password",
        meaning: "a superuser of the source. The agents use this role only to log in to their local \
            servers", ..KEY_DEFAULTS },
    PolicyKey { name: "follow.slot_prefix", kind: Text(|it| &mut follow_mut(it).slot_prefix), default: "none",
        allowed: "up to 30 characters: `a-z`, `0-9` and `_`",
        comment: "if set, every instance has a slot on the source, which can fill the source's disk",
        meaning: "if set, every instance uses the replication slot `PREFIX_INSTANCE` on the source",
        ..KEY_DEFAULTS },
    PolicyKey { name: "follow.ca", kind: Text(|it| &mut follow_mut(it).ca), guard: Always, default: "none",
        allowed: "a file on each host",
        comment: "a CA file on each host. Without it, the source's certificate is not checked",
        meaning: "the CA certificates for `sslmode=verify-full`. Without this key the agents use \
            `sslmode=prefer`", ..KEY_DEFAULTS },
];

fn follow_mut(policy: &mut Policy) -> &mut ExternalPrimaryPolicy {
    policy.follow.get_or_insert_default()
}

fn has_hard_rpo(policy: &Policy) -> bool {
    policy.placement.on_rpo == OnRpoExceeded::Block
}

fn check_mut(policy: &mut Policy) -> &mut HealthCheckQuery {
    let [user, database, query] = Default::default();
    let usual = HealthCheckQuery {
        user,
        database,
        query,
        timeout_ms: HealthCheckQuery::DEFAULT_TIMEOUT_MS,
    };
    policy.check.get_or_insert_with(|| Box::new(usual))
}

fn verify_mut(policy: &mut Policy) -> &mut VerifyPolicy {
    let effort =
        VerifyEffort { is_deep: false, max_mib_s: VerifyPolicy::DEFAULT_READ_MIB_PER_SECOND };
    policy.verify.get_or_insert(VerifyPolicy { every_ms: 0, after_failover: false, effort })
}

impl Policy {
    /// Returns the names and values of the keys in `[policy]`, except `read_weights`.
    pub fn key_names_and_values(&self) -> DeclarationKeyValues {
        self.key_descriptors_and_values()
            .into_iter()
            .map(|(key, value)| (key.name, value))
            .collect()
    }

    /// Returns the descriptors and values of the keys in `[policy]`, except `read_weights`.
    pub fn key_descriptors_and_values(&self) -> Vec<(&'static PolicyKey, DeclarationValue)> {
        let (mut clone, mut absent, mut values) = (self.clone(), None, Vec::new());
        for key in POLICY_KEYS {
            match key.kind {
                Optional(is_set, _) if !is_set(self) => absent = Some(key.name),
                _ if absent == Some(key.path().0) => {}
                _ => values.extend(key.get(&mut clone).map(|value| (key, value))),
            }
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use super::super::ReplicationMode;
    use super::*;

    fn with_all_tables() -> Policy {
        let mut policy = Policy::default_for(ReplicationMode::Quorum);
        POLICY_KEYS.iter().for_each(|key| _ = key.get(&mut policy));
        policy
    }

    #[test]
    fn each_field_of_a_policy_has_a_key() {
        let text = format!("{:#?}", with_all_tables());
        let is_field = |line: &&str| line.ends_with(',') && !line.trim().starts_with(['}', ')']);
        let keys = POLICY_KEYS.iter().filter(|key| !matches!(key.kind, Table | Optional(..)));
        assert_eq!(text.lines().filter(is_field).count(), keys.count(), "{text}");
    }

    #[test]
    fn each_key_changes_only_its_own_field() {
        let usual = with_all_tables();
        for (key, old) in usual.key_descriptors_and_values() {
            let new = match old {
                DeclarationValue::Number(number) => DeclarationValue::Number(number + 1),
                DeclarationValue::Flag(flag) => DeclarationValue::Flag(!flag),
                DeclarationValue::List(_) => DeclarationValue::list(["other"]),
                DeclarationValue::Text(text) => DeclarationValue::text(
                    key.allowed_values().iter().find(|it| **it != text).unwrap_or(&"other"),
                ),
            };
            let mut policy = usual.clone();
            key.set_in_policy(&mut policy, new.clone()).expect(key.name);
            let changed = policy
                .key_names_and_values()
                .into_iter()
                .filter(|it| !usual.key_names_and_values().contains(it));
            assert_eq!(changed.collect::<Vec<_>>(), [(key.name, new)]);
        }
    }

    #[test]
    fn a_declared_default_changes_no_stored_field() {
        for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
            let mut policy = Policy::default_for(mode);
            for (key, value) in
                POLICY_KEYS.iter().filter_map(|it| Some((it, it.default_value(mode)?)))
            {
                key.set_in_policy(&mut policy, value).expect(key.name);
            }
            assert_eq!(policy, Policy::default_for(mode));
        }
    }

    #[test]
    fn a_key_has_a_meaning_and_follows_its_table() {
        let mut table = "";
        for key in POLICY_KEYS {
            assert!(!key.meaning.is_empty(), "{}", key.name);
            match key.kind {
                Table | Optional(..) => table = key.name,
                _ => assert_eq!(key.path().0, table, "{}", key.name),
            }
        }
    }
}
