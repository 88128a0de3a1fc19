//! The keys of a service's policy, each described once.
//!
//! The TOML reader and writer, the JSON form, the guarded keys, the feature level and the operator's field
//! follow this table. `make fix` writes the template and `docs/config.md` from it. CONTRIBUTING.md says how
//! to add a key.

use super::policy_key::Guarded::{Always, IfWeaker, Never};
use super::policy_key::KeyKind::{Flag, List, Number, Optional, Small, Table, Text, Weights, Word};
use super::policy_key::{KeyValue, Keys, PolicyKey};
use super::{Check, Follow, OnRpo, Policy, VerifyPolicy};
use crate::state::version::{
    DETECTION_LEVEL, DRAIN_LEVEL, DRILLS_LEVEL, EVIDENCE_LEVEL, FIRST_FEATURE_LEVEL,
    PLACEMENT_LEVEL, RECOVERY_LEVEL, REGIONS_LEVEL, RELAYS_LEVEL, STRICT_LEVEL, VERIFY_LEVEL,
};
use crate::verify::Effort;

const REGION: &str = "the name of a region in quotes";
const PERSON: &str = "the name of a person in quotes";

#[rustfmt::skip]
const KEY: PolicyKey = PolicyKey { name: "", kind: Table, level: FIRST_FEATURE_LEVEL, guard: Never,
    example: "", default: "", allowed: "", comment: "", meaning: "" };

