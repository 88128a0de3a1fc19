//! Tests when alerts open and close, and the outbox that queues their notifications.

use proptest::prelude::*;

use super::bench::*;
use super::drills::{KILL, Site, plan};
use super::regions::over_regions;
use crate::alert::{AlertKind, AlertMessage, AlertSeverity, AlertTransition, Symptom};
use crate::authz::{AccessRole, Principal};
use crate::command::{AlertCommand, ServiceCommand, StateCommand};
use crate::decide::alerts::{AlertDecider, AlertInfoByCoordinator, CoordinatorAlertInfo};
use crate::decide::roles::LeaderView;
use crate::decide::summary::{Code, HealthProblem, HealthSummarizer};
use crate::decide::voters::Voter;
use crate::id::NodeId;
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::spec::{ReplicationMode, ServiceSpec, SyncStandbyScope};
use crate::state::ReplicatedState;
use crate::state::alerts::MAX_NOTIFICATIONS;
use crate::state::role::aftermath::ResolvedFailoverProblems;
use crate::state::role::approval_request::VoteChoice;
use crate::time::WallMs;

const PAGER: &str = "pager";
const NOTHING: [&str; 0] = [];

struct Paged {
    site: Site,
    deciders: (HealthSummarizer, AlertDecider),
    members: AlertInfoByCoordinator,
    /// A condition that instance `a` reports.
    condition: Option<ConditionKind>,
    /// A problem that the leader meets.
    problem: Option<HealthProblem>,
}

fn node(receivers: &[&str], expiring: &[&str]) -> Option<CoordinatorAlertInfo> {
    let owned = |all: &[&str]| all.iter().map(|it| (*it).to_owned()).collect();
    Some(CoordinatorAlertInfo {
        receivers: owned(receivers),
        expiring_certificates: owned(expiring),
    })
}

fn apply(bench: &mut Bench, command: AlertCommand) -> Reply {
    bench.apply_as(&Principal::cluster_identity(), StateCommand::Alert(command))
}

impl Paged {
    fn new(site: Site) -> Self {
        let members = [(NodeId(1), node(&[PAGER], &[]))].into();
        let mut it = Self {
            site,
            deciders: (HealthSummarizer::default(), AlertDecider::new(20_000)),
            members,
            condition: None,
            problem: None,
        };
        assert_eq!(it.after(8_000), NOTHING);
        it
    }

    fn plain() -> Self {
        Self::new(Site::new(spec(ReplicationMode::Quorum)))
    }

    fn change_leader(&mut self) {
        self.site.term += 1;
        self.deciders = (HealthSummarizer::default(), AlertDecider::new(20_000));
    }

    /// The notifications of the next `ms`.
    fn after(&mut self, ms: u64) -> Vec<String> {
        let before = self.site.bench.state.notifications().len();
        for _ in 0..ms / 500 {
            self.site.run(500);
            if let Some(kind) = self.condition.filter(|_| !self.site.bench.agents["a"].cut) {
                let held = vec![InstanceCondition::new(kind, 1, "the cause")];
                self.site.bench.says("a", |seen| seen.conditions = held);
            }
            let Bench { state, facts, now, .. } = &self.site.bench;
            let (term, skew) = (Some(self.site.term), SkewVerdict::Agrees);
            let view = LeaderView { state, facts, term, skew, now: at(*now), wall: WallMs(*now) };
            self.deciders.0.sample(&view);
            if let Some(problem) = self.problem.clone() {
                self.deciders.0.record_recurring_problem(&service(), problem, view.now);
            }
            // A proposal whose answer is lost comes again.
            for command in self.deciders.1.decide(&view, &self.deciders.0, &self.members).commands {
                self.site.bench.apply_as(&Principal::cluster_identity(), command.clone());
                self.site.bench.apply_as(&Principal::cluster_identity(), command);
            }
        }
        let new = self.site.bench.state.notifications().values().skip(before);
        new.map(|it| [it.kind.as_str(), it.transition.as_str(), it.severity.as_str()].join(" "))
            .collect()
    }

    fn has_title(&self, part: &str) -> bool {
        self.site.bench.state.notifications().values().any(|it| it.message.title.contains(part))
    }
}

fn in_two_regions(rpo_ms: u64) -> ServiceSpec {
    let mut spec = over_regions(SyncStandbyScope::Region);
    spec.policy.placement.rpo_ms = rpo_ms;
    spec
}

