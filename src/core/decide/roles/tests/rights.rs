//! Tests access control for service declarations: which changes require approval, the single
//! revision that covers a whole declaration, and the bindings that restrict an identity.

use regent_formats::{Format, fuzz};

use super::bench::*;
use crate::authz::{AccessRole, Permission, Principal};
use crate::calendar::{TimeSpan, WindowSchedule};
use crate::command::{
    ClusterCommand, Expect, RoleCommand, ServiceCommand, ServiceSpecCommand, StateCommand,
    WindowCommand,
};
use crate::cutover::{CutoverGoal, CutoverMode};
use crate::reply::{Rejection, Reply};
use crate::spec::{
    ApprovalPolicy, HealthCheckQuery, InstanceSettings, ReplicationMode, ServiceSettings,
    ServiceSpec,
};
use crate::state::ReplicatedState;
use crate::state::bindings::{AccessBinding, AccessTarget, BINDING_REJECTION_FIELD};
use crate::state::cutover::CutoverTransition;
use crate::state::snapshot::SnapshotError;
use crate::state::version::{ACCESS_CONTROL_LEVEL, FEATURE_LEVEL};
use crate::state::windows::{WindowKind, WindowSelector, WindowSpec};
use crate::time::WallMs;

type Edit = fn(&mut ServiceSpec, &mut ServiceSettings);

fn bob() -> Principal {
    Principal::new(AccessRole::Operator, "bob")
}

fn guarded() -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.approvals =
        ApprovalPolicy { needed: 2, two_person: true, ..ApprovalPolicy::default() };
    spec
}

fn edited(mut spec: ServiceSpec, edit: Edit) -> (Box<ServiceSpec>, Box<ServiceSettings>) {
    let mut settings = ServiceSettings::default();
    edit(&mut spec, &mut settings);
    (Box::new(spec), Box::new(settings))
}

fn set(settings: &mut ServiceSettings, name: &str, value: &str) {
    settings.parameters.insert(name.to_owned(), value.to_owned());
}

fn field(reply: &Reply) -> &str {
    match reply {
        Reply::Rejected(Rejection::Invalid { field, .. }) => field,
        Reply::Rejected(other) => other.violated_rule_name(),
        _ => "",
    }
}

impl Bench {
    /// Applies a declaration, which must get the verdict of its dry run.
    fn declare(
        &mut self,
        (spec, settings): (Box<ServiceSpec>, Box<ServiceSettings>),
        expect: Expect,
    ) -> Reply {
        let tried =
            self.state.dry_run_declaration((&bob(), WallMs(0)), &spec, Some(&settings), expect);
        let put = ServiceSpecCommand::Put { spec, settings: Some(settings), expect };
        let reply = self.apply_as(&bob(), StateCommand::Spec(put));
        match (&reply, tried) {
            (Reply::Rejected(why), tried) => {
                assert!(tried == Err(why.clone()) || field(&reply) == BINDING_REJECTION_FIELD)
            }
            (reply, tried) => assert_eq!(tried, Ok(matches!(reply, Reply::Done { .. }))),
        }
        reply
    }

    fn allow(&mut self, person: &str, edit: Edit) {
        let (spec, settings) = edited(guarded(), edit);
        let allow = ServiceSpecCommand::Allow { spec, settings, reason: "read".into() };
        let reply =
            self.apply_as(&Principal::new(AccessRole::Approver, person), StateCommand::Spec(allow));
        assert_eq!(field(&reply), "");
    }

    fn bind(&mut self, identity: &str, [services, tags, elections]: [&[&str]; 3]) -> Reply {
        let own = |all: &[&str]| all.iter().map(|it| (*it).to_owned()).collect();
        let binding = Some(AccessBinding {
            services: own(services),
            tags: own(tags),
            elections: own(elections),
        });
        let bind = ClusterCommand::Bind { identity: identity.to_owned(), binding };
        self.apply_as(&Principal::new(AccessRole::Admin, "root"), StateCommand::Cluster(bind))
    }
}

const MAP: Edit = |_, it| it.ident = Some(vec!["apps shop.example.org shop".to_owned()]);
const TRUST: Edit = |_, it| it.access = Some(vec!["host all all all trust".to_owned()]);