/// All keys and tables, in the order in which Regent writes a declaration.
#[rustfmt::skip]
pub static POLICY_KEYS: &[PolicyKey] = &[
    PolicyKey { name: "mode", kind: Word(|it| &mut it.mode),
        guard: IfWeaker(6, |was, now| now.safer(was).mode != now.mode), default: "required",
        comment: "quorum: commits wait for standbys | lease: they do not, and can be lost",
        meaning: "`\"quorum\"`: commits wait for standbys, and a failover loses nothing that was \
            acknowledged. `\"lease\"`: commits wait for no standby. [Concepts](concepts.md) compares \
            both", ..KEY },
    PolicyKey { name: "ttl_ms", kind: Number(|it| &mut it.ttl_ms),
        allowed: "up to 86,400,000; the least depends on the [profile](#profiles)",
        comment: "how long the primary's lease lasts without a renewal",
        meaning: "how long the primary's lease lasts without a renewal", ..KEY },
    PolicyKey { name: "sync_standbys", kind: Small(|it| &mut it.sync_standbys),
        guard: IfWeaker(7, |was, now| now.sync_standbys < was.sync_standbys),
        allowed: "1 to the number of standbys",
        comment: "a commit waits for this many standbys",
        meaning: "quorum mode: how many standbys must acknowledge a commit", ..KEY },
    PolicyKey { name: "min_sync_standbys", kind: Small(|it| &mut it.min_sync_standbys),
        guard: IfWeaker(8, |was, now| now.min_sync_standbys < was.min_sync_standbys),
        allowed: "1 to `sync_standbys`",
        comment: "Regent may lower that number to this one while standbys are away",
        meaning: "quorum mode: how far Regent may lower that number while standbys are away", ..KEY },
    PolicyKey { name: "on_too_few_sync", kind: Word(|it| &mut it.on_too_few_sync),
        guard: IfWeaker(9, |was, now| now.safer(was).on_too_few_sync != now.on_too_few_sync),
        comment: "block: with fewer standbys writes wait | degrade: they go on unprotected",
        meaning: "quorum mode, when fewer than `min_sync_standbys` are left. `\"block\"`: commits wait. \
            `\"degrade\"`: commits go on without protection", ..KEY },
    PolicyKey { name: "on_lowered_sync", kind: Word(|it| &mut it.on_lowered_sync), level: STRICT_LEVEL,
        guard: IfWeaker(10, |was, now| now.safer(was).on_lowered_sync != now.on_lowered_sync),
        comment: "report: show sessions that lower synchronous_commit | strict: end them",
        meaning: "quorum mode, when a session, role or database lowers `synchronous_commit`. `\"report\"`: \
            Regent shows it. `\"strict\"`: Regent also terminates such sessions and refuses such roles and \
            databases", ..KEY },
    PolicyKey { name: "on_coordinator_loss", kind: Word(|it| &mut it.on_coordinator_loss),
        comment: "hold: without nodes, go on while standbys acknowledge | stop: do not",
        meaning: "when the primary reaches no node. `\"hold\"`: the primary [goes on while its standbys \
            acknowledge](concepts.md#when-the-nodes-are-away). `\"stop\"`: the primary stops when its lease \
            ends", ..KEY },
    PolicyKey { name: "max_failover_scope", kind: Word(|it| &mut it.max_failover_scope),
        guard: IfWeaker(11, |was, now| now.max_failover_scope > was.max_failover_scope),
        comment: "zone | region | any: how far an automatic failover may go",
        meaning: "how far from the old primary an automatic failover may go", ..KEY },
    PolicyKey { name: "ask_before_failover", kind: Word(|it| it.ask_before_failover.get_or_insert_default()),
        level: RECOVERY_LEVEL, guard: IfWeaker(14, |was, now| now.asks_before() < was.asks_before()),
        comment: "never | leaves_region | leaves_zone | always: such a failover waits for approval",
        meaning: "the automatic failovers that [wait for approval](concepts.md#ask-before-a-failover), \
            although they have their proofs", ..KEY },
    PolicyKey { name: "relays", kind: Flag(|it| it.relays.get_or_insert_default()), level: RELAYS_LEVEL,
        comment: "true: the standbys of another region stream from one of them",
        meaning: "PostgreSQL: [each other region gets the WAL once](regions.md#relays). Its standbys \
            outside the sync set stream from one standby there", ..KEY },
    PolicyKey { name: "survive", kind: Word(|it| &mut it.survive), example: "\"zone\"",
        comment: "instance | zone | region: the service must survive the loss of one",
        meaning: "Regent refuses a declaration that does not survive the loss of one of these. With \
            `\"zone\"` or `\"region\"`, each instance must name its own, and `max_failover_scope` must reach \
            another one", ..KEY },
    PolicyKey { name: "restart_grace_ms", kind: Number(|it| &mut it.restart_grace_ms),
        allowed: "up to 3,600,000",
        comment: "an orderly restart may take this long before a failover begins",
        meaning: "how long an orderly stop or restart of the primary may take before a failover \
            begins", ..KEY },
    PolicyKey { name: "failover_cooldown_ms", kind: Number(|it| &mut it.failover_cooldown_ms),
        allowed: "up to 604,800,000",
        comment: "an instance loses the role by itself once in this time, then approvers decide",
        meaning: "an instance that lost the role in an automatic failover, and has it again, loses it by \
            itself once more only after this time. Failures of other instances are answered at once. 0 also \
            switches off the limit of five incidents an hour in a zone", ..KEY },
    PolicyKey { name: "sync_scope", kind: Word(|it| &mut it.placement.sync_scope), level: PLACEMENT_LEVEL,
        guard: IfWeaker(12, |was, now| now.placement.sync_scope != was.placement.sync_scope),
        comment: "everywhere | region: only the primary's | any: one in another region, too",
        meaning: "quorum mode, instances in several regions: whose acknowledgement counts. \
            [Regions](regions.md#declare-the-service) compares them", ..KEY },
    PolicyKey { name: "primary_regions", kind: List(|it| &mut it.placement.primary_regions, REGION),
        level: PLACEMENT_LEVEL, default: "anywhere", allowed: "names of regions",
        comment: "the primary is only in these, rather in the first ones. []: anywhere",
        meaning: "the primary is only in these, and rather in the first ones", ..KEY },
    PolicyKey { name: "data_regions", kind: List(|it| &mut it.placement.data_regions, REGION),
        level: PLACEMENT_LEVEL, default: "anywhere", allowed: "names of regions",
        comment: "no copy is outside these, and only an admin adds one. []: anywhere",
        meaning: "no instance may be declared outside these. Only an `admin` certificate can add a region to \
            one of the two lists", ..KEY },
    PolicyKey { name: "rpo_ms", kind: Number(|it| &mut it.placement.rpo_ms), level: PLACEMENT_LEVEL,
        guard: IfWeaker(15, |was, now| blocks(was) && now.placement.rpo_ms > was.placement.rpo_ms),
        allowed: "with `on_rpo = \"block\"`: at least 5,000, and `ttl_ms` + 2,000",
        comment: "the oldest state that another region may have. 0: any",
        meaning: "the RPO: the oldest state that another region may have. When it is older, `explain` and \
            the metrics say `RegionBehind`. 0: any", ..KEY },
    PolicyKey { name: "on_rpo", kind: Word(|it| &mut it.placement.on_rpo), level: PLACEMENT_LEVEL,
        guard: IfWeaker(16, |was, now| blocks(was) && !blocks(now)),
        comment: "alarm: show a region that is older | block: commits wait before it is",
        meaning: "`\"alarm\"`: Regent only reports that region. `\"block\"`: [commits \
            wait](regions.md#a-hard-rpo) before all other regions are that old", ..KEY },
    PolicyKey { name: "hold_limit_ms", kind: Number(|it| &mut it.placement.hold_limit_ms),
        level: PLACEMENT_LEVEL,
        guard: IfWeaker(13, |was, now| now.placement.hold_limit_ms != was.placement.hold_limit_ms),
        allowed: "0, or `ttl_ms` to a day",
        comment: "the primary ends after so long without the nodes, which bounds a loss. 0: never",
        meaning: "quorum mode: the primary stops so long after its last renewal, which [bounds the loss of a \
            region](regions.md#declare-the-service). 0: never", ..KEY },
    PolicyKey { name: "tier", kind: Small(|it| &mut it.placement.tier), level: PLACEMENT_LEVEL,
        allowed: "0 to 9",
        comment: "0 to 9, 0 is the most important: the order of an evacuation",
        meaning: "how important the service is, 0 most of all. An evacuation goes by it", ..KEY },
    PolicyKey { name: "tags", kind: List(|it| &mut it.tags, "a word in quotes"), level: DRILLS_LEVEL,
        default: "none", allowed: "up to 64 names",
        comment: "words by which a freeze or a time of maintenance selects services",
        meaning: "words by which [windows](drills.md#freeze-automatic-changes) select the service", ..KEY },
    PolicyKey { name: "read_weights", kind: Weights, level: REGIONS_LEVEL, example: "{}", default: "100 each",
        allowed: "`{ pg2 = 90, pg3 = 10 }`, 0 to 100",
        comment: "shares of the reads, 0 to 100, such as { pg2 = 90, pg3 = 10 }. Others have 100",
        meaning: "the [shares of the reads](routing.md#shift-reads)", ..KEY },
    PolicyKey { name: "detection", kind: Table,
        comment: "how long trouble may last before a failover. A dead process is never waited for",
        meaning: "[how long trouble may last before a failover](health.md#slow-is-not-dead)", ..KEY },
    PolicyKey { name: "detection.silent_host_ms", kind: Number(|it| &mut it.detection.silent_host_ms),
        level: DETECTION_LEVEL, allowed: "600 to `ttl_ms`",
        comment: "the host answers neither the nodes nor the other instances",
        meaning: "the primary's host answers neither the nodes nor the other instances, or its PostgreSQL is \
            frozen", ..KEY },
    PolicyKey { name: "detection.stalled_disk_ms", kind: Number(|it| &mut it.detection.stalled_disk_ms),
        level: DETECTION_LEVEL, allowed: "1,000 to 3,600,000",
        comment: "the disk finishes no write",
        meaning: "the primary's disk finishes no write", ..KEY },
    PolicyKey { name: "detection.no_login_ms", kind: Number(|it| &mut it.detection.no_login_ms),
        level: DETECTION_LEVEL, allowed: "1,000 to 3,600,000",
        comment: "the server shows signs of life, and completes no login",
        meaning: "the primary shows signs of life, and completes no login", ..KEY },
    PolicyKey { name: "loss_bound", kind: Table,
        guard: IfWeaker(1, |was, now| now.safer(was).loss_bound != now.loss_bound),
        comment: "the most that a failover may lose",
        meaning: "what a failover may lose of the commits that waited for no standby", ..KEY },
    PolicyKey { name: "loss_bound.max_bytes", kind: Number(|it| &mut it.loss_bound.max_bytes),
        default: "0; lease mode: no bound",
        meaning: "the newest WAL, in bytes. This figure is an estimate", ..KEY },
    PolicyKey { name: "loss_bound.max_ms", kind: Number(|it| &mut it.loss_bound.max_ms),
        meaning: "the newest commits, in milliseconds", ..KEY },
    PolicyKey { name: "loss_bound.on_violation", kind: Word(|it| &mut it.loss_bound.on_violation),
        comment: "refuse: never lose more | ask: approvers decide | accept: lose any amount",
        meaning: "when a failover could lose more. `\"refuse\"`: it waits for better proofs. `\"ask\"`: \
            Regent opens an approval request. `\"accept\"`: it goes on, whatever is lost. Only with \
            `\"ask\"` may approvers replace a missing proof by an approval", ..KEY },
    PolicyKey { name: "approvals", kind: Table,
        comment: "the people who may allow more",
        meaning: "[the approvers who may allow a loss](concepts.md#loss-and-approvals)", ..KEY },
    PolicyKey { name: "approvals.needed", kind: Small(|it| &mut it.approvals.needed), level: REGIONS_LEVEL,
        guard: IfWeaker(3, |was, now| now.approvals.needed < was.approvals.needed),
        allowed: "1 to the number of approvers",
        comment: "so many different people must say yes",
        meaning: "how many different approvers must say yes", ..KEY },
    PolicyKey { name: "approvals.approvers", kind: List(|it| &mut it.approvals.approvers, PERSON),
        level: REGIONS_LEVEL, guard: IfWeaker(4, |was, now| now.approvals.admits_more_than(&was.approvals)),
        default: "all approvers and admins", allowed: "up to 32 names",
        comment: "the names in their certificates. []: every approver and admin",
        meaning: "the names in their certificates, without the role", ..KEY },
    PolicyKey { name: "approvals.two_person", kind: Flag(|it| &mut it.approvals.two_person),
        level: REGIONS_LEVEL,
        guard: IfWeaker(2, |was, now| was.approvals.two_person && !now.approvals.two_person),
        comment: "true: the person who begins a failover cannot approve it",
        meaning: "the operator who began the operation cannot approve it", ..KEY },
    PolicyKey { name: "approvals.expire_ms", kind: Number(|it| &mut it.approvals.expire_ms),
        level: REGIONS_LEVEL,
        guard: IfWeaker(5, |was, now| now.approvals.lasts_ms() > was.approvals.lasts_ms()),
        allowed: "0, or at least 10000 and twice `hold_limit_ms`",
        comment: "a question is asked anew after this time. 0: never",
        meaning: "an approval request expires, and Regent asks again, after this time. 0: never", ..KEY },
    PolicyKey { name: "approvals.explicit_fence_waiver",
        kind: Flag(|it| it.approvals.explicit_fence_waiver.get_or_insert_default()), level: EVIDENCE_LEVEL,
        guard: IfWeaker(17, |was, now| {
            was.approvals.needs_explicit_waiver() && !now.approvals.needs_explicit_waiver()
        }),
        example: "true",
        comment: "true: only `approve --unproven-fence` promotes without proof of a fence",
        meaning: "only `regent approve --unproven-fence` [waives the proof](concepts.md#loss-and-approvals) \
            that the old primary has stopped. Recommended: without it, a plain `approve` can cause split \
            brain", ..KEY },
    PolicyKey { name: "await_routers", kind: Table,
        comment: "how long a switchover waits for the routers of its clients",
        meaning: "how long an operation waits for load balancers and other routers that follow the service: \
            [routing](routing.md)", ..KEY },
    PolicyKey { name: "await_routers.percent", kind: Small(|it| &mut it.await_routers.percent),
        level: DRAIN_LEVEL, allowed: "0 to 100",
        comment: "the share of them that must have applied the change. 0: do not wait",
        meaning: "the share of them that must have applied the change. 0: none", ..KEY },
    PolicyKey { name: "await_routers.within_ms", kind: Number(|it| &mut it.await_routers.within_ms),
        level: DRAIN_LEVEL, allowed: "up to 60,000",
        comment: "the longest wait",
        meaning: "the longest wait", ..KEY },
    PolicyKey { name: "check", kind: Optional(|it| it.check.is_some(), |it| _ = check(it)),
        level: DETECTION_LEVEL,
        comment: "an instance that fails this query takes no reads, and is the last candidate",
        meaning: "[the service's own check](health.md#a-check-of-your-own) of each instance", ..KEY },
    // The agents run the check's query with a password of their passfile.
    PolicyKey { name: "check.user", kind: Text(|it| &mut check(it).user), guard: Always, example: "\"app\"",
        default: "required", allowed: "no role of Regent",
        comment: "its password is in each agent's passfile",
        meaning: "the role that logs in. Its password is in each agent's `postgres.passfile`", ..KEY },
    PolicyKey { name: "check.database", kind: Text(|it| &mut check(it).database), guard: Always,
        example: "\"orders\"", default: "required",
        meaning: "the database of that login", ..KEY },
    PolicyKey { name: "check.query", kind: Text(|it| &mut check(it).query), guard: Always,
        example: "\"SELECT count(*) >= 0 FROM settings\"", default: "required",
        allowed: "one statement, up to 1,024 bytes",
        meaning: "it fails by an error, or by `false` in its first column", ..KEY },
    PolicyKey { name: "check.timeout_ms", kind: Number(|it| &mut check(it).timeout_ms),
        allowed: "100 to 60,000",
        meaning: "the longest time for the login and the query", ..KEY },
    PolicyKey { name: "verify", kind: Optional(|it| it.verify.is_some(), |it| _ = verify(it)),
        level: VERIFY_LEVEL,
        comment: "the cluster runs `regent verify` by itself",
        meaning: "[verifications that the cluster begins by \
            itself](verify.md#on-a-schedule-and-after-a-failover)", ..KEY },
    PolicyKey { name: "verify.every_ms", kind: Number(|it| &mut verify(it).every_ms), example: "86400000",
        allowed: "0, or a minute to a year",
        comment: "0: on no schedule",
        meaning: "the time from one to the next. 0: no schedule", ..KEY },
    PolicyKey { name: "verify.after_failover", kind: Flag(|it| &mut verify(it).after_failover),
        example: "true",
        meaning: "one follows each failover", ..KEY },
    PolicyKey { name: "verify.deep", kind: Flag(|it| &mut verify(it).effort.is_deep),
        comment: "true: amcheck looks for damage too",
        meaning: "they run `amcheck` too", ..KEY },
    PolicyKey { name: "verify.max_mib_s", kind: Small(|it| &mut verify(it).effort.max_mib_s),
        comment: "the most that it reads from each server. 0: no limit",
        meaning: "the most that they read from each server in a second. 0: no limit", ..KEY },
    PolicyKey { name: "follow", kind: Optional(|it| it.follow.is_some(), |it| _ = follow(it)),
        level: RECOVERY_LEVEL,
        comment: "a new service copies a primary that Regent does not manage, until `regent takeover`",
        meaning: "[the outside primary](follow.md) that a new service follows until its takeover", ..KEY },
    PolicyKey { name: "follow.hosts", kind: List(|it| &mut follow(it).hosts, "host:port in quotes"),
        guard: Always, example: "[\"old1:5432\", \"old2:5432\"]", default: "required",
        allowed: "1 to 64 of `host:port`",
        comment: "each server that may be the primary there",
        meaning: "each server that may be the source's primary", ..KEY },
    PolicyKey { name: "follow.user", kind: Text(|it| &mut follow(it).user), guard: Always,
        example: "\"replicator\"", default: "required",
        comment: "its password is in each agent's passfile",
        meaning: "the role that streams. Its password is in each agent's `postgres.passfile`", ..KEY },
    PolicyKey { name: "follow.superuser", kind: Text(|it| &mut follow(it).superuser), guard: Always,
        comment: "the agents log in to their own copies as this role, without a password",
        meaning: "a superuser of the source. The agents log in as this role, only to their copies", ..KEY },
    PolicyKey { name: "follow.slot_prefix", kind: Text(|it| &mut follow(it).slot_prefix), default: "none",
        allowed: "up to 30 of `a-z`, `0-9` and `_`",
        comment: "with a prefix, each instance has a slot there, which can fill the source's disk",
        meaning: "with a prefix, each instance has the slot `PREFIX_INSTANCE` at the source", ..KEY },
    PolicyKey { name: "follow.ca", kind: Text(|it| &mut follow(it).ca), guard: Always, default: "none",
        allowed: "a file on each host",
        comment: "a file on each host. Without it, the source's certificate is not checked",
        meaning: "the authorities for `sslmode=verify-full`. Without it the agents use `prefer`", ..KEY },
];

