//! Tests each error and warning about a service's placement, including the reported field, reason
//! and suggested fix.

use super::super::*;
use crate::state::version::PLACEMENT_LEVEL;
use crate::timing::RaftTimingProfile;

/// One instance for each of these regions, each in a zone of its own.
fn service(regions: &str, scope: SyncStandbyScope) -> ServiceSpec {
    let instance = |(at, region): (u32, &str)| InstanceSpec {
        name: format!("pg{at}").parse().expect("a name"),
        locality: Locality { region: region.into(), zone: format!("z{at}"), host: String::new() },
        address: format!("db{at}.example.org:5432"),
        priority: 1,
    };
    let mut policy = Policy::default_for(ReplicationMode::Quorum);
    policy.placement.sync_scope = scope;
    ServiceSpec {
        name: "orders".parse().expect("a name"),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: (1..).zip(regions.split(' ')).map(instance).collect(),
        partitions: Vec::new(),
        policy,
    }
}

fn usual(change: impl FnOnce(&mut Placement)) -> ServiceSpec {
    let mut spec = service("eu eu eu us us", SyncStandbyScope::Region);
    spec.policy.placement.hold_limit_ms = 90_000;
    change(&mut spec.policy.placement);
    spec
}

fn surviving(goal: SurvivalTarget, regions: &str, scope: SyncStandbyScope) -> ServiceSpec {
    let mut spec = service(regions, scope);
    (spec.policy.survive, spec.policy.max_failover_scope) = (goal, FailoverScope::Any);
    spec
}

fn list(regions: &str) -> Vec<String> {
    regions.split(' ').map(str::to_owned).collect()
}

#[track_caller]
fn names(problems: &[SpecError], [field, reason, fix]: [&str; 3]) {
    let fits =
        |it: &SpecError| it.field == field && it.problem.contains(reason) && it.fix.contains(fix);
    assert!(problems.iter().any(fits), "{problems:#?}");
}

#[track_caller]
fn refused(spec: &ServiceSpec, expected: [&str; 3]) {
    names(&spec.validate(&RaftTimingProfile::LAN), expected);
}

#[track_caller]
fn warned(spec: &ServiceSpec, expected: [&str; 3]) {
    assert_eq!(spec.validate(&RaftTimingProfile::LAN), []);
    names(&spec.warnings(), expected);
}

#[track_caller]
fn passes(spec: &ServiceSpec) {
    assert_eq!((spec.validate(&RaftTimingProfile::LAN), spec.warnings()), (vec![], vec![]));
}

#[test]
fn the_layout_of_the_guide_passes_without_a_warning() {
    passes(&usual(|it| (it.primary_regions, it.data_regions) = (list("eu us"), list("eu us"))));
}

#[test]
fn a_scope_needs_quorum_mode_and_instances_that_name_their_regions() {
    let field = "policy.sync_scope";
    let mut lease = usual(|_| {});
    lease.policy =
        Policy { placement: lease.policy.placement, ..Policy::default_for(ReplicationMode::Lease) };
    refused(&lease, [field, "in lease mode", "mode = \"quorum\""]);
    refused(&lease, ["policy.hold_limit_ms", "ends with its lease", "leave it out"]);
    refused(
        &service("eu eu ", SyncStandbyScope::Region),
        [field, "in which region", "locality.region"],
    );
    refused(
        &service("eu eu eu", SyncStandbyScope::Regions),
        [field, "all instances are in one", "elsewhere"],
    );
    let lonely = service("eu us ap", SyncStandbyScope::Region);
    refused(&lonely, ["policy.sync_standbys", "from 0 standbys", "more instances in the region"]);
}

