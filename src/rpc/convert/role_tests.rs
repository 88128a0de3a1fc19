//! Tests the protobuf conversion of messages between agents and coordinators: round trips, and the
//! rejection of invalid messages.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use prost::Message;
use regent_core::command::IdempotencyKey;
use regent_core::drill::DrillFault;
use regent_core::id::*;
use regent_core::limits::{MAX_INSTANCES, MAX_TEXT_BYTES};
use regent_core::reply::{Rejection, RoleChangeRule};
use regent_core::role::condition::{ConditionKind, InstanceCondition, MAX_CONDITIONS};
use regent_core::role::observe::{
    FencerSummary, InstanceGauges, InstanceStatusReport, LoginProbeResult, PeerReachability,
    ServerRunState, TestCommitStatus, WalReceiverStatus, WalSenderStatus,
};
use regent_core::role::{
    AgentStartReport, DataDirectoryIdentity, DesiredRole, Directive, DirectiveNumber, FenceAckKind,
    FencerGuarantee, LeaseHolderInstant, Lsn, MachineBoot, MaintenanceKind, Position,
    PrimaryStopInstant, Receipt, SyncSet,
};

use super::agent::{
    AgentHello, AgentLogRequest, AgentRequestOutcome, AgentRequestRefusal, FromAgent,
    FromCoordinator, Instruction, agent_message_from_proto, agent_message_to_proto,
    agent_response_to_proto, coordinator_message_from_proto, instruction_to_proto,
};
use super::maintenance::{
    InstructedSettings, SettingsCheck, SettingsCheckResult, settings_check_message,
};
use super::observe::{observation_from_proto, observation_to_proto};
use super::status::{command_rejected, not_leader, outcome_unknown, overloaded};
use super::tests::spec;
use crate::limits::MAX_AGENT_MESSAGE_BYTES;
use crate::pb::v1;

fn instance() -> impl Strategy<Value = InstanceName> {
    "[a-z][a-z0-9-]{0,9}".prop_map(|name| name.parse().unwrap())
}

fn epoch() -> impl Strategy<Value = Epoch> {
    any::<[u64; 2]>().prop_map(|n| Epoch { incarnation: n[0], revision: Revision(n[1]) })
}

fn number() -> impl Strategy<Value = DirectiveNumber> {
    (epoch(), any::<u64>()).prop_map(|(epoch, n)| DirectiveNumber { epoch, revision: Revision(n) })
}

fn position() -> impl Strategy<Value = Position> {
    (epoch(), any::<u64>(), any::<u32>()).prop_map(|(epoch, end, timeline)| Position {
        epoch,
        end: Lsn(end),
        timeline,
    })
}

fn set() -> impl Strategy<Value = SyncSet> {
    let members = prop::collection::btree_set(instance(), 0..4);
    (epoch(), any::<u64>(), members, 0..4_u32).prop_map(|(epoch, revision, members, k)| SyncSet {
        epoch,
        revision: Revision(revision),
        members,
        k,
    })
}

fn order() -> impl Strategy<Value = DesiredRole> {
    let fence = || any::<u64>().prop_map(Revision);
    prop_oneof![
        Just(DesiredRole::Wait),
        Just(DesiredRole::Quarantined),
        set().prop_map(|set| DesiredRole::Lead { set }),
        instance().prop_map(|upstream| DesiredRole::Follow { upstream }),
        fence().prop_map(|fence| DesiredRole::Detach { fence }),
        (fence(), instance(), position()).prop_map(|(fence, from, upto)| DesiredRole::Fetch {
            fence,
            from,
            upto
        }),
        fence().prop_map(|fence| DesiredRole::Stop { fence }),
        fence().prop_map(|fence| DesiredRole::Resign { fence }),
    ]
}

fn start() -> impl Strategy<Value = AgentStartReport> {
    let data = (any::<[u64; 2]>(), epoch(), prop::option::of(position()), any::<bool>());
    let data = data.prop_map(|(n, epoch, position, out_of_recovery)| DataDirectoryIdentity {
        system: n[0],
        generation: n[1],
        epoch,
        position,
        out_of_recovery,
    });
    let armed = any::<bool>()
        .prop_map(|armed| if armed { FencerGuarantee::Armed } else { FencerGuarantee::Weak });
    let ids = (1..=u64::MAX, 1..=u64::MAX, any::<u64>(), 1..=u64::MAX, any::<u64>());
    (ids, number(), prop::option::of(data), armed).prop_map(|(n, seen, data, fencer)| {
        AgentStartReport {
            session: SessionId(n.0),
            nonce: Nonce(n.1),
            boot: n.2,
            disk: n.3,
            seen,
            data,
            fencer,
            run: Nonce(n.4),
        }
    })
}