#[test]
fn a_failover_is_one_alert_until_the_old_primary_is_back_and_a_switchover_is_none() {
    let mut it = Paged::plain();
    it.site.bench.cut(&["a"], true, 0);
    assert_eq!(it.after(20_000), ["failover opened warning"]);
    assert!(it.has_title("and takes writes. No acknowledged commit is lost"));
    it.change_leader();
    assert_eq!(it.after(20_000), NOTHING);
    it.site.bench.cut(&["a"], false, 0);
    assert_eq!(it.after(20_000), ["failover resolved warning"]);
    assert!(it.has_title("the old primary a has rejoined as a standby"));
    it.change_leader();
    it.site.bench.switchover(Some("a"));
    assert_eq!(it.after(20_000), NOTHING);
    assert_eq!(it.site.bench.holder(), "a");
}

#[test]
fn a_failover_that_keeps_its_primary_names_no_other_and_no_old_one() {
    let mut it = Paged::plain();
    let bench = &mut it.site.bench;
    bench.cut(&["b", "c"], true, 0);
    bench.open_fence(crate::role::FenceKind::Failover { verdict: "operator".into(), to: None });
    bench.run(6_900);
    bench.cut(&["b", "c"], false, 10_000);
    it.after(20_000);
    assert!(it.has_title("s kept a as its primary after a failover attempt"));
    assert!(it.has_title("s: the failover is over"));
}

#[test]
fn a_new_leader_announces_a_failover_that_is_over_unless_it_was_before_the_first_receiver() {
    let fail_and_return = |site: &mut Site| {
        let primary = site.bench.open();
        site.bench.cut(&primary, true, 3_000);
        site.bench.cut(&primary, false, 10_000);
    };
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    fail_and_return(&mut site);
    let mut it = Paged::new(site);
    fail_and_return(&mut it.site);
    it.change_leader();
    assert_eq!(it.after(20_000), ["failover opened warning", "failover resolved warning"]);
    fail_and_return(&mut it.site);
    assert!(it.after(20_000).contains(&"repeated_failure opened critical".to_owned()));
}

#[test]
fn an_approval_that_holds_up_writes_is_critical_and_a_loss_stays_open_until_it_is_acknowledged() {
    let mut it = Paged::new(Site::new(in_two_regions(0)));
    it.site.bench.cut(&["a", "b"], true, 0);
    assert_eq!(it.after(15_000), ["outage opened critical", "approval opened critical"]);
    it.change_leader();
    assert_eq!(it.after(60_000), ["approval updated critical"]);
    assert!(it.has_title("unanswered for"));
    assert_eq!(it.site.bench.vote("bob", VoteChoice::YesUnproven), "");
    assert!(it.after(10_000).contains(&"approval resolved critical".to_owned()));
    assert!(it.has_title("bob approved the request"));
    assert!(
        it.has_title("its failover NEEDS APPROVAL")
            && it.has_title("Nothing proves that a has stopped")
    );
    it.site.bench.cut(&["a", "b"], false, 0);
    it.after(60_000);
    assert!(it.has_title("s takes writes again, on c"));
    let open = Vec::from_iter(
        it.site.bench.state.alerts().values().map(|it| it.last.message.title.clone()),
    );
    assert!(open[0].contains("may be lost") && !open[0].contains("Nothing proves"), "{open:?}");
    let closed = ResolvedFailoverProblems { fence: false, loss: true };
    let known = ServiceCommand::Acknowledge { operation: None, closed, reason: "so".into() };
    it.site.bench.apply(StateCommand::Service(service(), known));
    assert!(it.after(10_000).contains(&"failover resolved critical".to_owned()));
}

#[test]
fn an_outage_that_ends_before_its_failover_does_becomes_a_warning() {
    let mut it = Paged::plain();
    it.site.bench.agents.get_mut("c").unwrap().starves = true;
    it.site.bench.cut(&["a"], true, 0);
    assert_eq!(it.after(10_000), ["outage opened critical"]);
    it.site.bench.agents.get_mut("c").unwrap().starves = false;
    assert_eq!(it.after(20_000), ["outage updated warning"]);
    assert!(it.has_title("and takes writes"));
}

