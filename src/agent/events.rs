//! Turns the messages of the link, the fencer and the tasks into events of the machine.

use std::sync::Arc;

use regent_core::agent::machine::{Event, Sense};
use regent_rpc::convert::agent::{HELLO, Outcome};

use crate::guard::News;
use crate::link::Heard;
use crate::local::{micros, seen};
use crate::refusals::Refusals;
use crate::report::{NoLogin, Report};
use crate::run::Agent;
use crate::start_error::StartError;
use crate::{service_settings, stopping, streams};

impl Agent {
    pub(crate) fn heard(&mut self, heard: Heard) -> Event {
        match heard {
            Heard::Session(session, answer) => {
                let id = session.id();
                self.link.opened = Some((session, answer));
                Event::SessionOpened(id)
            }
            Heard::Attached(sender) => {
                tracing::info!("connected to a coordinator");
                self.link.sender = Some(sender);
                Event::Attached
            }
            Heard::Detached(why) => {
                if self.link.sender.take().is_some() || self.link.detached_for != why {
                    tracing::info!(why, "not connected to a coordinator");
                    self.link.detached_for = why;
                }
                Event::Detached
            }
            Heard::Answer(number, outcome) => self.answered(number, outcome),
            Heard::Check(check) => {
                if let Some((sender, postgres)) =
                    self.link.sender.clone().zip(self.server.postgres())
                {
                    let engine = Arc::clone(&postgres.tools.engine);
                    regent_tasks::spawn(service_settings::answer(
                        engine,
                        postgres.tools.host_rules.clone(),
                        sender,
                        check,
                    ));
                }
                Event::Tick
            }
            Heard::Keys(id) => {
                // The node gives up by itself if the stream has broken.
                let keys = self
                    .server
                    .postgres()
                    .map(|it| it.tasks.verifications.keys(id))
                    .unwrap_or_default();
                let _ = self.link.sender.as_ref().map(|sender| sender.keys(id, keys));
                Event::Tick
            }
            Heard::Instruction(told) => Event::Instructed(told),
            Heard::Call => Event::Called,
            Heard::Renewed => Event::Tick,
        }
    }

    fn answered(&mut self, number: u64, outcome: Outcome) -> Event {
        match outcome {
            Outcome::Accepted { boot, mark, .. } => {
                self.link.refusals = Refusals::default();
                Event::StartAccepted { boot, mark }
            }
            Outcome::Committed { receipt, .. } => Event::AskCommitted { receipt },
            Outcome::Refused(refused) if number == HELLO => {
                let (rule, why) = (refused.rule, refused.why);
                if self.link.refusals.is_worth_a_line(&why) {
                    let times = self.link.refusals.times;
                    tracing::warn!(
                        rule,
                        why,
                        times,
                        "a coordinator refused to register this agent"
                    );
                }
                let is_quarantined = rule == "instance_quarantined";
                Event::HelloRefused { is_transient: refused.transient, is_quarantined }
            }
            Outcome::Refused(refused) => {
                let (rule, why) = (refused.rule, refused.why);
                tracing::warn!(rule, why, number, "a coordinator refused the request");
                Event::AskRefused
            }
        }
    }

    pub(crate) fn news(&self, news: News) -> Result<Event, StartError> {
        let guard = self.guard.clone();
        regent_tasks::spawn(async move { drop(guard.look().await) });
        match news {
            News::Stopped(end) => Ok(Event::ServerEnded(end)),
            News::ContainerStops => Ok(Event::HostStops),
            News::Crashed { at } => Ok(Event::ServerCrashed { at }),
            // Only a new start of the agent can find out what became of the server (E2).
            News::Lost => {
                tracing::error!(
                    "Regent's watchdog process (the fencer) has exited, which also stops \
                     PostgreSQL; the agent is exiting"
                );
                Err(StartError::FencerGone)
            }
        }
    }

    pub(crate) fn reported(&mut self, report: Report) -> Result<Event, StartError> {
        crate::probes::measure(&mut self.gauges, &report);
        Ok(Event::Sensed(match report {
            Report::Done(id, result) => return Ok(Event::StepEnded(id, result)),
            Report::Inspected(found) => return Ok(Event::Inspected(found)),
            Report::Sensed(sense) => sense,
            Report::Site => return Ok(Event::Tick),
            Report::Cutover => {
                return self
                    .server
                    .postgres()
                    .map_or(Ok(Event::Tick), |it| it.tasks.cutovers.news());
            }
            Report::Verified(report) => return Ok(Event::Verified(report)),
            Report::Restorable(restorable) => {
                self.status.page.lock().restorable = restorable;
                return Ok(Event::Tick);
            }
            Report::Seen(asked, Ok(facts)) => {
                let Some(postgres) = self.server.postgres() else { return Ok(Event::Tick) };
                postgres.tools.laggards = stopping::laggards(&facts.senders);
                let names = &self.machine.notebook().stream_names;
                let streams = streams::sort(&facts.senders, names, &postgres.tools.declared);
                let seen = Box::new(seen(*facts, streams.own));
                Sense::Seen { asked, seen, foreign: streams.foreign }
            }
            Report::Seen(_, Err(why)) => Sense::Unseen(why),
            Report::Probed(Ok(took)) => Sense::LoggedIn { took: micros(took) },
            Report::Probed(Err(NoLogin { why, works, tried })) => {
                Sense::LoginFailed { why, works, tried: micros(tried) }
            }
            Report::Canary(sent, set, has_returned) => Sense::Committed { sent, set, has_returned },
            Report::Source(look) => Sense::Source(look),
            Report::LastRecord(end, is_shut_down) => Sense::LastRecord(end, is_shut_down),
            Report::Nudged(sent) => Sense::Nudged(sent),
            Report::Prepared(operation) => Sense::Checkpointed(operation),
            Report::Sessions(lowered) => Sense::Sessions(lowered),
            Report::Condition(kind, detail) => Sense::Condition(kind, detail),
            Report::Bundle(_)
            | Report::CertificateEnd(_)
            | Report::DataBytes(_)
            | Report::FailoverSlots(_) => {
                return Ok(Event::Tick);
            }
            Report::Tried => {
                self.tried_at = Some(regent_fencer::clock::now());
                return Ok(Event::Tick);
            }
            Report::SettingsTooLow(is_low) => Sense::SettingsTooLow(is_low),
            Report::AccessChanged => Sense::AccessChanged,
            Report::Pending(pending) => Sense::RestartPending {
                detail: service_settings::pending_text(&pending),
                lowers: pending.iter().any(|one| one.lowers),
            },
            Report::NotReloaded(id) => Sense::NotReloaded(id),
            Report::Felt(feeling) => Sense::Felt(feeling),
        }))
    }
}
