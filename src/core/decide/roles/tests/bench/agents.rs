//! Simulates one tick of the test fixture's agents and servers. Each receives its desired role,
//! renews its lease, takes a step, streams WAL and sends a report.

use super::*;
use crate::agent::HaltLevel;
use crate::command::{RoleCommand, SessionCommand};

impl Bench {
    pub fn hear(&mut self, who: &str) {
        let role = self.state.roles()[&service()].clone();
        let sim = self.agents.get_mut(who).unwrap();
        if sim.cut {
            return;
        }
        let directive = &role.instances[&name(who)].directive;
        if sim.state_file.accept_directive(directive) == DirectiveOutcome::New {
            (sim.world.diverged, sim.world.has_replayed_all, sim.world.committed_fence_ack) =
                (None, false, None);
        }
        sim.world.timeline = role.timeline;
        let spec = &self.state.services()[&service()].spec;
        sim.world.is_likely_next_primary = predicted_primary(spec, &role) == Some(&name(who));
        let extras = self.state.extras().get(&service());
        let is_down = extras.is_some_and(|it| it.is_stopped_by_drill(spec, &role, &name(who)));
        if is_down || std::mem::take(&mut sim.was_kept_down) {
            (sim.world.halt, sim.was_kept_down) =
                (if is_down { HaltLevel::Server } else { HaltLevel::No }, is_down);
        }
        sim.world.promoted_epoch = role.promoted.map_or(Epoch::NONE, |_| role.epoch);
        let covered = role.set.as_ref().filter(|_| role.only_current_sync_set_matters());
        sim.world.covered_sync_set = covered.map(|set| set.revision);
    }

    pub fn renew(&mut self, who: &str) {
        let sim = self.agents.get_mut(who).unwrap();
        sim.world.holds_lease = false;
        let leads = sim
            .state_file
            .directive
            .as_ref()
            .is_some_and(|directive| matches!(directive.order, DesiredRole::Lead { .. }));
        if sim.cut {
            // K: an unlatched certificate lasts as long as commits return; here that is never.
            sim.world.may_serve = false;
            return;
        }
        sim.number += 1;
        let (session, nonce) = (sim.session, Nonce(sim.state_file.disk));
        let number = RenewalNumber(sim.number);
        let lease = self.state.roles()[&service()].lease.clone();
        let mark = lease.filter(|lease| lease.session == session).map(|lease| lease.lease_revision);
        let known_grant = mark.unwrap_or_default();
        let acked = RenewalNumber(number.0 - 1);
        let renewal = Renewal { session, nonce, number, acked, known_grant };
        let report = mark.map(|_| Box::new(self.report_of(who)));
        let command =
            StateCommand::from_renewals(&[RenewalWithReport { renewal, report }], FEATURE_LEVEL);
        let reply = self.apply_as(&Principal::cluster_identity(), command);
        let Reply::Renewed { outcomes, .. } = reply else { panic!("{reply:?}") };
        let extended = matches!(outcomes[0], RenewalOutcome::Extended { .. });
        let sim = self.agents.get_mut(who).unwrap();
        sim.world.holds_lease = extended && leads && mark.is_some();
        sim.world.may_serve = sim.world.holds_lease;
        if outcomes[0] == RenewalOutcome::SessionGone && self.role().fence.is_none() {
            self.reopen(who);
        }
    }

    /// What its renewal says of a holder; a machine's clock is that of the world.
    fn report_of(&self, who: &str) -> PrimaryRenewalReport {
        let sim = &self.agents[who];
        let sent = LeaseHolderInstant(self.now * 1_000);
        PrimaryRenewalReport {
            armed: FencerGuarantee::Armed,
            boot: MachineBoot(sim.state_file.disk),
            sent,
            watermark: Some(WalFlushWatermark { at: sim.wal, sampled: sent }),
            pause: self.pause,
            policy: self.state.services()[&service()].changed,
            set: sim.world.effective_sync_set,
            hold_limit_ms: self.state.services()[&service()].spec.policy.placement.hold_limit_ms,
            promises: self.promises.clone().into_boxed_option(),
        }
    }

