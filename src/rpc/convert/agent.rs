//! Converts the messages on the stream between an agent and a coordinator to and from protobuf.

use std::collections::BTreeMap;

use regent_core::command::IdempotencyKey;
use regent_core::cutover::{CutoverOrder, CutoverPhaseStatus, CutoverReport};
use regent_core::id::{Incarnation, InstanceName, Revision, ServiceName};
use regent_core::role::lineage::{HistoryBranch, Lineage, ReplicationHistoryHash};
use regent_core::role::observe::InstanceStatusReport;
use regent_core::role::outside::ExternalPrimaryDirective;
use regent_core::role::{
    AgentStartReport, FenceAckKind, LeaseHolderInstant, MachineBoot, PrimaryStopInstant,
};
use regent_core::site::{SiteDirective, SiteReport};
use regent_core::time::WallMs;
use tonic::{Code, Status};

use super::InvalidField;
use super::common::{
    epoch_to_proto, parse_instance_name, parse_request_id, parse_service_name, request_id_to_proto,
    require_positive, response_stamp_from_proto,
};
use super::maintenance::{self, SettingsCheck, SettingsCheckResult};
use super::observe::{observation_from_proto, observation_to_proto};
use super::role::{
    agent_start_from_proto, agent_start_to_proto, branch_from_proto, branch_to_proto,
    directive_from_proto, directive_to_proto, epoch_or_none, fence_ack_from_proto,
    fence_ack_to_proto, fence_proof_from_proto, fence_proof_to_proto, promotion_report_from_proto,
    sync_set_coverage_from_proto, sync_set_from_proto, sync_set_to_proto,
};
use super::status::{Refused, rule};
use super::topology::{spec_from_proto, spec_to_proto};
use super::verify::{self, DifferingRowKeys};
use crate::pb::v1;

pub use regent_core::agent::messages::{AgentLogRequest, HELLO_REQUEST_NUMBER, Instruction};

/// The first message that an agent sends on its stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentHello {
    /// The service, which must match the agent's TLS certificate.
    pub service: ServiceName,
    /// The instance, which must match the agent's TLS certificate.
    pub instance: InstanceName,
    /// Identifies this start of the agent process and its session.
    pub start: AgentStartReport,
    /// True if the agent can validate PostgreSQL settings on request.
    pub checks_settings: bool,
    /// True if the agent supports acting as a site (one half of an active-active pair).
    pub knows_sites: bool,
    /// The highest feature level that the agent supports, or 0 if it does not report one.
    pub feature_level: u32,
}

/// A message from an agent to a coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromAgent {
    /// The first message.
    Hello(Box<AgentHello>, Option<IdempotencyKey>),
    /// A request, with a number that the response repeats.
    Ask(u64, AgentLogRequest, Option<IdempotencyKey>),
    /// The agent's latest observation of its instance.
    Observation(Box<InstanceStatusReport>),
    /// The result of validating settings with PostgreSQL.
    Checked(SettingsCheckResult),
    /// The keys of the rows that this verification found to differ.
    Keys(Revision, DifferingRowKeys),
    /// The state of a backup job.
    Backup(Box<v1::BackupReply>),
}

/// The outcome of an agent's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentRequestOutcome {
    /// The agent's start was recorded in the Raft log.
    Accepted {
        /// The counter of accepted starts. The agent writes it to disk before it does anything
        /// else.
        boot: u64,
        /// The revision that bound the agent's session to its lease, or 0 if the session holds no
        /// lease.
        mark: Revision,
        /// The incarnation and revision of the answer.
        at: (Incarnation, Revision),
    },
    /// The request was committed to the Raft log.
    Committed {
        /// The revision of the request's log entry.
        revision: Revision,
        /// For a fence acknowledgement, the id of the fence and the proof that was recorded.
        receipt: Option<(Revision, FenceAckKind)>,
    },
    /// The request was refused, or its outcome is unknown.
    Refused(AgentRequestRefusal),
}