#[test]
fn each_problem_code_reaches_the_receivers_with_its_alert_and_its_severity() {
    use AlertKind::{Approval, Backup, Degraded, Failover, Outage, WritesUnknown};
    // These alerts also read the log's rows. The tests above make each of them happen.
    let has_own_test = |code: &Code| {
        matches!(code.alert_kind(), Some(Outage | WritesUnknown | Failover | Approval))
    };
    let spec = in_two_regions(30_000);
    for code in Code::all().filter(|it| !has_own_test(it)) {
        let region = &spec.instances[2].locality.region;
        let what = crate::reason!(health_region_unknown, region, rpo_ms = 30_000_u64);
        let mut it = Paged::new(Site::new(spec.clone()));
        it.problem =
            Some(HealthProblem::new(code, what, "the step".into()).for_instance(&name("a")));
        let mut reported = it.after(3_000);
        let coming = Vec::from_iter(it.deciders.1.coming().map(|it| it.kind));
        assert_eq!(coming, Vec::from_iter(code.alert_kind()), "{code:?}");
        // Two codes stand for the many with a delay of minutes.
        reported.extend(match code.alert_kind() {
            Some(Degraded) if matches!(code, Code::Paused | Code::ServiceQuarantined) => {
                it.after(301_000)
            }
            None | Some(Degraded) => continue,
            Some(Backup) => it.after(61_000),
            Some(_) => it.after(31_000),
        });
        assert_eq!(reported[0], format!("{} opened {}", coming[0], code.severity()), "{code:?}");
    }
}

#[test]
fn the_last_spare_node_is_a_warning_that_escalates() {
    let mut it = Paged::plain();
    let voter = |id| Voter {
        node: NodeId(id),
        locality: Default::default(),
        is_leader: id == 1,
        is_current: id < 3,
    };
    it.deciders.1.voters = (1..=3).map(voter).collect();
    assert_eq!(
        it.after(90_000),
        ["no_spare_node opened warning", "no_spare_node escalated critical"]
    );
    it.deciders.1.voters[2].is_current = true;
    assert_eq!(it.after(40_000), ["no_spare_node resolved critical"]);
}

#[test]
fn a_new_leader_does_not_resolve_a_lag_that_it_has_not_measured_yet() {
    let mut it = Paged::new(Site::new(in_two_regions(30_000)));
    it.site.bench.agents.get_mut("c").unwrap().starves = true;
    assert_eq!(it.after(45_000), ["lag opened warning"]);
    it.change_leader();
    assert_eq!(it.after(45_000), NOTHING);
    it.site.bench.agents.get_mut("c").unwrap().starves = false;
    assert_eq!(it.after(15_000), ["lag resolved warning"]);
}

#[test]
fn a_condition_alerts_when_it_lasts_and_silence_does_not_resolve_it() {
    use ConditionKind::*;
    for (condition, kind) in [(ArchiveGap, "archive"), (CertificateExpires, "certificate")] {
        let mut it = Paged::plain();
        it.condition = Some(condition);
        assert_eq!(it.after(9_000), NOTHING);
        assert_eq!(it.after(25_000), [format!("{kind} opened warning")]);
        it.site.bench.cut(&["a", "b", "c"], true, 0);
        assert_eq!(it.after(40_000), ["outage opened critical"]);
        it.condition = None;
        it.site.bench.cut(&["a", "b", "c"], false, 0);
        assert!(it.after(40_000).contains(&format!("{kind} resolved warning")));
    }
}

#[test]
fn symptoms_that_begin_together_are_one_alert_which_resolves_with_the_last() {
    let mut it = Paged::plain();
    it.members.insert(NodeId(2), node(&[], &["soon"]));
    assert_eq!(it.after(5_000), NOTHING);
    it.members.insert(NodeId(3), node(&[], &["soon"]));
    assert_eq!(it.after(15_000), ["certificate opened warning"]);
    assert!(it.has_title("2 expiring certificates"));
    it.members.extend([(NodeId(2), node(&[], &[])), (NodeId(3), None)]);
    assert_eq!(it.after(15_000), NOTHING);
    it.members.remove(&NodeId(3));
    assert_eq!(it.after(15_000), ["certificate resolved warning"]);
}

#[test]
fn a_second_failed_drill_escalates_and_a_passed_one_resolves() {
    let mut it = Paged::plain();
    for (rto_ms, expected) in
        [(1, "opened warning"), (1, "escalated critical"), (1_000, "resolved critical")]
    {
        let mut plan = plan(&[KILL]);
        plan.targets.rto_ms = Some(rto_ms);
        it.site.ask(plan, true);
        it.site.finish();
        let mut reported = it.after(10_000);
        reported.retain(|line| !(line.starts_with("failover") && line.ends_with("info")));
        assert_eq!(reported, [format!("drill_failed {expected}")]);
    }
}