fn receipt() -> impl Strategy<Value = Receipt> {
    let proof = prop::sample::select(vec![
        FenceAckKind::Detached,
        FenceAckKind::Recruited,
        FenceAckKind::Stopped,
        FenceAckKind::Resigned,
    ]);
    let ids = (1..=u64::MAX, 1..=u64::MAX, 1..=u64::MAX, any::<u64>());
    (proof, ids, prop::option::of(position()), any::<bool>()).prop_map(
        |(proof, n, position, is_proven)| Receipt {
            instance: "pg1".parse().unwrap(),
            fence: Revision(n.0),
            proof,
            position,
            boot: n.1,
            nonce: Nonce(n.2),
            generation: n.3,
            is_proven,
        },
    )
}

fn observation() -> impl Strategy<Value = InstanceStatusReport> {
    let run = prop::sample::select(vec![
        ServerRunState::Down,
        ServerRunState::Starting,
        ServerRunState::Standby,
        ServerRunState::Primary,
        ServerRunState::Stopping,
        ServerRunState::Rebuilding,
    ]);
    let receiver = (prop::option::of(instance()), any::<bool>(), any::<u64>());
    let receiver = receiver.prop_map(|(upstream, is_streaming, silent_ms)| WalReceiverStatus {
        upstream,
        is_streaming,
        silent_ms,
    });
    let sender = (instance(), any::<bool>(), any::<bool>(), any::<u64>());
    let sender = sender.prop_map(|(standby, is_streaming, is_sync, flushed)| WalSenderStatus {
        standby,
        is_streaming,
        is_sync,
        flush_lsn: Lsn(flushed),
    });
    let sight = (instance(), prop::option::of(any::<u64>()), any::<bool>(), any::<u64>());
    let sight = sight.prop_map(|(instance, last_answer_age_ms, refused, last_attempt_age_ms)| {
        PeerReachability { instance, last_answer_age_ms, refused, last_attempt_age_ms }
    });
    let probe = prop_oneof![
        Just(LoginProbeResult::Unknown),
        any::<u64>().prop_map(LoginProbeResult::Answered),
        (any::<u64>(), "[ -~\n]{0,30}")
            .prop_map(|(since_ms, reason)| LoginProbeResult::Failed { since_ms, reason }),
    ];
    let canary = (any::<u64>(), prop::option::of(any::<bool>()));
    let canary = canary.prop_map(|(age_ms, succeeded)| TestCommitStatus { age_ms, succeeded });
    let set = || prop::option::of((1..=u64::MAX).prop_map(Revision));
    let what = (run, prop::option::of(position()), prop::option::of(receiver), probe);
    let lists = (prop::collection::vec(sender, 0..4), prop::collection::vec(sight, 0..4));
    let sets = (prop::option::of(canary), set(), set(), epoch(), number());
    let texts = ("[ -~]{0,30}", "[ -~]{0,30}", "[ -~]{0,30}", any::<[u64; 5]>());
    (what, lists, sets, texts).prop_map(|(what, lists, sets, texts)| InstanceStatusReport {
        was_stopped_cleanly: texts.0.len() % 2 == 1,
        is_postmaster_active: texts.1.len() % 2 == 1,
        run_state: what.0,
        position: what.1,
        receiver: what.2,
        probe: what.3,
        senders: lists.0,
        peer_probes: lists.1,
        test_commit: sets.0,
        active_sync_set: sets.1,
        replicated_sync_set: sets.2,
        checkpointed_switchover: sets.1,
        serving_epoch: sets.3,
        accepted_directive: sets.4,
        current_step: texts.0,
        problem: texts.1,
        sync_commit_tampering: texts.2,
        replay_lag_bytes: texts.3[0] / 2,
        unreceived_bytes: texts.3[1] / 2,
        ended_at_fork: (texts.3[0] % 3 == 2).then_some(
            regent_core::role::observe::TimelineForkPoint {
                at: regent_core::role::Lsn(7),
                timeline: 2,
            },
        ),
        disk_free_bytes: texts.3[1],
        fencer: FencerSummary {
            slowest_fence_ms: texts.3[2],
            fence_budget_ms: texts.3[3],
            watchdog_ms: texts.3[4],
            has_kernel_deadline: [None, Some(false), Some(true)][(texts.3[4] % 3) as usize],
            without_agent: {
                use regent_core::role::observe::AgentLossOutcome::*;
                [KilledAtDeadline, KilledAfterGrace, KeepsRunning]
                    .get((texts.3[3] % 4) as usize)
                    .copied()
            },
        },
        conditions: ConditionKind::ALL
            .into_iter()
            .take((texts.3[1] % 11) as usize)
            .map(|kind| InstanceCondition::new(kind, texts.3[2], "why"))
            .collect(),
        health_check_address: ["", ":8008", "db1.example.org:8008"][(texts.3[0] % 3) as usize]
            .into(),
        completed_maintenance: Revision(texts.3[1]),
        last_injected_fault: Revision(texts.3[0]),
        lacks_site_slot: texts.3[0] % 2 == 0,
        logical_slots: (texts.3[0] % 4 > 0).then(Default::default),
        has_no_data: texts.3[0] % 3 == 0,
        may_have_clients: texts.3[0] % 3 == 0,
        source: (texts.3[0] % 5 == 0).then(|| {
            Box::new(regent_core::role::outside::ExternalPrimaryReport {
                probed_for_takeover: Some(Revision(7)),
                writable_host: Some("old1:5432".to_owned()),
                unreachable_hosts: vec!["old2:5432".to_owned()],
                lag_ms: Some(3),
                final_position: Some(Position::default()),
                ends_with_shutdown: true,
                stayed_down: true,
                passwords_checksum: 9,
                ..Default::default()
            })
        }),
        versions: regent_core::role::observe::InstanceVersions {
            agent: "0.3.0+4353d3d".to_owned(),
            fencer: ["", "0.3.0"][(texts.3[0] % 2) as usize].to_owned(),
        },
        idle_interval_ms: texts.3[1],
        gauges: InstanceGauges {
            commit_us: Some(texts.3[2]),
            min_free_bytes: Some(texts.3[3]),
            ca_bundle_hash: Some(texts.3[0]),
            certificate_expires_at: Some(regent_core::time::WallMs(texts.3[1])),
            self_test_age_ms: Some(texts.3[1]),
            data_bytes: Some(texts.3[2]),
            has_failover_slots: texts.3[2] % 2 == 1,
        },
        discarded: (texts.3[0] % 3 == 1).then(|| regent_core::role::observe::DiscardedCommits {
            fork: regent_core::role::Lsn(7),
            timeline: 2,
            count: 3,
            is_partial: true,
            kept_in: "/orphaned/1".into(),
        }),
        restore_windows: (texts.3[0] % 3 == 0).then(|| {
            regent_core::role::observe::RestorableRanges {
                windows: vec![(regent_core::time::WallMs(1), regent_core::time::WallMs(2))],
                newest_backup: Some(regent_core::time::WallMs(1)),
                highest_timeline: Some(3),
                backup_age_limit_ms: Some(4),
            }
        }),
        restart_lowers_setting: texts.3[1] % 2 == 0,
    })
}