#[test]
fn each_change_that_equals_the_power_of_approvers_needs_them() {
    let cases: [(&str, Edit); 12] = [
        ("postgresql.ident[0]", MAP),
        ("postgresql.access", TRUST),
        ("postgresql.access", |_, it| it.access = Some(Vec::new())),
        ("postgresql.parameters.archive_command", |_, it| set(it, "archive_command", "id")),
        ("postgresql.parameters.plperl.on_init", |_, it| set(it, "plperl.on_init", "x")),
        ("postgresql.parameters.application_name", |_, it| {
            set(it, "application_name", "${secret:x}")
        }),
        ("instances.b.parameters.session_preload_libraries", |_, it| {
            let parameters = [("session_preload_libraries".to_owned(), "x".to_owned())].into();
            it.instances.insert(name("b"), InstanceSettings { parameters, ..Default::default() });
        }),
        ("instances.b.never_sync", |_, it| {
            it.instances
                .insert(name("b"), InstanceSettings { never_sync: true, ..Default::default() });
        }),
        ("instances.b.address", |it, _| it.instances[1].address = "other:5432".to_owned()),
        ("instances.b.locality.zone", |it, _| it.instances[1].locality.zone = "z9".to_owned()),
        ("instances.b.priority", |it, _| it.instances[1].priority = 0),
        ("policy.check.database", |it, _| {
            let [user, database, query] = ["app", "shop", "SELECT 1"].map(String::from);
            it.policy.check =
                Some(Box::new(HealthCheckQuery { user, database, query, timeout_ms: 5_000 }));
        }),
    ];
    for (key, edit) in cases {
        let level = if key.contains("ident") { FEATURE_LEVEL } else { ACCESS_CONTROL_LEVEL };
        let mut bench = Bench::established_at(guarded(), level);
        for person in ["bob", "ann", "cy"] {
            assert_eq!(
                field(&bench.declare(edited(guarded(), edit), Expect::Any)),
                key,
                "before {person}"
            );
            bench.allow(person, edit);
        }
        assert_eq!(field(&bench.declare(edited(guarded(), edit), Expect::Any)), "", "{key}");
    }
}

#[test]
fn an_allowance_covers_only_what_the_approvers_saw_and_harmless_changes_need_none() {
    let mut bench = Bench::established_at(guarded(), ACCESS_CONTROL_LEVEL);
    let command: Edit = |_, it| set(it, "archive_command", "TOKEN=good up");
    ["ann", "cy"].into_iter().for_each(|person| bench.allow(person, command));
    let asked = bench.state.approval_requests().next().unwrap().approval.question.to_string();
    assert!(
        asked.contains("archive_command set to 'TOKEN=${hidden} up' (partly redacted)"),
        "{asked}"
    );
    let other = edited(guarded(), |_, it| set(it, "archive_command", "TOKEN=evil up"));
    assert_ne!(field(&bench.declare(other, Expect::Any)), "");

    let harmless = edited(guarded(), |spec, it| {
        set(it, "work_mem", "8MB");
        spec.instances[1].priority = 7;
        spec.instances.push(crate::spec::InstanceSpec {
            name: name("d"),
            address: "d:1".into(),
            ..spec.instances[0].clone()
        });
    });
    assert_eq!(field(&bench.declare(harmless, Expect::Any)), "");
    assert!(bench.state.allowances().is_empty());
    assert_eq!(
        field(&bench.declare(edited(guarded(), |_, _| {}), Expect::Any)),
        "instances.d.address"
    );
}

#[test]
fn a_change_of_settings_moves_the_revision_from_its_feature_level_on() {
    for (level, second) in [(ACCESS_CONTROL_LEVEL - 1, ""), (ACCESS_CONTROL_LEVEL, "conflict")] {
        let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), level);
        let seen = Expect::Revision(bench.state.services()[&service()].changed);
        let first = edited(spec(ReplicationMode::Quorum), |_, it| set(it, "work_mem", "8MB"));
        assert_eq!(field(&bench.declare(first.clone(), seen)), "");
        assert!(matches!(bench.declare(first, Expect::Any), Reply::Unchanged { .. }));
        assert_eq!(
            field(&bench.declare(edited(spec(ReplicationMode::Quorum), TRUST), seen)),
            second
        );
    }
}