#[test]
fn the_hold_limit_the_tier_and_on_rpo_have_their_ranges() {
    let (field, ttl_ms) = ("policy.hold_limit_ms", usual(|_| {}).policy.ttl_ms);
    for limit_ms in [ttl_ms - 1, 86_400_001] {
        let spec = usual(|it| it.hold_limit_ms = limit_ms);
        refused(&spec, [field, "as long as the lease", "0 for no limit"]);
    }
    passes(&usual(|it| (it.hold_limit_ms, it.tier) = (ttl_ms, 9)));
    let early = usual(|_| {}).validate_at_feature_level(&RaftTimingProfile::LAN, PLACEMENT_LEVEL);
    names(&early, [field, "knows no limit yet", "use 0"]);
    refused(&usual(|it| it.tier = 10), ["policy.tier", "10 is no tier", "to 9"]);
    refused(&usual(|it| it.on_rpo = OnRpoExceeded::Block), ["policy.rpo_ms", "too_short", "5000"]);
}

#[test]
fn the_lists_of_regions_must_fit_the_instances() {
    let (primary, data) = ("policy.primary_regions", "policy.data_regions");
    refused(&usual(|it| it.primary_regions = list("eu eu")), [primary, "named twice", "remove"]);
    refused(&usual(|it| it.data_regions = list("eu us us")), [data, "named twice", "remove"]);
    let many = (0..100).map(|at| format!("r{at}")).collect();
    refused(&usual(|it| it.data_regions = many), [data, "too many", "at most"]);
    refused(&usual(|it| it.data_regions = list("eu us a\n")), [data, "control", "printable"]);
    refused(&usual(|it| it.primary_regions = list("ap")), [primary, "in \"ap\"", "eu, us"]);
    let mut never = usual(|it| it.primary_regions = list("eu us"));
    (never.instances[3].priority, never.instances[4].priority) = (0, 0);
    refused(&never, [primary, "no instance in \"us\" may become primary", "declare one there"]);
    for field in ["instances[3].locality.region", "instances[4].locality.region"] {
        let spec = usual(|it| it.data_regions = list("eu"));
        refused(&spec, [field, "a copy in \"us\", outside data_regions", "ask an admin"]);
    }
}

#[test]
fn a_placement_with_a_price_is_accepted_with_a_warning() {
    let field = "policy.sync_scope";
    warned(
        &service("eu eu us", SyncStandbyScope::Everywhere),
        [field, "delay local failovers", "region"],
    );
    warned(
        &service("eu eu us", SyncStandbyScope::Region),
        [field, "pg3 is alone", "second instance"],
    );
    warned(&usual(|it| it.hold_limit_ms = 0), ["policy.hold_limit_ms", "no bound", "90000"]);
}

#[test]
fn two_regions_survive_a_region_only_if_each_commit_waits_for_both() {
    let claim = |scope| surviving(SurvivalTarget::Region, "eu eu eu us us", scope);
    let (field, reason) = ("policy.survive", "without region eu, the primary pg1");
    refused(&claim(SyncStandbyScope::Region), [field, reason, "use sync_scope = \"any\""]);
    refused(&claim(SyncStandbyScope::Everywhere), [field, reason, "raise sync_standbys"]);
    let mut bound = claim(SyncStandbyScope::Regions);
    bound.policy.placement.primary_regions = list("eu");
    refused(&bound, [field, "without region eu no instance is left", "lower survive"]);
}

#[test]
fn a_goal_whose_loss_blocks_writes_is_accepted_with_a_warning() {
    let (field, fix) = ("policy.survive", "on_too_few_sync = \"degrade\"");
    let mut two = surviving(SurvivalTarget::Region, "eu eu eu us us", SyncStandbyScope::Regions);
    warned(&two, [field, "without region eu, commits of pg4 block", fix]);
    warned(&two, [field, "without region us, commits of pg1 block", fix]);
    two.policy.on_too_few_sync = OnTooFewSyncStandbys::Degrade;
    passes(&two);
    passes(&surviving(SurvivalTarget::Region, "eu eu us us ap", SyncStandbyScope::Regions));

    let one_remote = surviving(SurvivalTarget::Zone, "eu eu eu us", SyncStandbyScope::Regions);
    warned(&one_remote, [field, "without zone us/z4, commits of pg1 block", fix]);
    // The goal binds in the first region only.
    let two_remote = surviving(SurvivalTarget::Zone, "eu eu eu us us", SyncStandbyScope::Region);
    warned(&two_remote, [field, "without zone us/z4, commits of pg5 block", fix]);
}