fn from_agent() -> impl Strategy<Value = FromAgent> {
    let request = || {
        let id = (1..=u64::MAX, 1..=u64::MAX);
        prop::option::of(
            id.prop_map(|(c, s)| IdempotencyKey { client: ClientId(c), serial: Serial(s) }),
        )
    };
    let hello = start().prop_map(|start| {
        let (service, instance) = ("orders".parse().unwrap(), "pg1".parse().unwrap());
        let checks_settings = start.boot % 2 == 0;
        Box::new(AgentHello {
            service,
            instance,
            start,
            checks_settings,
            knows_sites: !checks_settings,
            feature_level: 17,
        })
    });
    let ask = prop_oneof![
        start().prop_map(|start| AgentLogRequest::Start(Box::new(start))),
        (receipt(), prop::option::of(any::<(u64, u64)>())).prop_map(|(receipt, stopped)| {
            let stopped = stopped.map(|(boot, at)| PrimaryStopInstant {
                boot: MachineBoot(boot),
                at: LeaseHolderInstant(at),
            });
            AgentLogRequest::Receipt(Box::new(receipt), stopped)
        }),
        (epoch(), 1..=u64::MAX)
            .prop_map(|(epoch, set)| AgentLogRequest::Covered { epoch, set: Revision(set) }),
        (epoch(), any::<u32>(), any::<u64>()).prop_map(|(epoch, timeline, switch)| {
            AgentLogRequest::Promoted { epoch, timeline, switch: Lsn(switch) }
        }),
    ];
    prop_oneof![
        (hello, request()).prop_map(|(hello, request)| FromAgent::Hello(hello, request)),
        (1..=u64::MAX, ask, request()).prop_map(|(n, ask, id)| FromAgent::Ask(n, ask, id)),
        observation().prop_map(|seen| FromAgent::Observation(Box::new(seen))),
        (any::<u64>(), texts()).prop_map(|(number, words)| {
            let problems = words.iter().map(|word| (word.clone(), "why".to_owned())).collect();
            FromAgent::Checked(SettingsCheckResult { number, problems, unchecked: String::new() })
        }),
    ]
}