#[test]
fn a_receiver_keeps_its_backlog_while_a_silent_node_may_name_it() {
    let mut it = Paged::plain();
    it.members.extend([(NodeId(1), node(&[], &[])), (NodeId(2), None)]);
    it.site.bench.cut(&["a"], true, 0);
    it.after(10_000);
    assert_eq!(it.site.bench.state.notification_outbox().pending(PAGER).count(), 1);
    it.members.insert(NodeId(2), node(&[], &[]));
    it.after(1_000);
    assert!(
        it.site.bench.state.subscriptions().is_empty() && it.site.bench.state.alerts().is_empty()
    );
}

fn outage(subject: u64) -> Symptom {
    Symptom {
        kind: AlertKind::Outage,
        subject: subject.to_string(),
        operation: None,
        part: String::new(),
    }
}

fn open(symptoms: Vec<Symptom>) -> AlertCommand {
    AlertCommand::Open {
        symptoms,
        severity: AlertSeverity::Warning,
        message: AlertMessage::default(),
    }
}

#[test]
fn a_full_outbox_drops_the_oldest_and_counts_them_for_the_receiver_that_lacks_them() {
    let mut bench = Bench::new(spec(ReplicationMode::Quorum));
    let refused = bench.apply_as(
        &Principal::new(AccessRole::Admin, "ann"),
        StateCommand::Alert(open(vec![outage(0)])),
    );
    assert!(matches!(refused, Reply::Rejected(_)));
    for receiver in ["down", "up"] {
        apply(&mut bench, AlertCommand::Subscribe { receiver: receiver.into() });
    }
    for through in 1..=MAX_NOTIFICATIONS + 3 {
        apply(&mut bench, open(vec![outage(through)]));
        apply(
            &mut bench,
            AlertCommand::Acknowledge { receiver: "up".into(), through, refused_count: 0 },
        );
    }
    let state = ReplicatedState::decode_snapshot(&bench.state.encode_snapshot()).unwrap();
    let backlogs = Vec::from_iter(
        state.notification_outbox().backlogs().map(|(_, it)| (it.pending, it.dropped)),
    );
    assert_eq!(backlogs, [(MAX_NOTIFICATIONS, 3), (0, 0)]);
    assert_eq!(state.notifications().len() as u64, MAX_NOTIFICATIONS);
}

/// Made-up snapshots have only the tables of the positional layouts.
#[test]
fn formats_of_alerts_are_read_and_written_as_each_release_did() {
    type Rows = (crate::state::alerts::Alert, crate::state::alerts::ReceiverSubscription);
    let encode = |rows: &Rows| minicbor::to_vec(rows).unwrap();
    let decode = |bytes: &[u8]| minicbor::decode(bytes).map_err(|why| why.to_string());
    regent_formats::Format::new(env!("CARGO_MANIFEST_DIR"), "alert-rows", &encode, &decode).check();
}

proptest! {
    #[test]
    fn each_alert_opens_escalates_and_resolves_at_most_once_and_in_this_order(
        steps in prop::collection::vec((0..3, prop::collection::vec(0..4_u64, 0..3), 0..8_usize), 0..40)
    ) {
        let (mut bench, mut ids) = (Bench::new(spec(ReplicationMode::Quorum)), Vec::new());
        for (verb, subjects, which) in steps {
            let (symptoms, message) = (subjects.into_iter().map(outage).collect(), AlertMessage::default());
            match (verb, ids.get(which).copied()) {
                (1, Some(id)) => _ = apply(&mut bench, AlertCommand::Escalate { id, message }),
                (2, Some(id)) => _ = apply(&mut bench, AlertCommand::Clear { id, symptoms, message }),
                _ => ids.extend(apply(&mut bench, open(symptoms)).revision()),
            }
        }
        let (all, open) = (bench.state.notifications(), bench.state.alerts());
        for one in all.values() {
            use AlertTransition::*;
            let life = all.values().filter(|it| it.alert == one.alert);
            let life = Vec::from_iter(life.map(|it| it.transition));
            match open.values().any(|it| it.last.alert == one.alert) {
                true => prop_assert!(matches!(life[..], [Opened] | [Opened, Escalated])),
                false => prop_assert!(matches!(life[..], [Opened, Resolved] | [Opened, Escalated, Resolved])),
            }
        }
        let count = |at| open.values().filter(|it| it.active.contains(&outage(at))).count();
        prop_assert!((0..4).all(|at| count(at) <= 1));
    }
}