/// The reason why an agent's request was not confirmed as committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentRequestRefusal {
    /// Name of the rule that refused the request.
    pub rule: String,
    /// A human-readable explanation.
    pub why: String,
    /// True if the request may have been committed, or may still be. The agent repeats it.
    pub unknown: bool,
    /// True if, as far as the coordinator knows, the state machine has not evaluated the request.
    /// The agent repeats it, possibly on another coordinator.
    pub transient: bool,
}

/// A message from a coordinator to an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromCoordinator {
    /// The response to the request with this number.
    Answer(u64, AgentRequestOutcome),
    /// The complete instruction. It is sent each time something in it changes.
    Instruction(Box<Instruction>),
    /// Asks the agent whether PostgreSQL would accept these settings.
    Check(SettingsCheck),
    /// Requests the keys of the rows that this verification found to differ.
    Keys(Revision),
    /// Starts or shows a backup job.
    Backup(v1::BackupQuery),
    /// Asks an idle agent to report immediately.
    Call,
}

impl AgentRequestRefusal {
    /// Builds the refusal from the gRPC status of a failed Raft proposal.
    pub fn from_status(status: &Status) -> Self {
        let rule = Refused::from_status(status).map(|refused| refused.rule).unwrap_or_default();
        let unknown = rule == rule::OUTCOME_UNKNOWN
            || (rule.is_empty() && status.code() == Code::DeadlineExceeded);
        let transient = match status.code() {
            Code::Unavailable => true,
            Code::ResourceExhausted => rule == rule::OVERLOADED,
            _ => unknown,
        };
        Self { rule, why: status.message().to_owned(), unknown, transient }
    }
}

pub fn agent_message_to_proto(message: &FromAgent) -> v1::AgentMessage {
    use v1::agent_message::Message as M;
    use v1::ask::What;
    let message = match message {
        FromAgent::Hello(hello, request) => M::Hello(v1::Hello {
            service: hello.service.to_string(),
            instance: hello.instance.to_string(),
            start: Some(agent_start_to_proto(&hello.start)),
            request: request.map(request_id_to_proto),
            checks_settings: hello.checks_settings,
            knows_sites: hello.knows_sites,
            feature_level: hello.feature_level,
        }),
        FromAgent::Checked(checked) => {
            M::Checked(maintenance::settings_check_result_to_proto(checked))
        }
        FromAgent::Keys(id, keys) => M::Keys(verify::differing_keys_to_proto(*id, keys)),
        FromAgent::Backup(reply) => M::Backup((**reply).clone()),
        FromAgent::Ask(number, ask, request) => {
            let what = match ask {
                AgentLogRequest::Start(start) => What::Start(agent_start_to_proto(start)),
                AgentLogRequest::Receipt(receipt, stopped) => What::Receipt(v1::Receipt {
                    stopped: stopped.map(stop_to_proto),
                    ..fence_ack_to_proto(receipt)
                }),
                AgentLogRequest::History(epoch, name) => {
                    let base = Default::default();
                    What::History(branch_to_proto(&HistoryBranch {
                        epoch: *epoch,
                        base,
                        name: Some(*name),
                    }))
                }
                AgentLogRequest::Site(report) => What::Site(report.encode().into()),
                AgentLogRequest::Cutover(report) => What::Cutover(report.encode().into()),
                AgentLogRequest::Verify(report) => What::Verify(verify::report_to_proto(report)),
                AgentLogRequest::Covered { epoch, set } => {
                    What::Covered(v1::Covered { epoch: Some(epoch_to_proto(*epoch)), set: set.0 })
                }
                AgentLogRequest::Promoted { epoch, timeline, switch } => {
                    What::Promoted(v1::Promoted {
                        epoch: Some(epoch_to_proto(*epoch)),
                        timeline: *timeline,
                        switch: switch.0,
                    })
                }
            };
            let request = request.map(request_id_to_proto);
            let archive_in_use = match ask {
                AgentLogRequest::Cutover(report) => report.is_archive_in_use(),
                _ => None,
            };
            M::Ask(v1::Ask { number: *number, request, what: Some(what), archive_in_use })
        }
        FromAgent::Observation(seen) => M::Observation(observation_to_proto(seen)),
    };
    v1::AgentMessage { message: Some(message) }
}