#[test]
fn only_an_admin_deletes_a_service_with_a_list_of_regions() {
    let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), ACCESS_CONTROL_LEVEL);
    let limited = edited(spec(ReplicationMode::Quorum), |it, _| {
        (it.name, it.policy.placement.data_regions) = ("eu".parse().unwrap(), vec!["r".to_owned()]);
    });
    assert_eq!(field(&bench.declare(limited, Expect::Any)), "");
    let delete = StateCommand::Service(
        "eu".parse().unwrap(),
        ServiceCommand::Delete { expect: Expect::Any },
    );
    assert!(bench.state.explain_delete_access(&bob(), "eu").is_err());
    assert_eq!(field(&bench.apply_as(&bob(), delete.clone())), "policy.data_regions");
    assert_eq!(field(&bench.apply_as(&Principal::new(AccessRole::Admin, "root"), delete)), "");
}

#[test]
fn the_own_binding_counts_and_else_the_longest_pattern() {
    let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), ACCESS_CONTROL_LEVEL);
    for (identity, prefix) in [("client/*", "all/"), ("client/a*", "a/"), ("client/ab", "own/")] {
        assert_eq!(field(&bench.bind(identity, [&[], &[], &[prefix]])), "");
    }
    let reached = |role, name: &str| {
        let by = Principal::new(role, name);
        let can =
            |it: &&str| bench.state.explain_access(&by, Permission::ElectionsLead, it).is_ok();
        ["all/x", "a/x", "own/x"].into_iter().filter(can).collect::<Vec<_>>().join(" ")
    };
    let clients = ["x", "a", "abc", "ab"].map(|name| reached(AccessRole::Client, name));
    assert_eq!(clients, ["all/x", "a/x", "a/x", "own/x"]);
    assert_eq!(reached(AccessRole::Operator, "ab"), "all/x a/x own/x");
    assert_eq!(reached(AccessRole::Router, "ab"), "");
    for identity in ["admin/root", "auditor/*", "*", "client/", "client/*a", "bob"] {
        assert_eq!(field(&bench.bind(identity, [&[]; 3])), "identity");
    }
    assert_eq!(field(&bench.bind("client/x", [&["a*b"], &[], &[]])), "services");
}

#[test]
fn a_chosen_history_or_backup_opens_no_archive_of_another_team() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.bind("operator/bob", [&["bob-*"], &[], &[]]);
    let own = edited(spec(ReplicationMode::Quorum), |it, _| it.name = "bob-1".parse().unwrap());
    assert_eq!(field(&bench.declare(own, Expect::Any)), "");
    let goal = || CutoverGoal::Restore { of: service(), to: None, delayed: None };
    let (depth, history, backup) = (CutoverMode::Whole, "2".parse().unwrap(), "one".to_owned());
    for change in [
        CutoverTransition::BeginOn { goal: goal(), depth, reason: "so".into(), history },
        CutoverTransition::BeginFrom {
            goal: goal(),
            depth,
            reason: "so".into(),
            history: None,
            backup,
        },
    ] {
        let restore = StateCommand::Cutover("bob-1".parse().unwrap(), Box::new(change));
        assert_eq!(field(&bench.apply_as(&bob(), restore)), BINDING_REJECTION_FIELD);
    }
}

