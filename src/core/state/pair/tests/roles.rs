//! Test helpers that drive role changes in one half of an active-active pair by applying commands
//! directly, without agents or the leader's decision logic.

use super::bench::{Bench, HOLD_MS, INSTANCES, agent, done, name, site};
use crate::authz::Principal;
use crate::command::{
    ExpiredSession, Renewal, RenewalWithReport, RoleCommand, SessionCommand, StateCommand,
};
use crate::id::{Epoch, Nonce, RenewalNumber, Revision};
use crate::reply::{RenewalOutcome, Reply};
use crate::role::{
    AgentStartReport, DataDirectoryIdentity, DataLoss, FenceAckKind, FenceKind, FencerGuarantee,
    LeaseHolderInstant, Lsn, MachineBoot, Position, PrimaryRenewalReport, Receipt,
};
use crate::site::PairSide;
use crate::state::role::row::ServiceRole;
use crate::state::version::FEATURE_LEVEL;

/// Of every machine.
pub const BOOT: MachineBoot = MachineBoot(9);
const NONCE: Nonce = Nonce(1);

impl Bench {
    pub fn role(&self, side: PairSide) -> ServiceRole {
        ServiceRole::clone(&self.state.roles()[&site(side)])
    }

    pub fn fence(&self, side: PairSide) -> Revision {
        self.role(side).fence.unwrap().fence
    }

    pub fn as_cluster(&mut self, command: StateCommand) -> Reply {
        self.apply_as(&Principal::cluster_identity(), command)
    }

    /// A new session of an instance's agent. For the holder it becomes the lease.
    pub fn start(&mut self, side: PairSide, instance: &str) {
        self.start_with(side, instance, 1, Epoch::NONE);
    }

    /// The same from this disk, with data of this epoch.
    pub fn start_with(&mut self, side: PairSide, instance: &str, disk: u64, epoch: Epoch) {
        let (by, service) = (agent(side, instance), site(side));
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms: 3_000,
            renew_interval_ms: 300,
            fence_budget_ms: 250,
            nonce: NONCE,
            label: String::new(),
        });
        let Reply::SessionOpened { session, .. } = self.apply_as(&by, open) else { panic!() };
        let row = self.state.roles().get(&service).and_then(|it| it.instances.get(instance));
        let (boot, seen) = row.map(|it| (it.boot, it.promised_directive)).unwrap_or_default();
        let out_of_recovery = instance == "a";
        let data = Some(DataDirectoryIdentity {
            system: 1,
            generation: 1,
            epoch,
            position: None,
            out_of_recovery,
        });
        let (nonce, fencer, run) = (NONCE, FencerGuarantee::Armed, Nonce(0));
        let start =
            Box::new(AgentStartReport { session, nonce, boot, disk, seen, data, fencer, run });
        done(self.apply_as(
            &by,
            StateCommand::Role(
                service,
                RoleCommand::AcceptStart { instance: name(instance), start, level: None },
            ),
        ));
    }

    /// Instance `a` becomes the first primary, and serves.
    pub fn adopt(&mut self, side: PairSide) {
        INSTANCES.into_iter().for_each(|it| self.start(side, it));
        done(self.as_cluster(StateCommand::Role(
            site(side),
            RoleCommand::GrantFirst { candidate: name("a") },
        )));
        self.serve(side);
    }

    fn serve(&mut self, side: PairSide) {
        assert!(self.renew(side));
        let ServiceRole { epoch, timeline, .. } = self.role(side);
        done(self.as_cluster(StateCommand::Role(
            site(side),
            RoleCommand::RecordPromotion { epoch, timeline, switch: Lsn(1) },
        )));
    }

    /// Whether the lease was extended.
    pub fn renew(&mut self, side: PairSide) -> bool {
        let role = self.role(side);
        let lease = role.lease.unwrap();
        let (session, known_grant) = (lease.session, lease.lease_revision);
        let acked = self.state.sessions()[&session].renewed;
        let renewal = Renewal {
            session,
            nonce: NONCE,
            number: RenewalNumber(acked.0 + 1),
            acked,
            known_grant,
        };
        let report = Some(Box::new(PrimaryRenewalReport {
            armed: FencerGuarantee::Armed,
            boot: BOOT,
            sent: LeaseHolderInstant(self.now * 1_000),
            watermark: None,
            pause: None,
            policy: self.state.services()[&site(side)].changed,
            set: role.set.map(|set| set.revision),
            hold_limit_ms: HOLD_MS,
            promises: None,
        }));
        let reply = self.as_cluster(StateCommand::from_renewals(
            &[RenewalWithReport { renewal, report }],
            FEATURE_LEVEL,
        ));
        let Reply::Renewed { outcomes, .. } = reply else { panic!("{reply:?}") };
        matches!(outcomes[0], RenewalOutcome::Extended { .. })
    }

    fn last_renewal(&self, side: PairSide) -> ExpiredSession {
        let last = self.state.holders()[&site(side)].renewal.as_ref().unwrap();
        ExpiredSession { session: last.session, seen: last.number }
    }

    pub fn expire(&mut self, side: PairSide) {
        self.as_cluster(StateCommand::Session(SessionCommand::Expire {
            lapsed: vec![self.last_renewal(side)],
        }));
        assert_eq!(self.role(side).lease, None);
    }

    pub fn lapse_hold(&mut self, side: PairSide) {
        let (service, fence, last) = (site(side), self.fence(side), self.last_renewal(side));
        done(self.as_cluster(StateCommand::Role(
            service,
            RoleCommand::LapseHold { fence, last, limit_ms: HOLD_MS },
        )));
    }

    pub fn open_fence(&mut self, side: PairSide, kind: FenceKind) {
        let (service, seen) = (site(side), self.role(side).epoch);
        done(self.apply(StateCommand::Role(
            service,
            RoleCommand::OpenFence { kind, seen, reason: "a test".into() },
        )));
    }

    /// Instance `b` takes the role from `a`, under the open fence or a new one.
    pub fn fail_over(&mut self, side: PairSide) {
        if self.role(side).fence.is_none() {
            self.open_fence(side, FenceKind::Failover { verdict: "dead".into(), to: None });
        }
        let (role, fence) = (self.role(side), self.fence(side));
        for instance in ["b", "c"] {
            let receipt = Box::new(Receipt {
                instance: name(instance),
                fence,
                proof: FenceAckKind::Recruited,
                position: Some(Position { epoch: role.epoch, end: Lsn(1), timeline: 1 }),
                boot: role.instances[instance].boot,
                nonce: NONCE,
                generation: 1,
                is_proven: true,
            });
            done(self.apply_as(
                &agent(side, instance),
                StateCommand::Role(
                    site(side),
                    RoleCommand::RecordReceipt { receipt, stopped: None },
                ),
            ));
        }
        let (service, candidate, loss) = (site(side), name("b"), DataLoss::ZERO);
        done(self.as_cluster(StateCommand::Role(
            service,
            RoleCommand::GrantRole { fence, candidate, loss, approval: None, slots: None },
        )));
        self.serve(side);
    }
}