/// Parses a message from the agent of `instance`.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn agent_message_from_proto(
    instance: &InstanceName,
    message: v1::AgentMessage,
) -> Result<FromAgent, InvalidField> {
    use v1::agent_message::Message as M;
    match message.message {
        None => Err(InvalidField::new(
            "message",
            "it is not set, or has a value that this release does \
                not know",
            "set the message's content",
        )),
        Some(M::Hello(hello)) => {
            let id = parse_request_id("hello.request", hello.request)?;
            let hello = AgentHello {
                service: parse_service_name("hello.service", &hello.service)?,
                instance: parse_instance_name("hello.instance", &hello.instance)?,
                start: agent_start_from_proto("hello.start", hello.start)?,
                checks_settings: hello.checks_settings,
                knows_sites: hello.knows_sites,
                feature_level: hello.feature_level,
            };
            Ok(FromAgent::Hello(Box::new(hello), id))
        }
        Some(M::Ask(ask)) => {
            let number = require_positive("ask.number", ask.number)?;
            let id = parse_request_id("ask.request", ask.request)?;
            let mut what = agent_request_from_proto(instance, ask.what)?;
            if let AgentLogRequest::Cutover(report) = &mut what
                && let CutoverPhaseStatus::Done { staged: Some(staged), .. } = &mut report.said
            {
                staged.is_archive_in_use = ask.archive_in_use;
            }
            Ok(FromAgent::Ask(number, what, id))
        }
        Some(M::Checked(checked)) => {
            Ok(FromAgent::Checked(maintenance::settings_check_result_from_proto(checked)))
        }
        Some(M::Keys(keys)) => {
            Ok(FromAgent::Keys(Revision(keys.id), verify::differing_keys_from_proto(keys)))
        }
        Some(M::Backup(reply)) => Ok(FromAgent::Backup(Box::new(reply))),
        Some(M::Observation(seen)) => {
            let seen =
                observation_from_proto(seen).map_err(|invalid| invalid.within("observation"))?;
            Ok(FromAgent::Observation(Box::new(seen)))
        }
    }
}

fn agent_request_from_proto(
    instance: &InstanceName,
    what: Option<v1::ask::What>,
) -> Result<AgentLogRequest, InvalidField> {
    use v1::ask::What;
    Ok(match what {
        None => {
            return Err(InvalidField::new(
                "ask.what",
                "it is not set, or has a value that this release does not know",
                "set the request's content",
            ));
        }
        Some(What::Start(start)) => {
            AgentLogRequest::Start(Box::new(agent_start_from_proto("ask.start", Some(start))?))
        }
        Some(What::Receipt(receipt)) => {
            let stopped = receipt.stopped.map(stop_from_proto);
            AgentLogRequest::Receipt(
                Box::new(fence_ack_from_proto("ask.receipt", instance, receipt)?),
                stopped,
            )
        }
        Some(What::Site(bytes)) => {
            AgentLogRequest::Site(Box::new(SiteReport::decode(&bytes).map_err(|_| {
                InvalidField::new("ask.site", "it cannot be read", "upgrade the coordinator")
            })?))
        }
        Some(What::Cutover(bytes)) => {
            AgentLogRequest::Cutover(Box::new(CutoverReport::decode(&bytes).map_err(|_| {
                InvalidField::new("ask.cutover", "it cannot be read", "upgrade the coordinator")
            })?))
        }
        Some(What::Verify(report)) => AgentLogRequest::Verify(Box::new(
            verify::report_from_proto(report).map_err(|it| it.within("ask.verify"))?,
        )),
        Some(What::History(branch)) => {
            let name = ReplicationHistoryHash(require_positive("ask.history.name", branch.name())?);
            AgentLogRequest::History(
                super::common::require_epoch("ask.history.epoch", branch.epoch)?,
                name,
            )
        }
        Some(What::Covered(covered)) => {
            let (epoch, set) = sync_set_coverage_from_proto("ask.covered", covered)?;
            AgentLogRequest::Covered { epoch, set }
        }
        Some(What::Promoted(promoted)) => {
            let (epoch, timeline, switch) = promotion_report_from_proto("ask.promoted", promoted)?;
            AgentLogRequest::Promoted { epoch, timeline, switch }
        }
    })
}