    /// A receipt with the instant at which all had ended.
    pub(super) fn ends(&self, who: &str, receipt: Receipt) -> StateCommand {
        let (service, receipt) = (service(), Box::new(receipt));
        if receipt.proof < FenceAckKind::Stopped {
            return StateCommand::Role(
                service,
                RoleCommand::RecordReceipt { receipt, stopped: None },
            );
        }
        let boot = MachineBoot(self.agents[who].state_file.disk);
        let stopped = PrimaryStopInstant { boot, at: LeaseHolderInstant(self.now * 1_000) };
        StateCommand::Role(service, RoleCommand::RecordReceipt { receipt, stopped: Some(stopped) })
    }

    /// A new session of the same start, after a fence ended the old one.
    pub fn reopen(&mut self, who: &str) {
        let row = &self.role().instances[&name(who)];
        self.open_again(who, row.boot, row.data);
    }

    pub fn open_again(&mut self, who: &str, boot: u64, data: Option<DataDirectoryIdentity>) {
        let by = Principal::new(AccessRole::Agent, format!("s/{who}"));
        let sim = &self.agents[who];
        let nonce = Nonce(sim.state_file.disk);
        let mut start = AgentStartReport {
            session: SessionId(0),
            nonce,
            boot,
            disk: sim.state_file.disk,
            seen: sim.state_file.directive_number(),
            data,
            fencer: FencerGuarantee::Armed,
            run: self.run,
        };
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms: self.session_ttl_ms(),
            renew_interval_ms: 300,
            fence_budget_ms: 250,
            nonce,
            label: who.into(),
        });
        let Reply::SessionOpened { session, .. } = self.apply_as(&by, open) else { panic!() };
        start.session = session;
        let (start, instance) = (Box::new(start), name(who));
        let reply = self.apply_as(
            &by,
            StateCommand::Role(
                service(),
                RoleCommand::AcceptStart { instance, start, level: self.level },
            ),
        );
        assert!(matches!(reply, Reply::StartAccepted { .. }), "{reply:?}");
        let sim = self.agents.get_mut(who).unwrap();
        (sim.session, sim.number) = (session, 0);
    }

    /// A new session of a running agent, which presents its data to a log that has no row for it.
    pub fn present_data(&mut self, who: &str) {
        let sim = &self.agents[who];
        let data = DataDirectoryIdentity {
            system: 1,
            generation: sim.state_file.disk,
            epoch: sim.state_file.led.max(sim.wal.epoch),
            position: Some(sim.wal),
            out_of_recovery: sim.world.data == DataDirState::Present(StartupRole::Primary),
        };
        self.open_again(who, sim.state_file.boot, Some(data));
    }

    /// The agent closes its session.
    pub fn end_session(&mut self, who: &str) {
        let (session, nonce) = (self.agents[who].session, Nonce(self.agents[who].state_file.disk));
        self.say(who, StateCommand::Session(SessionCommand::Close { session, nonce }));
    }

    pub(super) fn step(&mut self, who: &str) {
        let forked_at = self.forked_at;
        let (end, commits_return) = (self.wal_of_primary(), self.commits_return(who));
        let sim = self.agents.get_mut(who).unwrap();
        sim.world.position = match sim.world.run {
            ServerRunState::Down => sim.world.was_shut_down_cleanly.then_some(sim.wal),
            ServerRunState::Standby => sim.world.has_replayed_all.then_some(sim.wal),
            _ => Some(sim.wal),
        };
        sim.world.received = Some(sim.wal);
        let step = next_step(&sim.state_file, &sim.world);
        // A message that cannot arrive is not sent, and an instance that is not reached is not followed.
        let needs_others = matches!(
            step,
            AgentStep::SendReceipt
                | AgentStep::ReportCovered(_)
                | AgentStep::ReportPromoted(_)
                | AgentStep::Compare(_)
                | AgentStep::Rewind(_)
                | AgentStep::Clone(_)
        );
        // D6: a set is in force only after a commit has returned under it.
        if sim.cut && needs_others || matches!(step, AgentStep::ConfirmSet(_)) && !commits_return {
            return;
        }
        does(&step, &mut sim.state_file, &mut sim.world);
        match &step {
            AgentStep::Kill | AgentStep::ShutDown | AgentStep::Withdraw => {
                (sim.world.configured_sync_set, sim.world.effective_sync_set) = (None, None);
                sim.world.accepts_clients = false;
            }
            AgentStep::StartStandby(_) | AgentStep::StartPrimary => {
                sim.world.was_shut_down_cleanly = false
            }
            AgentStep::Promote(timeline) => {
                sim.wal.timeline = *timeline;
                self.forked_at = sim.wal.end.0;
            }
            AgentStep::WriteEpoch(epoch) => {
                sim.wal.epoch = *epoch;
                sim.wal.end.0 += 1;
            }
            AgentStep::Compare(_) => {
                let left =
                    sim.wal.end.0 > forked_at && Some(sim.wal.epoch) < end.map(|at| at.epoch);
                sim.world.diverged = Some(left);
            }
            AgentStep::Rewind(_) | AgentStep::Clone(_) => {
                sim.wal.end.0 = forked_at;
                sim.world.written_epoch = sim.wal.epoch;
            }
            AgentStep::SendReceipt => self.send_receipt(who),
            AgentStep::ReportCovered(set) => {
                let (epoch, set) = (sim.state_file.led, *set);
                self.say(
                    who,
                    StateCommand::Role(service(), RoleCommand::ConfirmCovered { epoch, set }),
                );
            }
            AgentStep::ReportPromoted(epoch) => {
                let (timeline, switch) = (sim.wal.timeline, Lsn(forked_at));
                let epoch = *epoch;
                let service = service();
                sim.world.are_routes_closed = false;
                self.say(
                    who,
                    StateCommand::Role(
                        service,
                        RoleCommand::RecordPromotion { epoch, timeline, switch },
                    ),
                );
            }
            _ => {}
        }
    }

    fn say(&mut self, who: &str, command: StateCommand) -> Reply {
        let by = Principal::new(AccessRole::Agent, format!("s/{who}"));
        let reply = self.apply_as(&by, command);
        assert!(!matches!(reply, Reply::Rejected(_)), "{who}: {reply:?}");
        reply
    }

    fn send_receipt(&mut self, who: &str) {
        let promise = self.agents[who].state_file.promise.clone().unwrap();
        let row = &self.role().instances[&name(who)];
        let receipt = Receipt {
            instance: name(who),
            fence: promise.fence,
            proof: promise.proof,
            position: promise.position,
            boot: row.boot,
            nonce: row.nonce,
            generation: row.disk,
            is_proven: promise.is_proven,
        };
        let command = self.ends(who, receipt);
        self.say(who, command);
    }

    /// The primary that standbys can stream from: it runs, and is not cut off.
    fn wal_of_primary(&self) -> Option<Position> {
        let runs = |sim: &&Sim| sim.world.run == ServerRunState::Primary && !sim.cut;
        self.agents.values().filter(runs).map(|sim| sim.wal).max()
    }

    /// Whether enough members of the set that `who` is ordered to lead with stream from it.
    pub fn commits_return(&self, who: &str) -> bool {
        let order = self.agents[who].state_file.directive.as_ref().map(|it| &it.order);
        let Some(DesiredRole::Lead { set }) = order else { return false };
        let streams = |other: &&InstanceName| self.is_streaming(other.as_str()) == Some(who);
        set.members.iter().filter(streams).count() >= set.k as usize
    }

    pub(super) fn is_streaming(&self, who: &str) -> Option<&'static str> {
        let sim = &self.agents[who];
        let from = sim.world.upstream()?.as_ref().filter(|_| sim.world.has_receiver)?;
        let (from, up) = self.agents.iter().find(|(name, _)| **name == from.as_str())?;
        let order = sim.state_file.directive.as_ref().map(|directive| &directive.order);
        let fetches = matches!(order, Some(DesiredRole::Fetch { .. }))
            && up.world.run == ServerRunState::Standby;
        let runs = (up.world.run == ServerRunState::Primary || fetches) && up.cut == sim.cut;
        (sim.world.run == ServerRunState::Standby && runs && !sim.starves).then_some(*from)
    }

    /// Clients write, standbys follow, commits are acknowledged as the names in force say.
    pub(super) fn stream(&mut self) {
        for sim in self.agents.values_mut() {
            if sim.world.run == ServerRunState::Primary && sim.world.accepts_clients {
                sim.wal.end.0 += 10;
            }
        }
        for who in ["a", "b", "c"] {
            let Some(from) = self.is_streaming(who) else { continue };
            let wal = self.agents[from].wal;
            let sim = self.agents.get_mut(who).unwrap();
            sim.wal = wal;
            sim.world.written_epoch = wal.epoch;
        }
        let mut acked = self.acked;
        for (who, sim) in &self.agents {
            let set = sim.state_file.directive.as_ref().and_then(|it| match &it.order {
                DesiredRole::Lead { set } => Some(set),
                _ => None,
            });
            if set.is_none_or(|set| sim.world.effective_sync_set != Some(set.revision)) {
                continue;
            }
            if sim.world.run == ServerRunState::Primary
                && sim.world.accepts_clients
                && self.commits_return(who)
            {
                acked = acked.max(sim.wal.end.0);
            }
        }
        self.acked = acked;
    }

    /// What an agent reports, every 200 ms.
    pub fn report(&mut self, who: &str) {
        let sim = &self.agents[who];
        if sim.cut || !self.now.is_multiple_of(200) {
            return;
        }
        let others = self.agents.iter().filter(|(other, _)| **other != who);
        let senders =
            others.clone().filter(|(other, _)| self.is_streaming(other) == Some(static_name(who)));
        let receiver = sim.world.upstream().cloned().flatten().filter(|_| sim.world.has_receiver);
        let is_streaming = self.is_streaming(who).is_some();
        let serves = sim.world.run == ServerRunState::Primary && sim.world.accepts_clients;
        let observation = InstanceStatusReport {
            run_state: sim.world.run,
            position: (sim.world.run != ServerRunState::Down).then_some(sim.wal),
            receiver: receiver.map(|from| WalReceiverStatus {
                upstream: Some(from),
                is_streaming,
                silent_ms: if is_streaming { 0 } else { 10_000 },
            }),
            senders: senders
                .map(|(to, sim)| WalSenderStatus {
                    standby: name(to),
                    is_streaming: true,
                    is_sync: true,
                    flush_lsn: sim.wal.end,
                })
                .collect(),
            probe: match serves && sim.hangs {
                true => LoginProbeResult::Failed { since_ms: 60_000, reason: "timeout".to_owned() },
                false => LoginProbeResult::Answered(1),
            },
            serving_epoch: if serves { sim.state_file.led } else { Epoch::NONE },
            test_commit: serves.then_some(crate::role::observe::TestCommitStatus {
                age_ms: 0,
                succeeded: Some(true),
            }),
            active_sync_set: sim.world.effective_sync_set,
            peer_probes: others
                .map(|(other, sim)| PeerReachability {
                    instance: name(other),
                    last_answer_age_ms: Some(if sim.cut { 5_000 } else { 0 }),
                    refused: !sim.cut && sim.world.run == ServerRunState::Down,
                    last_attempt_age_ms: 0,
                })
                .collect(),
            ..InstanceStatusReport::default()
        };
        self.facts.record_observation(&service(), &name(who), observation, Micros(0), at(self.now));
    }
}
