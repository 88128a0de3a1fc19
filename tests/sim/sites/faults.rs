//! Injects faults into the active-active simulator, and simulates operators' requests and
//! approvals.

use regent_core::decide::pairs::PairDecider;
use regent_core::reply::Reply;
use regent_core::site::{PairSide, SiteTask};
use regent_core::state::pair::PairChange;
use regent_core::state::pair::row::SiteTakeoverStage;
use regent_core::state::role::approval_request::VoteChoice;

use super::log::{PARTITIONS, name, person, site};
use super::world::World;

impl World {
    /// About one fault in four seconds, and more requests for a hand-over than that.
    pub fn break_something(&mut self) {
        let (side, now) = (PairSide::BOTH[self.random.index(2)], self.log.now);
        let (short, long) =
            (now + self.random.below(3_000), now + self.random.between(2_000, 16_000));
        let me = &mut self.sites[side];
        let fault = match self.random.below(2_000) {
            0..120 => return self.ask_for_hand_over(),
            120..130 => return self.backup = self.log.state.encode_snapshot(),
            130..138 => self.fail_over(side, "fault: failover"),
            138..141 => {
                me.loses_commits = true;
                self.fail_over(side, "fault: failover with loss")
            }
            141..147 => {
                me.stalls_until = short;
                "fault: sync set stalls"
            }
            147..152 => {
                self.line_cut_until = self.line_cut_until.max(short);
                "fault: line cut"
            }
            152..154 => {
                me.db.lose_slots();
                "fault: slots lost"
            }
            154..157 => {
                me.away_until = me.away_until.max(long);
                self.stop(side);
                "fault: site killed"
            }
            157..160 => {
                me.away_until = me.away_until.max(long);
                self.line_cut_until = self.line_cut_until.max(long);
                "fault: site cut"
            }
            160..162 => {
                me.away_until = me.away_until.max(long);
                "fault: nodes cut"
            }
            162..165 => {
                self.log.restore(&self.backup);
                self.leader = PairDecider::default();
                "fault: log restored"
            }
            165..171 => {
                self.leader = PairDecider::default();
                "fault: new leader"
            }
            171..173 => {
                self.log.change(
                    &person(),
                    PairChange::Refill { site: site(side), reason: "a doubt".into() },
                );
                "refills asked for"
            }
            173..175 => self.ask_for_takeover(side),
            175..200 if now < me.away_until => self.ask_for_takeover(side),
            _ => return,
        };
        self.log.say(format_args!("{fault} ({})", site(side)));
        self.count(fault);
    }

    /// Half of the old primaries are dead. The others write on until their standbys leave.
    fn fail_over(&mut self, side: PairSide, fault: &'static str) -> &'static str {
        if self.random.chance(500) {
            self.stop(side);
        }
        if let Some(role) = self.log.role(side).filter(|it| it.fence.is_none()) {
            self.log.open_fence(side, role.epoch);
        }
        fault
    }

    fn ask_for_takeover(&mut self, side: PairSide) -> &'static str {
        self.log
            .change(&person(), PairChange::Ask { lost: site(side), reason: "it is gone".into() });
        "takeovers asked for"
    }

    pub fn ask_for_hand_over(&mut self) {
        let partition = name(PARTITIONS[self.random.index(PARTITIONS.len())]);
        let Some(owner) = self.log.pair().grants.get(&partition).map(|it| it.owner) else { return };
        let (to, reason) = (site(owner.other()), "the day moves on".into());
        self.log.change(&person(), PairChange::Move { partition, to, reason });
    }

    /// People answer the open question, and refill a lost site that cannot export.
    pub fn answer(&mut self) {
        let pair = self.log.pair();
        let Some(open) = &pair.takeover else { return };
        let say = match (&open.stage, self.random.below(100)) {
            (SiteTakeoverStage::Taken(_), 0..10) => {
                let agent = &self.sites[open.lost].agent;
                if agent.lacks_slot
                    && matches!(pair.pending_site_task(open.lost), SiteTask::Export { .. })
                {
                    let reason = "it cannot export".into();
                    self.log
                        .change(&person(), PairChange::Refill { site: site(open.lost), reason });
                }
                return;
            }

            _ if self.is_fault_free || open.asked.is_denied() => return,
            (SiteTakeoverStage::Asked, 0..10) => VoteChoice::Yes,
            (SiteTakeoverStage::Asked, 10..14) | (SiteTakeoverStage::Fenced, 0) => {
                VoteChoice::YesUnproven
            }
            (SiteTakeoverStage::Asked, 14) => VoteChoice::No,
            (SiteTakeoverStage::Fenced, 1) => VoteChoice::Withdraw,
            _ => return,
        };
        let vote =
            PairChange::Vote { question: open.asked.id, say, reason: "we have looked".into() };
        let is_taken = matches!(self.log.change(&person(), vote), Reply::Done { .. });
        if is_taken && matches!(say, VoteChoice::Yes | VoteChoice::YesUnproven) {
            let (holds_until, is_waived) =
                (self.sites[open.lost].holds_until, say == VoteChoice::YesUnproven);
            if open.stage == SiteTakeoverStage::Asked {
                self.ledger.approved(open.lost, open.asked.loss.ms, holds_until);
            }
            if is_waived {
                self.ledger.waived(open.lost, holds_until);
                self.count("proofs waived");
            }
        }
    }
}