fn stop_to_proto(stopped: PrimaryStopInstant) -> v1::StopInstant {
    v1::StopInstant { boot: stopped.boot.0, at_us: stopped.at.0 }
}

fn stop_from_proto(stopped: v1::StopInstant) -> PrimaryStopInstant {
    PrimaryStopInstant { boot: MachineBoot(stopped.boot), at: LeaseHolderInstant(stopped.at_us) }
}

/// Builds the response of coordinator `node` to the agent's request `number`.
pub fn agent_response_to_proto(
    number: u64,
    outcome: &AgentRequestOutcome,
    node: u64,
) -> v1::CoordinatorMessage {
    use v1::ask_answer::Outcome as O;
    let outcome = match outcome {
        AgentRequestOutcome::Accepted { boot, mark, at } => O::Accepted(v1::Accepted {
            stamp: Some(make_stamp(*at, node)),
            boot: *boot,
            mark: mark.0,
        }),
        AgentRequestOutcome::Committed { revision, receipt } => O::Committed(v1::Committed {
            revision: revision.0,
            fence: receipt.map_or(0, |(fence, _)| fence.0),
            proof: receipt
                .map_or(v1::receipt::Proof::Unspecified, |(_, proof)| fence_proof_to_proto(proof))
                .into(),
        }),
        AgentRequestOutcome::Refused(refused) => O::Refused(v1::AskRefused {
            rule: refused.rule.clone(),
            why: refused.why.clone(),
            unknown: refused.unknown,
            transient: refused.transient,
        }),
    };
    let answer = v1::AskAnswer { number, outcome: Some(outcome) };
    v1::CoordinatorMessage { message: Some(v1::coordinator_message::Message::Answer(answer)) }
}

fn make_stamp((incarnation, revision): (Incarnation, Revision), node: u64) -> v1::Stamp {
    v1::Stamp {
        incarnation: incarnation.counter,
        incarnation_id: incarnation.id,
        revision: revision.0,
        node,
        age_ms: 0,
    }
}

/// Builds the message in which coordinator `node` sends an instruction to an agent.
pub fn instruction_to_proto(source: &Instruction, node: u64) -> v1::CoordinatorMessage {
    let history = source.cutover.as_ref().and_then(|order| order.history);
    let instruction = v1::Instruction {
        stamp: Some(make_stamp(source.read_at, node)),
        directive: Some(directive_to_proto(&source.directive)),
        epoch: Some(epoch_to_proto(source.epoch)),
        holder: source.holder.as_ref().map(ToString::to_string).unwrap_or_default(),
        set: source.sync_set.as_ref().map(sync_set_to_proto),
        covered: source.is_sync_set_covered,
        mark: source.lease_revision.0,
        paused: source.paused.map_or(0, |revision| revision.0),
        fence: source.fence.map_or(0, |revision| revision.0),
        promoted: source.promoted,
        routes_open: source.routes_open,
        timeline: source.timeline,
        spec: Some(spec_to_proto(&source.spec)),
        policy: source.policy_revision.0,
        prepare: source.switchover_to_prepare.map_or(0, |operation| operation.0),
        expected: source.is_expected_primary,
        settings: source.settings.as_ref().map(maintenance::instructed_settings_to_proto),
        work: maintenance::instructed_work_to_proto(source.maintenance_task, source.has_permit),
        fault: source.drill_fault.map(super::drills::fault_to_proto),
        site: source.site.as_ref().map(SiteDirective::encode).unwrap_or_default().into(),
        cutover: source.cutover.as_ref().map(CutoverOrder::encode).unwrap_or_default().into(),
        stream_names: source
            .stream_names
            .iter()
            .map(|(of, it)| (of.to_string(), it.clone()))
            .collect(),
        repeat_start: source.must_repeat_start,
        rest_ms: source.idle_polling_interval_ms,
        renews_rarely: source.renews_rarely,
        compares_rarely: source.compares_clocks_rarely,
        lineage: source.lineage.0.iter().map(branch_to_proto).collect(),
        rpo_lifted: source.is_rpo_lifted,
        kept_down: source.is_kept_down,
        quorum_pause_disarms: source.may_disarm_in_quorum_mode,
        outside: source.outside.map(|it| v1::OutsideOrder {
            tag: it.tag,
            begun: it.takeover_revision.map_or(0, |id| id.0),
            taken: it.has_taken_over,
        }),
        restore_history: history.map(|it| it.to_string()).unwrap_or_default(),
        relays: source
            .relays
            .iter()
            .map(|(standby, relay)| (standby.to_string(), relay.to_string()))
            .collect(),
        has_differences: source.has_differences,
        backups_suspect_until_ms: source.backups_suspect_until.map(|at| at.0),
        prepares_standbys: source.cutover.as_ref().is_some_and(|it| it.prepares_standbys),
        cutover_had_primary: source.cutover.as_ref().and_then(|it| it.had_primary),
        restore_backup: source
            .cutover
            .as_ref()
            .and_then(|it| it.backup.clone())
            .unwrap_or_default(),
        verify: source.verify.as_ref().map(verify::order_to_proto),
        differs: source.data_difference.clone().unwrap_or_default(),
    };
    let message = v1::coordinator_message::Message::Instruction(instruction);
    v1::CoordinatorMessage { message: Some(message) }
}

