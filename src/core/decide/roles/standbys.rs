//! Standbys of a primary that serves: whether it is cut off from them, and what people are told of
//! those that do not keep up.

use super::verdict::{self, Finding, Verdict};
use super::{Action, Look};
use crate::decide::replay::LAGGING_BYTES;
use crate::decide::streams::lags;
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::Run;
use crate::spec::Mode;
use crate::time::Micros;

/// Commits that have waited for this long for standbys that miss their primary do not return by
/// themselves; a walreceiver that reconnects needs tens of milliseconds.
const ISOLATED_AFTER: Micros = Micros::from_ms(2_000);
/// A standby that does not stream for this long is told of: rewinds and clones are shorter, mostly,
/// and are not standbys.
const BROKEN_AFTER: Micros = Micros::from_ms(10_000);

impl Look<'_> {
    /// In quorum mode a primary that no standby reaches acknowledges nothing, though it answers.
    pub(super) fn isolated(&mut self, finding: Finding) -> Finding {
        let why = match (finding.verdict, self.spec.policy.mode) {
            (Verdict::Healthy, Mode::Quorum) => self.why_isolated(),
            _ => None,
        };
        let Some(why) = why else {
            self.memory.isolated = None;
            return finding;
        };
        let since = *self.memory.isolated.get_or_insert(self.view.now);
        let silent = Micros::from_ms(self.spec.policy.detection.silent_host_ms);
        if self.view.now.since(since) < ISOLATED_AFTER.max(silent) || self.is_futile() {
            return finding;
        }
        Finding::new(Verdict::PrimaryIsolated, why)
    }

    /// Two kinds of evidence: too few stream from it, and every other instance that reports tried to
    /// reach it and could not.
    fn why_isolated(&self) -> Option<Reason> {
        let holder = self.role.holder.as_ref()?;
        let set = self.role.set.as_ref().filter(|set| !set.is_degraded())?;
        let own = &self.view.facts.of(self.name, holder)?.observation;
        let streaming =
            own.senders.iter().filter(|one| one.streams && set.members.contains(&one.to));
        let (have, need) = (streaming.count(), set.k);
        let others = verdict::others(self.spec, self.name, holder, self.view.facts, self.view.now);
        let alone = have < need as usize && others.sees.is_empty() && !others.misses.is_empty();
        alone.then(|| {
            let missed = &others.misses;
            reason!(isolated, missed, have, need)
        })
    }

    /// What is the matter with a primary that stays, or else with its standbys, for people.
    pub(super) fn standbys(&mut self) -> Action {
        let futile =
            self.memory.outlook.why_futile.clone().map(|why| (Verdict::WritesBlocked, why));
        if let Some((what, why)) = futile.or_else(|| self.impaired()) {
            self.memory.found = Some(what);
            return Action::Wait(format!("{what}: {why}"));
        }
        let Some(holder) = self.role.holder.clone() else { return Action::Fine };
        let now = self.view.now;
        let Some(fact) = self.view.facts.of(self.name, &holder) else { return Action::Fine };
        let (own, fresh) = (&fact.observation, verdict::is_fresh(fact, now));
        if !fresh || own.run != Run::Primary {
            return Action::Fine;
        }
        let (mut broken, mut lagging) = (Vec::new(), Vec::new());
        for one in self.spec.instances.iter().filter(|one| one.name != holder) {
            let fact = self.view.facts.of(self.name, &one.name);
            let seen =
                fact.filter(|fact| verdict::is_fresh(fact, now)).map(|fact| &fact.observation);
            let seen = seen.filter(|seen| seen.run == Run::Standby && !seen.is_delayed());
            let cut_off = seen
                .is_some_and(|it| self.view.facts.relay_of(self.name, it, &holder).is_none())
                && !own.feeds(&one.name);
            if !cut_off {
                self.memory.broken.remove(&one.name);
            } else if now.since(*self.memory.broken.entry(one.name.clone()).or_insert(now))
                >= BROKEN_AFTER
            {
                broken.push(one.name.as_str());
            }
            if lags(own, seen) {
                lagging.push(one.name.as_str());
            }
        }
        if !broken.is_empty() {
            let (what, who) = (Verdict::ReplicationBroken, broken.join(", "));
            self.memory.found = Some(what);
            return Action::Wait(format!(
                "{what}: these standbys are running, but not streaming from {holder}: {who}"
            ));
        }
        if !lagging.is_empty() {
            let (what, who) = (Verdict::StandbyLagging, lagging.join(", "));
            self.memory.found = Some(what);
            let most = LAGGING_BYTES >> 20;
            return Action::Wait(format!("{what}: {who} is more than {most} MiB behind {holder}"));
        }
        if let [(region, age), ..] = &self.old_regions(own)[..] {
            let (what, limit) = (Verdict::RegionBehind, self.spec.policy.placement.rpo_ms);
            self.memory.found = Some(what);
            return Action::Wait(format!(
                "{what}: region {region} lags by {age} ms; rpo_ms is {limit}"
            ));
        }
        Action::Fine
    }
}