fn texts() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec("[a-z_.]{1,9}", 0..4)
}

fn at() -> impl Strategy<Value = (Incarnation, Revision)> {
    any::<[u64; 3]>().prop_map(|n| (Incarnation { counter: n[0], id: n[1] }, Revision(n[2])))
}

fn from_coordinator() -> impl Strategy<Value = FromCoordinator> {
    let accepted = (1..=u64::MAX, any::<u64>(), at());
    let accepted = accepted.prop_map(|(boot, mark, read_at)| AgentRequestOutcome::Accepted {
        boot,
        mark: Revision(mark),
        at: read_at,
    });
    let committed = (any::<u64>(), prop::option::of(receipt()));
    let committed = committed.prop_map(|(revision, receipt)| AgentRequestOutcome::Committed {
        revision: Revision(revision),
        receipt: receipt.map(|receipt| (receipt.fence, receipt.proof)),
    });
    let refused = ("[a-z_]{0,9}", "[ -~]{0,30}", any::<bool>(), any::<bool>()).prop_map(
        |(rule, why, unknown, transient)| {
            AgentRequestOutcome::Refused(AgentRequestRefusal { rule, why, unknown, transient })
        },
    );
    let answer = (any::<u64>(), prop_oneof![accepted, committed, refused])
        .prop_map(|(number, outcome)| FromCoordinator::Answer(number, outcome));
    let revision = || prop::option::of((1..=u64::MAX).prop_map(Revision));
    let directive = (number(), order());
    let role = (epoch(), prop::option::of(instance()), prop::option::of(set()), any::<u64>());
    let flags = (any::<[bool; 4]>(), revision(), revision());
    let reported = (at(), directive, role, flags, spec());
    let reported =
        reported.prop_map(|(read_at, (number, order), role, (flags, paused, fence), spec)| {
            let DirectiveNumber { epoch, revision } = number;
            let reported = Instruction {
                read_at,
                directive: Directive { epoch, revision, order },
                epoch: role.0,
                holder: role.1,
                sync_set: role.2,
                lease_revision: Revision(role.3),
                is_sync_set_covered: flags[0],
                promoted: flags[1],
                routes_open: flags[2],
                timeline: 7,
                paused,
                fence,
                spec,
                policy_revision: Revision(role.3 / 2),
                switchover_to_prepare: flags[0].then_some(Revision(9)),
                is_expected_primary: flags[3],
                is_rpo_lifted: flags[1],
                is_kept_down: flags[2],
                may_disarm_in_quorum_mode: flags[3],
                outside: flags[1].then_some(regent_core::role::outside::ExternalPrimaryDirective {
                    tag: u64::MAX,
                    takeover_revision: flags[0].then_some(Revision(7)),
                    has_taken_over: flags[2],
                }),
                settings: flags[1].then(|| InstructedSettings {
                    parameters: [("work_mem".to_owned(), "4MB".to_owned())].into(),
                    access: flags[2].then(|| vec!["host all all all scram-sha-256".to_owned()]),
                    ident: vec!["apps shop.example.org shop".to_owned()],
                    clone_sources: vec!["pg2".parse().unwrap()],
                }),
                site: None,
                cutover: None,
                verify: flags[0].then(|| regent_core::verify::VerifyInstruction {
                    id: Revision(5),
                    subject: "shop".parse().unwrap(),
                    effort: regent_core::verify::VerifyEffort { is_deep: flags[1], max_mib_s: 7 },
                    per_instance_parameters: vec!["work_mem".to_owned()],
                    other_site: "us".to_owned(),
                }),
                data_difference: flags[2].then(|| "a row".to_owned()),
                stream_names: flags[0]
                    .then(|| ("pg2".parse().unwrap(), "pg2.tag".to_owned()))
                    .into_iter()
                    .collect(),
                must_repeat_start: flags[1],
                renews_rarely: flags[2],
                compares_clocks_rarely: flags[3],
                relays: [("pg3".parse().unwrap(), "pg2".parse().unwrap())].into(),
                has_differences: flags[2],
                backups_suspect_until: flags[1].then_some(regent_core::time::WallMs(7)),
                lineage: Default::default(),
                idle_polling_interval_ms: 580 * u64::from(flags[0]),
                drill_fault: flags[3].then_some((
                    Revision(4),
                    if flags[0] { DrillFault::Kill } else { DrillFault::Cut { seconds: 3 } },
                )),
                has_permit: flags[3] && flags[1],
                maintenance_task: flags[3]
                    .then_some((Revision(3), MaintenanceKind::Restart { in_place: flags[0] })),
            };
            FromCoordinator::Instruction(Box::new(reported))
        });
    let check = (any::<u64>(), texts()).prop_map(|(number, words)| {
        let parameters = words.iter().map(|word| (word.clone(), "1".to_owned())).collect();
        FromCoordinator::Check(SettingsCheck {
            number,
            parameters,
            ident: words.clone(),
            access: Some(words),
        })
    });
    prop_oneof![answer, reported, check]
}