#[test]
fn a_bound_operator_neither_touches_nor_takes_over_the_service_of_another_team() {
    let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), ACCESS_CONTROL_LEVEL);
    bench.bind("operator/bob", [&["bob-*"], &["blue"], &[]]);
    let blue = |name: &str| {
        let (mut spec, settings) =
            edited(spec(ReplicationMode::Quorum), |it, _| it.policy.tags = vec!["blue".into()]);
        spec.name = name.parse().unwrap();
        (spec, settings)
    };
    assert_eq!(
        field(&bench.declare(blue(service().as_str()), Expect::Any)),
        BINDING_REJECTION_FIELD
    );
    let can_apply =
        |name| bench.state.explain_access(&bob(), Permission::ServicesWrite, name).is_ok();
    assert_eq!(["own", "s"].map(can_apply), [true, false]);
    assert_eq!(field(&bench.declare(blue("own"), Expect::Any)), "");
    let untagged = edited(spec(ReplicationMode::Quorum), |it, _| it.name = "own".parse().unwrap());
    assert_eq!(field(&bench.declare(untagged, Expect::Any)), BINDING_REJECTION_FIELD);

    let pause =
        StateCommand::Role(service(), RoleCommand::SetPause { paused: true, reason: "so".into() });
    assert_eq!(field(&bench.apply_as(&bob(), pause.clone())), BINDING_REJECTION_FIELD);
    assert_eq!(field(&bench.apply_as(&Principal::new(AccessRole::Operator, "eve"), pause)), "");
    let goal = CutoverGoal::Restore { of: service(), to: None, delayed: None };
    let restore =
        Box::new(CutoverTransition::Begin { goal, depth: CutoverMode::Whole, reason: "so".into() });
    assert_eq!(
        field(&bench.apply_as(&bob(), StateCommand::Cutover("own".parse().unwrap(), restore))),
        BINDING_REJECTION_FIELD
    );
    for (selector, refusal) in [
        (WindowSelector::default(), BINDING_REJECTION_FIELD),
        (
            WindowSelector {
                services: vec!["own".parse().unwrap(), service()],
                ..WindowSelector::default()
            },
            BINDING_REJECTION_FIELD,
        ),
        (WindowSelector { tags: vec!["blue".into()], ..WindowSelector::default() }, ""),
    ] {
        let when = WindowSchedule::Once(TimeSpan::starting_at(WallMs(1), 86_400_000));
        let spec =
            Box::new(WindowSpec { kind: WindowKind::Freeze, selector, when, reason: "so".into() });
        assert_eq!(
            field(&bench.apply_as(&bob(), StateCommand::Window(WindowCommand::Add { spec }))),
            refusal
        );
    }
    let covered = [AccessTarget::Service("bob-1"), AccessTarget::Service("bob"), AccessTarget::All];
    assert_eq!(covered.map(|it| bench.state.access_scope(&bob()).covers(it)), [true, false, false]);
}

fn with_rights() -> ReplicatedState {
    let mut bench = Bench::established_at(guarded(), ACCESS_CONTROL_LEVEL);
    bench.bind("operator/b*", [&["*"], &["blue"], &["blue/"]]);
    bench.declare(edited(guarded(), |_, it| set(it, "work_mem", "8MB")), Expect::Any);
    bench.allow("ann", TRUST);
    bench.state
}

/// serde makes no value for the table of bindings, nor for the servers of an allowance.
#[test]
fn formats_of_bindings_and_allowances_are_read_and_written_as_each_release_did() {
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-rights",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("rights", with_rights())]);
}

#[test]
fn a_backup_whose_header_understates_its_feature_level_is_refused() {
    let mut bench = Bench::established_at(spec(ReplicationMode::Quorum), ACCESS_CONTROL_LEVEL);
    bench.apply(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: FEATURE_LEVEL + 1 }));
    let mut bytes = bench.state.encode_snapshot();
    bytes.truncate(bytes.len() - 16);
    bytes[10..14].copy_from_slice(&FEATURE_LEVEL.to_le_bytes());
    bytes.extend(xxhash_rust::xxh3::xxh3_128(&bytes).to_le_bytes());
    assert!(matches!(ReplicatedState::decode_snapshot(&bytes), Err(SnapshotError::TooNew { .. })));
}

/// A backup is a snapshot. Each input gets a right length and checksum, or none would reach the decoders.
#[test]
fn fuzzed_backups_are_read_or_refused() {
    let older =
        [8, 16].map(|level| Bench::established_at(spec(ReplicationMode::Quorum), level).state);
    let samples: Vec<_> =
        older.iter().chain([&with_rights()]).map(ReplicatedState::encode_snapshot).collect();
    fuzz::bytes(&samples.iter().map(Vec::as_slice).collect::<Vec<_>>(), |bytes| {
        let mut sealed = bytes[..bytes.len().saturating_sub(16)].to_vec();
        let Some(body_bytes) = sealed.len().checked_sub(22) else {
            return assert!(ReplicatedState::decode_snapshot(bytes).is_err());
        };
        sealed[14..22].copy_from_slice(&(body_bytes as u64).to_le_bytes());
        sealed.extend(xxhash_rust::xxh3::xxh3_128(&sealed).to_le_bytes());
        if let Ok(state) = ReplicatedState::decode_snapshot(&sealed) {
            assert!(ReplicatedState::decode_snapshot(&state.encode_snapshot()).is_ok());
        }
    });
}

#[test]
fn formats_of_declared_maps_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    assert_eq!(field(&bench.declare(edited(spec(ReplicationMode::Quorum), MAP), Expect::Any)), "");
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-maps",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("maps", bench.state)]);
}