/// Parses a message from a coordinator.
///
/// # Errors
/// [`InvalidField`] for content that this release does not understand, because an agent must not
/// guess.
pub fn coordinator_message_from_proto(
    message: v1::CoordinatorMessage,
) -> Result<FromCoordinator, InvalidField> {
    use v1::coordinator_message::Message as M;
    match message.message {
        None => Err(InvalidField::new(
            "message",
            "it is not set, or has a value that this release \
            does not know",
            "upgrade the agent",
        )),
        Some(M::Answer(answer)) => {
            Ok(FromCoordinator::Answer(answer.number, outcome_from_proto(answer.outcome)?))
        }
        Some(M::Check(check)) => Ok(FromCoordinator::Check(maintenance::check_from_proto(check))),
        Some(M::Keys(question)) => Ok(FromCoordinator::Keys(Revision(question.id))),
        Some(M::Backup(query)) => Ok(FromCoordinator::Backup(query)),
        Some(M::Call(_)) => Ok(FromCoordinator::Call),
        Some(M::Instruction(source)) => {
            let source =
                instruction_from_proto(source).map_err(|invalid| invalid.within("instruction"))?;
            Ok(FromCoordinator::Instruction(Box::new(source)))
        }
    }
}

fn outcome_from_proto(
    outcome: Option<v1::ask_answer::Outcome>,
) -> Result<AgentRequestOutcome, InvalidField> {
    use v1::ask_answer::Outcome as O;
    Ok(match outcome {
        None => {
            let fix = "upgrade the agent";
            return Err(InvalidField::new(
                "answer.outcome",
                "it is not set, or has a value that this \
                release does not know",
                fix,
            ));
        }
        Some(O::Accepted(accepted)) => AgentRequestOutcome::Accepted {
            boot: require_positive("answer.accepted.boot", accepted.boot)?,
            mark: Revision(accepted.mark),
            at: accepted.stamp.as_ref().map(response_stamp_from_proto).unwrap_or_default(),
        },
        Some(O::Committed(committed)) => AgentRequestOutcome::Committed {
            revision: Revision(committed.revision),
            receipt: fence_proof_from_proto(committed.proof)
                .map(|proof| (Revision(committed.fence), proof)),
        },
        Some(O::Refused(refused)) => AgentRequestOutcome::Refused(AgentRequestRefusal {
            rule: refused.rule,
            why: refused.why,
            unknown: refused.unknown,
            transient: refused.transient,
        }),
    })
}