#[test]
fn a_report_with_a_reversing_character_is_kept_without_it() {
    let seen = InstanceStatusReport {
        problem: "a\u{202e}b".to_owned(),
        ..InstanceStatusReport::default()
    };
    assert_eq!(observation_from_proto(observation_to_proto(&seen)).unwrap().problem, "a\u{fffd}b");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn what_an_agent_says_survives_the_wire(said in from_agent()) {
        let bytes = agent_message_to_proto(&said).encode_to_vec();
        let wire = v1::AgentMessage::decode(bytes.as_slice()).unwrap();
        prop_assert_eq!(agent_message_from_proto(&"pg1".parse().unwrap(), wire).unwrap(), said);
    }

    #[test]
    fn what_a_node_says_survives_the_wire(said in from_coordinator()) {
        let wire = match &said {
            FromCoordinator::Answer(number, outcome) => agent_response_to_proto(*number, outcome, 3),
            FromCoordinator::Instruction(reported) => instruction_to_proto(reported, 3),
            FromCoordinator::Check(check) => settings_check_message(check),
            FromCoordinator::Keys(_) | FromCoordinator::Backup(_) | FromCoordinator::Call => {
                unreachable!("the strategy makes none")
            }
        };
        let wire = v1::CoordinatorMessage::decode(wire.encode_to_vec().as_slice()).unwrap();
        prop_assert_eq!(coordinator_message_from_proto(wire).unwrap(), said);
    }

    /// Whatever PostgreSQL says, an agent's observation is taken.
    #[test]
    fn words_that_cannot_be_sent_are_made_fit(why in "\\PC{0,600}|(.|\n){0,3000}") {
        let seen = InstanceStatusReport {
            probe: LoginProbeResult::Failed { since_ms: 1, reason: why.clone() },
            current_step: why.clone(),
            problem: why.clone(),
            sync_commit_tampering: why.clone(),
            conditions: vec![InstanceCondition::new(ConditionKind::DiskFull, 1, why)],
            ..InstanceStatusReport::default()
        };
        let back = observation_from_proto(observation_to_proto(&seen)).unwrap();
        prop_assert!(back.problem.len() <= MAX_TEXT_BYTES);
        prop_assert_eq!(back.problem.is_empty(), seen.problem.is_empty());
    }

    #[test]
    fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        if let Ok(said) = v1::AgentMessage::decode(bytes.as_slice()) {
            let _ = agent_message_from_proto(&"pg1".parse().unwrap(), said);
        }
        if let Ok(said) = v1::CoordinatorMessage::decode(bytes.as_slice()) {
            let _ = coordinator_message_from_proto(said);
        }
    }
}