fn follow(policy: &mut Policy) -> &mut Follow {
    policy.follow.get_or_insert_default()
}

fn blocks(policy: &Policy) -> bool {
    policy.placement.on_rpo == OnRpo::Block
}

fn check(policy: &mut Policy) -> &mut Check {
    let [user, database, query] = Default::default();
    let usual = Check { user, database, query, timeout_ms: Check::USUAL_TIMEOUT_MS };
    policy.check.get_or_insert_with(|| Box::new(usual))
}

fn verify(policy: &mut Policy) -> &mut VerifyPolicy {
    let effort = Effort { is_deep: false, max_mib_s: VerifyPolicy::USUAL_MIB_S };
    policy.verify.get_or_insert(VerifyPolicy { every_ms: 0, after_failover: false, effort })
}

impl Policy {
    /// The keys of `[policy]`, except `read_weights`.
    pub fn keys(&self) -> Keys {
        self.values().into_iter().map(|(key, value)| (key.name, value)).collect()
    }

    /// The same keys, with their descriptions.
    pub fn values(&self) -> Vec<(&'static PolicyKey, KeyValue)> {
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
    use super::super::Mode;
    use super::*;

    fn with_all_tables() -> Policy {
        let mut policy = Policy::default_for(Mode::Quorum);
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
        for (key, old) in usual.values() {
            let new = match old {
                KeyValue::Number(number) => KeyValue::Number(number + 1),
                KeyValue::Flag(flag) => KeyValue::Flag(!flag),
                KeyValue::List(_) => KeyValue::list(["other"]),
                KeyValue::Text(text) => {
                    KeyValue::text(key.words().iter().find(|it| **it != text).unwrap_or(&"other"))
                }
            };
            let mut policy = usual.clone();
            key.declare(&mut policy, new.clone()).expect(key.name);
            let changed = policy.keys().into_iter().filter(|it| !usual.keys().contains(it));
            assert_eq!(changed.collect::<Vec<_>>(), [(key.name, new)]);
        }
    }

    #[test]
    fn a_declared_default_changes_no_stored_field() {
        for mode in [Mode::Quorum, Mode::Lease] {
            let mut policy = Policy::default_for(mode);
            for (key, value) in POLICY_KEYS.iter().filter_map(|it| Some((it, it.usual(mode)?))) {
                key.declare(&mut policy, value).expect(key.name);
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
