//! Converts messages from the coordinator connection, the fencer and the background tasks into
//! events for the agent's state machine.

use std::sync::Arc;

use regent_core::agent::machine::{AgentEvent, ProbeOutcome};
use regent_rpc::convert::agent::{AgentRequestOutcome, HELLO_REQUEST_NUMBER};

use crate::guard::FencerNotification;
use crate::link::CoordinatorLinkMessage;
use crate::local::{micros, observation_to_core};
use crate::postgres::monitor::streams;
use crate::postgres::steps::shutdown;
use crate::postgres::tasks::service_settings;
use crate::report::{LoginFailure, TaskReport};
use crate::runtime::Agent;
use crate::runtime::refusals::StartRefusals;
use crate::start_error::StartError;

impl Agent {
    pub(crate) fn handle_link_message(&mut self, heard: CoordinatorLinkMessage) -> AgentEvent {
        match heard {
            CoordinatorLinkMessage::Session(session, answer) => {
                let id = session.id();
                self.link.pending_session = Some((session, answer));
                AgentEvent::SessionOpened(id)
            }
            CoordinatorLinkMessage::Attached(sender) => {
                tracing::info!("connected to a coordinator");
                self.link.sender = Some(sender);
                AgentEvent::Attached
            }
            CoordinatorLinkMessage::Detached(why) => {
                if self.link.sender.take().is_some() || self.link.disconnect_reason != why {
                    tracing::info!(why, "not connected to a coordinator");
                    self.link.disconnect_reason = why;
                }
                AgentEvent::Detached
            }
            CoordinatorLinkMessage::Answer(number, outcome) => self.handle_reply(number, outcome),
            CoordinatorLinkMessage::Check(check) => {
                if let Some((sender, postgres)) =
                    self.link.sender.clone().zip(self.server.postgres())
                {
                    let engine = Arc::clone(&postgres.executor.engine);
                    regent_tasks::spawn(service_settings::answer_settings_check(
                        engine,
                        postgres.executor.host_rules.clone(),
                        sender,
                        check,
                    ));
                }
                AgentEvent::Tick
            }
            CoordinatorLinkMessage::Keys(id) => {
                // If the stream has broken, the coordinator abandons the request by itself.
                let keys = self
                    .server
                    .postgres()
                    .map(|it| it.tasks.verifications.keys(id))
                    .unwrap_or_default();
                let _ =
                    self.link.sender.as_ref().map(|sender| sender.send_verification_keys(id, keys));
                AgentEvent::Tick
            }
            CoordinatorLinkMessage::Backup(query) => {
                let number = query.number;
                let job = self.server.postgres().map(|it| it.tasks.backup_jobs.answer(query));
                // If the stream has broken, the caller asks again.
                let _ = self.link.sender.as_ref().map(|it| it.send_backup_job(number, job));
                AgentEvent::Tick
            }
            CoordinatorLinkMessage::Instruction(instruction) => AgentEvent::Instructed(instruction),
            CoordinatorLinkMessage::Call => AgentEvent::Called,
            CoordinatorLinkMessage::Renewed => AgentEvent::Tick,
        }
    }

    fn handle_reply(&mut self, number: u64, outcome: AgentRequestOutcome) -> AgentEvent {
        match outcome {
            AgentRequestOutcome::Accepted {
                boot: accepted_start_count,
                mark: grant_revision,
                ..
            } => {
                self.link.refusals = StartRefusals::default();
                AgentEvent::StartAccepted { accepted_start_count, grant_revision }
            }
            AgentRequestOutcome::Committed { receipt, .. } => AgentEvent::AskCommitted { receipt },
            AgentRequestOutcome::Refused(refused) if number == HELLO_REQUEST_NUMBER => {
                let (rule, why) = (refused.rule, refused.why);
                if self.link.refusals.record_and_should_log(&why) {
                    let times = self.link.refusals.count;
                    tracing::warn!(
                        rule,
                        why,
                        times,
                        "a coordinator refused to register this agent"
                    );
                }
                let is_quarantined = rule == "instance_quarantined";
                AgentEvent::HelloRefused { is_transient: refused.transient, is_quarantined }
            }
            AgentRequestOutcome::Refused(refused) => {
                let (rule, why) = (refused.rule, refused.why);
                tracing::warn!(rule, why, number, "a coordinator refused the request");
                AgentEvent::AskRefused
            }
        }
    }