#[test]
fn the_largest_observation_fits_a_message_and_a_larger_one_is_cut_or_refused() {
    let long: InstanceName = "x".repeat(128).parse().unwrap();
    let sight = PeerReachability {
        instance: long.clone(),
        last_answer_age_ms: Some(u64::MAX),
        refused: true,
        last_attempt_age_ms: u64::MAX,
    };
    let sender = WalSenderStatus {
        standby: long,
        is_streaming: true,
        is_sync: true,
        flush_lsn: Lsn(u64::MAX),
    };
    let text = "x".repeat(MAX_TEXT_BYTES * 2);
    let seen = InstanceStatusReport {
        senders: vec![sender; MAX_INSTANCES + 1],
        peer_probes: vec![sight; MAX_INSTANCES + 1],
        probe: LoginProbeResult::Failed { since_ms: u64::MAX, reason: text.clone() },
        current_step: text.clone(),
        problem: text.clone(),
        sync_commit_tampering: text.clone(),
        conditions: vec![
            InstanceCondition::new(ConditionKind::Other, u64::MAX, text);
            MAX_CONDITIONS + 1
        ],
        ..InstanceStatusReport::default()
    };
    let mut wire = observation_to_proto(&seen);
    assert!(wire.encoded_len() < MAX_AGENT_MESSAGE_BYTES / 2, "{}", wire.encoded_len());
    assert_eq!(observation_from_proto(wire.clone()).unwrap().peer_probes.len(), MAX_INSTANCES);
    wire.sights.push(wire.sights[0].clone());
    assert_eq!(observation_from_proto(wire).unwrap_err().field, "sights");
}

#[test]
fn a_lock_on_the_test_commit_is_known_by_its_field_or_by_the_sentence_of_an_older_agent() {
    let after_transfer = |condition: InstanceCondition| {
        let seen =
            InstanceStatusReport { conditions: vec![condition], ..InstanceStatusReport::default() };
        observation_from_proto(observation_to_proto(&seen)).unwrap().conditions[0]
            .is_test_commit_locked
    };
    let waits = |detail| InstanceCondition::new(ConditionKind::CommitsWait, 1, detail);
    assert!(after_transfer(InstanceCondition {
        is_test_commit_locked: true,
        ..waits("any sentence")
    }));
    assert!(after_transfer(waits("the agent's own commit waits for a lock of process 7")));
    assert!(!after_transfer(waits("commits wait for standbys")));
}

#[test]
fn where_health_checks_are_answered_is_an_address_and_nothing_else() {
    let check = |said: &str| {
        let seen = InstanceStatusReport {
            health_check_address: said.into(),
            ..InstanceStatusReport::default()
        };
        observation_from_proto(observation_to_proto(&seen))
            .map(|seen| seen.health_check_address)
            .map_err(|e| e.field)
    };
    for good in ["", ":8008", "10.0.0.1:8008", "[2001:db8::1]:80"] {
        assert_eq!(check(good).unwrap(), good);
    }
    for bad in [":", ":0", "8008", "host", "a:b", "h:1\n    server evil", "h h:1", ":1 x"] {
        assert_eq!(check(bad).unwrap_err(), "check", "{bad:?}");
    }
}

#[test]
fn an_order_that_is_not_known_is_never_guessed() {
    let reported = v1::Instruction {
        directive: Some(v1::Directive::default()),
        spec: Some(v1::ServiceSpec {
            name: "orders".into(),
            policy: Some(v1::Policy {
                mode: v1::policy::Mode::Quorum.into(),
                ..v1::Policy::default()
            }),
            ..v1::ServiceSpec::default()
        }),
        ..v1::Instruction::default()
    };
    let message = Some(v1::coordinator_message::Message::Instruction(reported));
    let unknown = coordinator_message_from_proto(v1::CoordinatorMessage { message }).unwrap_err();
    assert_eq!(unknown.field, "instruction.directive.order");
}

#[test]
fn a_refusal_tells_a_judgement_from_an_answer_that_is_missing() {
    let rule = RoleChangeRule::ReceiptVoid;
    let judged = AgentRequestRefusal::from_status(&command_rejected(&Rejection::RoleRule {
        rule,
        why: "old".into(),
    }));
    assert_eq!((judged.rule.as_str(), judged.transient), ("receipt_void", false));
    let unknown = AgentRequestRefusal::from_status(&outcome_unknown("no answer"));
    assert!(unknown.unknown && unknown.transient);
    let pause = std::time::Duration::from_millis(5);
    for later in [not_leader(None, pause), overloaded("full", pause)] {
        let later = AgentRequestRefusal::from_status(&later);
        assert!(later.transient && !later.unknown, "{later:?}");
    }
}
