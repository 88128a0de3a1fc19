//! The messages between an agent and a node, as the core's types.

use std::collections::BTreeMap;

use regent_core::command::Request;
use regent_core::cutover::{CutoverOrder, CutoverReport, Said};
use regent_core::id::{Incarnation, InstanceName, Revision, ServiceName};
use regent_core::role::lineage::{Branch, HistoryName, Lineage};
use regent_core::role::observe::Observation;
use regent_core::role::outside::OutsideOrder;
use regent_core::role::{AgentStart, HolderInstant, MachineBoot, Proof, StopInstant};
use regent_core::site::{SiteOrder, SiteReport};
use regent_core::time::WallMs;
use tonic::{Code, Status};

use super::Invalid;
use super::common::{
    epoch_out, instance_name, positive, request, request_out, service_name, stamp_in,
};
use super::observe::{observation_in, observation_out};
use super::role::{
    branch_in, branch_out, covered_in, directive_in, directive_out, epoch_or_none, promoted_in,
    proof_in, proof_out, receipt_in, receipt_out, set_in, set_out, start_in, start_out,
};
use super::status::{Refused, rule};
use super::topology::{spec_in, spec_out};
use super::upkeep::{self, SettingsCheck, SettingsChecked};
use super::verify::{self, Keys};
use crate::pb::v1;

pub use regent_core::agent::messages::{Ask, HELLO, Instruction};

/// The first message of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// As in the certificate.
    pub service: ServiceName,
    /// As in the certificate.
    pub instance: InstanceName,
    /// Which start of the agent, over which session.
    pub start: AgentStart,
    /// Whether it answers questions about settings.
    pub checks_settings: bool,
    /// Whether it obeys the order for a site.
    pub knows_sites: bool,
    /// The highest feature level that it knows; 0: it does not say.
    pub feature_level: u32,
}

/// One message of an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromAgent {
    /// The first message.
    Hello(Box<Hello>, Option<Request>),
    /// An ask, with the number that its answer repeats.
    Ask(u64, Ask, Option<Request>),
    /// What the agent sees.
    Observation(Box<Observation>),
    /// What PostgreSQL says of settings.
    Checked(SettingsChecked),
    /// The keys of the rows that this verification found to differ.
    Keys(Revision, Keys),
}

/// What became of an ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The start is in the log.
    Accepted {
        /// The counter of accepted starts. The agent writes it to disk before it does anything
        /// else.
        boot: u64,
        /// The lease mark of the agent's session; 0: the session holds nothing.
        mark: Revision,
        /// The incarnation and revision of the answer.
        at: (Incarnation, Revision),
    },
    /// The ask is in the log.
    Committed {
        /// The revision of its entry.
        revision: Revision,
        /// For a receipt: its fence and its proof.
        receipt: Option<(Revision, Proof)>,
    },
    /// It is not in the log, or the outcome is not known.
    Refused(RefusedAsk),
}

/// Why an ask is not in the log, as far as known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RefusedAsk {
    /// Name of the rule.
    pub rule: String,
    /// For people.
    pub why: String,
    /// The outcome is not known: the ask may be in the log, or may still get there. The agent asks
    /// again.
    pub unknown: bool,
    /// As far as the node knows, the log has not judged the ask. The agent asks again, here or at
    /// another node.
    pub transient: bool,
}

/// One message of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromCoordinator {
    /// The answer to the ask of this number.
    Answer(u64, Outcome),
    /// The complete instruction. It is sent each time something in it changes.
    Instruction(Box<Instruction>),
    /// Whether PostgreSQL would take these settings.
    Check(SettingsCheck),
    /// Asks for the keys of this verification.
    Keys(Revision),
    /// Asks a resting agent for a report at once.
    Call,
}

