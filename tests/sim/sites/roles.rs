//! Simulates leases, failsafe mode and role changes within one site of an active-active pair. The
//! proofs that a role change needs are always available here.

use regent_core::lease::ClockMargins;
use regent_core::role::MachineBoot;
use regent_core::site::PairSide;
use regent_core::state::role::row::ServiceRole;

use super::Mutant;
use super::agent::Agent;
use super::log::{HOLD_MS, TTL_MS, site};
use super::world::World;

const RENEW_EVERY_MS: u64 = 1_000;
/// A standby that is promoted with an approved loss lacks at most so many records that were synced.
const LOSS_AT_MOST: u64 = 30;

impl World {
    /// The fencer ends a primary whose hold is over.
    pub fn end_hold(&mut self, side: PairSide) {
        let me = &self.sites[side];
        if me.is_running && self.log.now >= me.holds_until {
            self.log.say(format_args!("the hold of {} ends", site(side)));
            self.stop(side);
        }
    }

    pub fn drive_role(&mut self, side: PairSide) {
        let (now, me) = (self.log.now, &self.sites[side]);
        let (is_away, silent_ms) = (now < me.away_until, now - me.renewed_at);
        match self.log.role(side) {
            None if !is_away && self.random.chance(200) => self.adopt(side),
            None => {}
            Some(role) if is_away => {
                if silent_ms >= TTL_MS {
                    self.log.expire(&role);
                }
                if silent_ms >= HOLD_MS {
                    self.log.lapse_hold(side, &role);
                }
            }
            Some(role) if role.fence.is_some() => {
                let has_receipts = self.random.chance(200);
                if has_receipts {
                    self.promote(side, &role);
                }
            }
            Some(role) if !me.is_running => self.log.open_fence(side, role.epoch),
            Some(role) if role.lease.is_none() => self.log.start(side, &me.instance, true),
            Some(role) if role.promoted.is_none() || silent_ms >= RENEW_EVERY_MS => {
                self.renew(side, &role);
                if role.promoted.is_none() && self.sites[side].is_open {
                    self.log.record_promotion(side, &role);
                }
            }
            Some(_) => {}
        }
    }

    fn renew(&mut self, side: PairSide, role: &ServiceRole) {
        let (now, me) = (self.log.now, &mut self.sites[side]);
        if self.log.renew(side, role, me.boot) {
            (me.renewed_at, me.holds_until) =
                (now, now + ClockMargins::PRODUCTION.shortened_ttl(HOLD_MS).as_ms());
        }
    }

    /// All processes of the primary end.
    pub fn stop(&mut self, side: PairSide) {
        let me = &mut self.sites[side];
        (me.is_running, me.is_open, me.listens) = (false, false, false);
        me.db.writers.clear();
    }

    /// A primary that runs is adopted with its clients and its gates.
    fn adopt(&mut self, side: PairSide) {
        self.log.adopt(side, &self.sites[side].instance);
        self.take_role(side);
        self.ledger.adopted(side, self.log.now, self.sites[side].holds_until);
    }

    fn promote(&mut self, side: PairSide, role: &ServiceRole) {
        let (now, me) = (self.log.now, &mut self.sites[side]);
        let runs_on = me.db.disk.slot.filter(|_| me.listens && self.random.chance(500));
        me.old_primary = runs_on.map(|slot| (slot, now + 3_000));
        let loses = std::mem::take(&mut me.loses_commits);
        let switch = match loses {
            // Not covered: the loss of the refill that made the site whole. The log would not learn of it.
            true => me
                .db
                .synced
                .saturating_sub(self.random.between(1, LOSS_AT_MOST))
                .max(me.db.filled_at()),
            false => self.random.between(me.db.synced, me.db.end()),
        };
        let before = me.db.disk.rows.clone();
        self.log.say(format_args!(
            "{} switches at {switch}; {} was synced",
            site(side),
            me.db.synced
        ));
        me.db.promote(switch);
        me.boot = MachineBoot(me.boot.0 + 2);
        me.stalls_until = 0;
        if loses {
            self.approve_loss(side, &before);
        }
        self.stop(side);
        self.log.grant_next(side, role, loses);
        self.take_role(side);
        self.count("role changes");
    }

    fn take_role(&mut self, side: PairSide) {
        let role = self.log.role(side).expect("it has just been granted");
        let me = &mut self.sites[side];
        me.instance = role.holder.clone().expect("the role has a holder");
        (me.role, me.is_running, me.agent) = (role.epoch, true, Agent::new(self.log.now));
        if role.lease.is_none() {
            self.log.start(side, &me.instance, true);
        }
        self.log.confirm_covered(side, &role);
        self.renew(side, &self.log.role(side).expect("it has just been granted"));
    }

    /// A new primary sets its gates before it lets clients in (P3).
    pub fn open(&mut self, side: PairSide) {
        let Some(order) = self.sites[side].agent.order.clone() else { return };
        self.sites[side].is_open =
            self.leaves_out(Mutant::GatesAtStart) || self.set_gates(side, &order).is_some();
    }
}