    pub(crate) fn handle_fencer_event(
        &self,
        news: FencerNotification,
    ) -> Result<AgentEvent, StartError> {
        let guard = self.guard.clone();
        regent_tasks::spawn(async move { drop(guard.refresh_status().await) });
        match news {
            FencerNotification::Stopped(end) => Ok(AgentEvent::ServerEnded(end)),
            FencerNotification::ContainerStops => Ok(AgentEvent::HostStops),
            FencerNotification::Crashed { at } => Ok(AgentEvent::ServerCrashed { at }),
            // Exit, because only a newly started agent can determine what happened to the server
            // (agent takeover rule, E2).
            FencerNotification::Lost => {
                tracing::error!(
                    "Regent's watchdog process (the fencer) has exited, which also stops \
                     PostgreSQL; the agent is exiting"
                );
                Err(StartError::FencerGone)
            }
        }
    }

    pub(crate) fn handle_task_report(
        &mut self,
        report: TaskReport,
    ) -> Result<AgentEvent, StartError> {
        crate::postgres::monitor::probes::update_gauges(&mut self.gauges, &report);
        Ok(AgentEvent::Probed(match report {
            TaskReport::Done(id, result) => return Ok(AgentEvent::StepEnded(id, result)),
            TaskReport::Inspected(found) => return Ok(AgentEvent::Inspected(found)),
            TaskReport::CoreProbeResult(probe_result) => probe_result,
            TaskReport::Site => return Ok(AgentEvent::Tick),
            TaskReport::Cutover => {
                return self
                    .server
                    .postgres()
                    .map_or(Ok(AgentEvent::Tick), |it| it.tasks.cutovers.latest_event());
            }
            TaskReport::Verified(report) => return Ok(AgentEvent::Verified(report)),
            TaskReport::Restorable(restorable) => {
                self.status.page.lock().restorable = restorable;
                return Ok(AgentEvent::Tick);
            }
            TaskReport::Seen(polled_at, Ok(facts)) => {
                let Some(postgres) = self.server.postgres() else { return Ok(AgentEvent::Tick) };
                postgres.executor.lagging_walsenders = shutdown::lagging_walsenders(&facts.senders);
                let names = &self.machine.agent_state().stream_names;
                let streams =
                    streams::classify(&facts.senders, names, &postgres.executor.declared_instances);
                let seen = Box::new(observation_to_core(*facts, streams.genuine));
                ProbeOutcome::Seen { polled_at, seen, foreign: streams.foreign }
            }
            TaskReport::Seen(_, Err(reason)) => ProbeOutcome::Unseen(reason),
            TaskReport::Probed(Ok(took)) => ProbeOutcome::LoggedIn { took: micros(took) },
            TaskReport::Probed(Err(LoginFailure {
                reason,
                is_server_active,
                attempt_duration,
            })) => ProbeOutcome::LoginFailed {
                why: reason,
                is_postmaster_active: is_server_active,
                elapsed: micros(attempt_duration),
            },
            TaskReport::Canary(sent, set, has_returned) => {
                ProbeOutcome::Committed { sent, set, has_returned }
            }
            TaskReport::Source(source_probe) => ProbeOutcome::Source(source_probe),
            TaskReport::LastRecord(end, is_shut_down) => {
                ProbeOutcome::LastRecord(end, is_shut_down)
            }
            TaskReport::Nudged(sent) => ProbeOutcome::Nudged(sent),
            TaskReport::Prepared(operation) => ProbeOutcome::Checkpointed(operation),
            TaskReport::Sessions(lowered) => ProbeOutcome::Sessions(lowered),
            TaskReport::Condition(kind, detail) => ProbeOutcome::Condition(kind, detail),
            TaskReport::Bundle(_)
            | TaskReport::CertificateEnd(_)
            | TaskReport::DataBytes(_)
            | TaskReport::FailoverSlots(_) => {
                return Ok(AgentEvent::Tick);
            }
            TaskReport::LogicalSlots(at, sample) => {
                self.logical_slots = Some((at, sample));
                return Ok(AgentEvent::Tick);
            }
            TaskReport::Tried => {
                self.peer_logins_tested_at = Some(regent_fencer::clock::now());
                return Ok(AgentEvent::Tick);
            }
            TaskReport::SettingsTooLow(is_low) => ProbeOutcome::SettingsTooLow(is_low),
            TaskReport::AccessChanged => ProbeOutcome::AccessChanged,
            TaskReport::Pending(pending) => ProbeOutcome::RestartPending {
                detail: service_settings::describe_pending_restart(&pending),
                lowers_standby_minimum: pending.iter().any(|one| one.lowers),
            },
            TaskReport::NotReloaded(id) => ProbeOutcome::NotReloaded(id),
            TaskReport::Felt(feeling) => ProbeOutcome::Felt(feeling),
        }))
    }
}