impl RefusedAsk {
    /// Of the status with which a proposal ended.
    pub fn of(status: &Status) -> Self {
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

/// A message of an agent for the wire.
pub fn agent_out(message: &FromAgent) -> v1::AgentMessage {
    use v1::agent_message::Message as M;
    use v1::ask::What;
    let message = match message {
        FromAgent::Hello(hello, request) => M::Hello(v1::Hello {
            service: hello.service.to_string(),
            instance: hello.instance.to_string(),
            start: Some(start_out(&hello.start)),
            request: request.map(request_out),
            checks_settings: hello.checks_settings,
            knows_sites: hello.knows_sites,
            feature_level: hello.feature_level,
        }),
        FromAgent::Checked(checked) => M::Checked(upkeep::checked_out(checked)),
        FromAgent::Keys(id, keys) => M::Keys(verify::keys_out(*id, keys)),
        FromAgent::Ask(number, ask, request) => {
            let what = match ask {
                Ask::Start(start) => What::Start(start_out(start)),
                Ask::Receipt(receipt, stopped) => What::Receipt(v1::Receipt {
                    stopped: stopped.map(stop_out),
                    ..receipt_out(receipt)
                }),
                Ask::History(epoch, name) => {
                    let base = Default::default();
                    What::History(branch_out(&Branch { epoch: *epoch, base, name: Some(*name) }))
                }
                Ask::Site(report) => What::Site(report.encode().into()),
                Ask::Cutover(report) => What::Cutover(report.encode().into()),
                Ask::Verify(report) => What::Verify(verify::report_out(report)),
                Ask::Covered { epoch, set } => {
                    What::Covered(v1::Covered { epoch: Some(epoch_out(*epoch)), set: set.0 })
                }
                Ask::Promoted { epoch, timeline, switch } => What::Promoted(v1::Promoted {
                    epoch: Some(epoch_out(*epoch)),
                    timeline: *timeline,
                    switch: switch.0,
                }),
            };
            let request = request.map(request_out);
            let archive_in_use = match ask {
                Ask::Cutover(report) => report.is_archive_in_use(),
                _ => None,
            };
            M::Ask(v1::Ask { number: *number, request, what: Some(what), archive_in_use })
        }
        FromAgent::Observation(seen) => M::Observation(observation_out(seen)),
    };
    v1::AgentMessage { message: Some(message) }
}

/// A message of the agent of `instance`.
///
/// # Errors
/// [`Invalid`] names the field.
pub fn agent_in(instance: &InstanceName, message: v1::AgentMessage) -> Result<FromAgent, Invalid> {
    use v1::agent_message::Message as M;
    match message.message {
        None => Err(Invalid::new(
            "message",
            "it is not set, or has a value that this release does \
                not know",
            "set the message's content",
        )),
        Some(M::Hello(hello)) => {
            let id = request("hello.request", hello.request)?;
            let hello = Hello {
                service: service_name("hello.service", &hello.service)?,
                instance: instance_name("hello.instance", &hello.instance)?,
                start: start_in("hello.start", hello.start)?,
                checks_settings: hello.checks_settings,
                knows_sites: hello.knows_sites,
                feature_level: hello.feature_level,
            };
            Ok(FromAgent::Hello(Box::new(hello), id))
        }
        Some(M::Ask(ask)) => {
            let number = positive("ask.number", ask.number)?;
            let id = request("ask.request", ask.request)?;
            let mut what = ask_in(instance, ask.what)?;
            if let Ask::Cutover(report) = &mut what
                && let Said::Done { staged: Some(staged), .. } = &mut report.said
            {
                staged.is_archive_in_use = ask.archive_in_use;
            }
            Ok(FromAgent::Ask(number, what, id))
        }
        Some(M::Checked(checked)) => Ok(FromAgent::Checked(upkeep::checked_in(checked))),
        Some(M::Keys(keys)) => Ok(FromAgent::Keys(Revision(keys.id), verify::keys_in(keys))),
        Some(M::Observation(seen)) => {
            let seen = observation_in(seen).map_err(|invalid| invalid.within("observation"))?;
            Ok(FromAgent::Observation(Box::new(seen)))
        }
    }
}

fn ask_in(instance: &InstanceName, what: Option<v1::ask::What>) -> Result<Ask, Invalid> {
    use v1::ask::What;
    Ok(match what {
        None => {
            return Err(Invalid::new(
                "ask.what",
                "it is not set, or has a value that this release does not know",
                "set the request's content",
            ));
        }
        Some(What::Start(start)) => Ask::Start(Box::new(start_in("ask.start", Some(start))?)),
        Some(What::Receipt(receipt)) => {
            let stopped = receipt.stopped.map(stop_in);
            Ask::Receipt(Box::new(receipt_in("ask.receipt", instance, receipt)?), stopped)
        }
        Some(What::Site(bytes)) => {
            Ask::Site(Box::new(SiteReport::decode(&bytes).map_err(|_| {
                Invalid::new("ask.site", "it cannot be read", "upgrade the coordinator")
            })?))
        }
        Some(What::Cutover(bytes)) => {
            Ask::Cutover(Box::new(CutoverReport::decode(&bytes).map_err(|_| {
                Invalid::new("ask.cutover", "it cannot be read", "upgrade the coordinator")
            })?))
        }
        Some(What::Verify(report)) => {
            Ask::Verify(Box::new(verify::report_in(report).map_err(|it| it.within("ask.verify"))?))
        }
        Some(What::History(branch)) => {
            let name = HistoryName(positive("ask.history.name", branch.name())?);
            Ask::History(super::common::epoch("ask.history.epoch", branch.epoch)?, name)
        }
        Some(What::Covered(covered)) => {
            let (epoch, set) = covered_in("ask.covered", covered)?;
            Ask::Covered { epoch, set }
        }
        Some(What::Promoted(promoted)) => {
            let (epoch, timeline, switch) = promoted_in("ask.promoted", promoted)?;
            Ask::Promoted { epoch, timeline, switch }
        }
    })
}

fn stop_out(stopped: StopInstant) -> v1::StopInstant {
    v1::StopInstant { boot: stopped.boot.0, at_us: stopped.at.0 }
}

fn stop_in(stopped: v1::StopInstant) -> StopInstant {
    StopInstant { boot: MachineBoot(stopped.boot), at: HolderInstant(stopped.at_us) }
}

/// An answer for the wire; `stamp` is of the node that gives it.
pub fn answer_out(number: u64, outcome: &Outcome, node: u64) -> v1::CoordinatorMessage {
    use v1::ask_answer::Outcome as O;
    let outcome = match outcome {
        Outcome::Accepted { boot, mark, at } => O::Accepted(v1::Accepted {
            stamp: Some(stamp_of(*at, node)),
            boot: *boot,
            mark: mark.0,
        }),
        Outcome::Committed { revision, receipt } => O::Committed(v1::Committed {
            revision: revision.0,
            fence: receipt.map_or(0, |(fence, _)| fence.0),
            proof: receipt
                .map_or(v1::receipt::Proof::Unspecified, |(_, proof)| proof_out(proof))
                .into(),
        }),
        Outcome::Refused(refused) => O::Refused(v1::AskRefused {
            rule: refused.rule.clone(),
            why: refused.why.clone(),
            unknown: refused.unknown,
            transient: refused.transient,
        }),
    };
    let answer = v1::AskAnswer { number, outcome: Some(outcome) };
    v1::CoordinatorMessage { message: Some(v1::coordinator_message::Message::Answer(answer)) }
}

fn stamp_of((incarnation, revision): (Incarnation, Revision), node: u64) -> v1::Stamp {
    v1::Stamp {
        incarnation: incarnation.counter,
        incarnation_id: incarnation.id,
        revision: revision.0,
        node,
        age_ms: 0,
    }
}

/// An instruction for the wire, from node `node`.
pub fn instruction_out(told: &Instruction, node: u64) -> v1::CoordinatorMessage {
    let history = told.cutover.as_ref().and_then(|order| order.history);
    let instruction = v1::Instruction {
        stamp: Some(stamp_of(told.at, node)),
        directive: Some(directive_out(&told.directive)),
        epoch: Some(epoch_out(told.epoch)),
        holder: told.holder.as_ref().map(ToString::to_string).unwrap_or_default(),
        set: told.set.as_ref().map(set_out),
        covered: told.covered,
        mark: told.mark.0,
        paused: told.paused.map_or(0, |revision| revision.0),
        fence: told.fence.map_or(0, |revision| revision.0),
        promoted: told.promoted,
        routes_open: told.routes_open,
        timeline: told.timeline,
        spec: Some(spec_out(&told.spec)),
        policy: told.policy.0,
        prepare: told.prepare.map_or(0, |operation| operation.0),
        expected: told.expected,
        settings: told.settings.as_ref().map(upkeep::instructed_out),
        work: upkeep::instructed_work_out(told.work, told.has_permit),
        fault: told.fault.map(super::drills::fault_out),
        site: told.site.as_ref().map(SiteOrder::encode).unwrap_or_default().into(),
        cutover: told.cutover.as_ref().map(CutoverOrder::encode).unwrap_or_default().into(),
        stream_names: told
            .stream_names
            .iter()
            .map(|(of, it)| (of.to_string(), it.clone()))
            .collect(),
        repeat_start: told.repeat_start,
        rest_ms: told.rest_ms,
        renews_rarely: told.renews_rarely,
        compares_rarely: told.compares_rarely,
        lineage: told.lineage.0.iter().map(branch_out).collect(),
        rpo_lifted: told.is_rpo_lifted,
        kept_down: told.is_kept_down,
        outside: told.outside.map(|it| v1::OutsideOrder {
            tag: it.tag,
            begun: it.begun.map_or(0, |id| id.0),
            taken: it.is_taken,
        }),
        restore_history: history.map(|it| it.to_string()).unwrap_or_default(),
        relays: told
            .relays
            .iter()
            .map(|(standby, relay)| (standby.to_string(), relay.to_string()))
            .collect(),
        has_differences: told.has_differences,
        backups_suspect_until_ms: told.backups_suspect_until.map(|at| at.0),
        prepares_standbys: told.cutover.as_ref().is_some_and(|it| it.prepares_standbys),
        cutover_had_primary: told.cutover.as_ref().and_then(|it| it.had_primary),
        restore_backup: told.cutover.as_ref().and_then(|it| it.backup.clone()).unwrap_or_default(),
        verify: told.verify.as_ref().map(verify::order_out),
        differs: told.differs.clone().unwrap_or_default(),
    };
    let message = v1::coordinator_message::Message::Instruction(instruction);
    v1::CoordinatorMessage { message: Some(message) }
}

/// A message of a node.
///
/// # Errors
/// [`Invalid`] for what this version does not understand: an agent must not guess.
pub fn coordinator_in(message: v1::CoordinatorMessage) -> Result<FromCoordinator, Invalid> {
    use v1::coordinator_message::Message as M;
    match message.message {
        None => Err(Invalid::new(
            "message",
            "it is not set, or has a value that this release \
            does not know",
            "upgrade the agent",
        )),
        Some(M::Answer(answer)) => {
            Ok(FromCoordinator::Answer(answer.number, outcome_in(answer.outcome)?))
        }
        Some(M::Check(check)) => Ok(FromCoordinator::Check(upkeep::check_in(check))),
        Some(M::Keys(question)) => Ok(FromCoordinator::Keys(Revision(question.id))),
        Some(M::Call(_)) => Ok(FromCoordinator::Call),
        Some(M::Instruction(told)) => {
            let told = instruction_in(told).map_err(|invalid| invalid.within("instruction"))?;
            Ok(FromCoordinator::Instruction(Box::new(told)))
        }
    }
}

fn outcome_in(outcome: Option<v1::ask_answer::Outcome>) -> Result<Outcome, Invalid> {
    use v1::ask_answer::Outcome as O;
    Ok(match outcome {
        None => {
            let fix = "upgrade the agent";
            return Err(Invalid::new(
                "answer.outcome",
                "it is not set, or has a value that this \
                release does not know",
                fix,
            ));
        }
        Some(O::Accepted(accepted)) => Outcome::Accepted {
            boot: positive("answer.accepted.boot", accepted.boot)?,
            mark: Revision(accepted.mark),
            at: accepted.stamp.as_ref().map(stamp_in).unwrap_or_default(),
        },
        Some(O::Committed(committed)) => Outcome::Committed {
            revision: Revision(committed.revision),
            receipt: proof_in(committed.proof).map(|proof| (Revision(committed.fence), proof)),
        },
        Some(O::Refused(refused)) => Outcome::Refused(RefusedAsk {
            rule: refused.rule,
            why: refused.why,
            unknown: refused.unknown,
            transient: refused.transient,
        }),
    })
}

fn instruction_in(told: v1::Instruction) -> Result<Instruction, Invalid> {
    let not_set = |field: &str| Invalid::new(field, "it is not set", "upgrade the agent");
    let revision = |number: u64| (number > 0).then_some(Revision(number));
    let holder = match told.holder.as_str() {
        "" => None,
        holder => Some(instance_name("holder", holder)?),
    };
    let spec = spec_in(told.spec.ok_or_else(|| not_set("spec"))?);
    let site = (!told.site.is_empty()).then(|| SiteOrder::decode(&told.site));
    let history = super::cutovers::history_in("restore_history", &told.restore_history)?;
    let (prepares_standbys, had_primary) = (told.prepares_standbys, told.cutover_had_primary);
    let backup = Some(told.restore_backup).filter(|it| !it.is_empty());
    let named = |(of, name): (String, String)| Ok((instance_name("stream_names", &of)?, name));
    Ok(Instruction {
        at: told.stamp.as_ref().map(stamp_in).unwrap_or_default(),
        directive: directive_in("directive", told.directive.ok_or_else(|| not_set("directive"))?)?,
        epoch: epoch_or_none(told.epoch),
        holder,
        set: told.set.map(|set| set_in("set", set)).transpose()?,
        covered: told.covered,
        mark: Revision(told.mark),
        paused: revision(told.paused),
        fence: revision(told.fence),
        promoted: told.promoted,
        routes_open: told.routes_open,
        timeline: told.timeline,
        spec: spec.map_err(|invalid| invalid.within("spec"))?,
        policy: Revision(told.policy),
        prepare: (told.prepare > 0).then_some(Revision(told.prepare)),
        expected: told.expected,
        settings: told.settings.map(upkeep::instructed_in).transpose()?,
        has_permit: told.work.as_ref().is_some_and(|work| work.permitted),
        work: upkeep::instructed_work_in(told.work),
        fault: told.fault.and_then(super::drills::fault_in),
        cutover: (!told.cutover.is_empty())
            .then(|| {
                CutoverOrder::decode(&told.cutover).map(|it| CutoverOrder {
                    history,
                    backup,
                    prepares_standbys,
                    had_primary,
                    ..it
                })
            })
            .transpose()
            .map_err(|_| Invalid::new("cutover", "it cannot be read", "upgrade the agent"))?,
        stream_names: told.stream_names.into_iter().map(named).collect::<Result<_, Invalid>>()?,
        repeat_start: told.repeat_start,
        rest_ms: told.rest_ms,
        renews_rarely: told.renews_rarely,
        compares_rarely: told.compares_rarely,
        relays: relays_in(&told.relays)?,
        has_differences: told.has_differences,
        backups_suspect_until: told.backups_suspect_until_ms.map(WallMs),
        lineage: Lineage(told.lineage.into_iter().map(branch_in).collect()),
        is_rpo_lifted: told.rpo_lifted,
        is_kept_down: told.kept_down,
        outside: told.outside.map(|it| OutsideOrder {
            tag: it.tag,
            begun: (it.begun > 0).then_some(Revision(it.begun)),
            is_taken: it.taken,
        }),
        verify: told.verify.map(verify::order_in).transpose()?,
        differs: Some(told.differs).filter(|it| !it.is_empty()),
        site: site
            .transpose()
            .map_err(|_| Invalid::new("site", "it cannot be read", "upgrade the agent"))?,
    })
}

fn relays_in(
    relays: &BTreeMap<String, String>,
) -> Result<BTreeMap<InstanceName, InstanceName>, Invalid> {
    let name = |text: &String| instance_name("relays", text);
    relays.iter().map(|(standby, relay)| Ok((name(standby)?, name(relay)?))).collect()
}