fn instruction_from_proto(source: v1::Instruction) -> Result<Instruction, InvalidField> {
    let not_set = |field: &str| InvalidField::new(field, "it is not set", "upgrade the agent");
    let revision = |number: u64| (number > 0).then_some(Revision(number));
    let holder = match source.holder.as_str() {
        "" => None,
        holder => Some(parse_instance_name("holder", holder)?),
    };
    let spec = spec_from_proto(source.spec.ok_or_else(|| not_set("spec"))?);
    let site = (!source.site.is_empty()).then(|| SiteDirective::decode(&source.site));
    let history =
        super::cutovers::restore_timeline_from_proto("restore_history", &source.restore_history)?;
    let (prepares_standbys, had_primary) = (source.prepares_standbys, source.cutover_had_primary);
    let backup = Some(source.restore_backup).filter(|it| !it.is_empty());
    let named =
        |(of, name): (String, String)| Ok((parse_instance_name("stream_names", &of)?, name));
    Ok(Instruction {
        read_at: source.stamp.as_ref().map(response_stamp_from_proto).unwrap_or_default(),
        directive: directive_from_proto(
            "directive",
            source.directive.ok_or_else(|| not_set("directive"))?,
        )?,
        epoch: epoch_or_none(source.epoch),
        holder,
        sync_set: source.set.map(|set| sync_set_from_proto("set", set)).transpose()?,
        is_sync_set_covered: source.covered,
        lease_revision: Revision(source.mark),
        paused: revision(source.paused),
        fence: revision(source.fence),
        promoted: source.promoted,
        routes_open: source.routes_open,
        timeline: source.timeline,
        spec: spec.map_err(|invalid| invalid.within("spec"))?,
        policy_revision: Revision(source.policy),
        switchover_to_prepare: (source.prepare > 0).then_some(Revision(source.prepare)),
        is_expected_primary: source.expected,
        settings: source.settings.map(maintenance::instructed_settings_from_proto).transpose()?,
        has_permit: source.work.as_ref().is_some_and(|work| work.permitted),
        maintenance_task: maintenance::instructed_work_from_proto(source.work),
        drill_fault: source.fault.and_then(super::drills::fault_from_proto),
        cutover: (!source.cutover.is_empty())
            .then(|| {
                CutoverOrder::decode(&source.cutover).map(|it| CutoverOrder {
                    history,
                    backup,
                    prepares_standbys,
                    had_primary,
                    ..it
                })
            })
            .transpose()
            .map_err(|_| InvalidField::new("cutover", "it cannot be read", "upgrade the agent"))?,
        stream_names: source
            .stream_names
            .into_iter()
            .map(named)
            .collect::<Result<_, InvalidField>>()?,
        must_repeat_start: source.repeat_start,
        idle_polling_interval_ms: source.rest_ms,
        renews_rarely: source.renews_rarely,
        compares_clocks_rarely: source.compares_rarely,
        relays: relays_from_proto(&source.relays)?,
        has_differences: source.has_differences,
        backups_suspect_until: source.backups_suspect_until_ms.map(WallMs),
        lineage: Lineage(source.lineage.into_iter().map(branch_from_proto).collect()),
        is_rpo_lifted: source.rpo_lifted,
        is_kept_down: source.kept_down,
        may_disarm_in_quorum_mode: source.quorum_pause_disarms,
        outside: source.outside.map(|it| ExternalPrimaryDirective {
            tag: it.tag,
            takeover_revision: (it.begun > 0).then_some(Revision(it.begun)),
            has_taken_over: it.taken,
        }),
        verify: source.verify.map(verify::order_from_proto).transpose()?,
        data_difference: Some(source.differs).filter(|it| !it.is_empty()),
        site: site
            .transpose()
            .map_err(|_| InvalidField::new("site", "it cannot be read", "upgrade the agent"))?,
    })
}

fn relays_from_proto(
    relays: &BTreeMap<String, String>,
) -> Result<BTreeMap<InstanceName, InstanceName>, InvalidField> {
    let name = |text: &String| parse_instance_name("relays", text);
    relays.iter().map(|(standby, relay)| Ok((name(standby)?, name(relay)?))).collect()
}
