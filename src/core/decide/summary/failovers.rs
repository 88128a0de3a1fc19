//! The problems that a failover leaves behind, and the replay that it waits for.

use super::code::Code;
use super::evidence::Evidence;
use super::value::Problem;
use crate::calendar::utc;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::{Loss, Phase};
use crate::state::role::aftermath::Aftermath;

/// The last failover is told for this long.
const TOLD_FOR_MS: u64 = 3_600_000;
/// A shorter replay is a part of each ordinary role change.
const LONG_REPLAY_MS: u64 = 3_000;

/// A length of time as an estimate.
pub(in crate::decide) fn about(ms: u64) -> Reason {
    match ms {
        ..100_000 => reason!(about_seconds, count = ms.div_ceil(1_000)),
        _ => reason!(about_minutes, count = ms.div_ceil(60_000)),
    }
}

impl Evidence<'_> {
    fn lost(&self, loss: Loss) -> Reason {
        match (loss.ms, self.is_postgres()) {
            (Some(0), true) => reason!(lost_nothing),
            (Some(0), false) => reason!(lost_no_write),
            (Some(ms), true) => reason!(lost_at_most, ms),
            (Some(ms), false) => reason!(lost_writes_at_most, ms),
            (None, _) => reason!(lost_unknown),
        }
    }

    /// Whether nothing proves that this former primary has stopped.
    pub fn may_still_lead(&self, instance: &InstanceName) -> bool {
        let open = self.view.state.aftermath(&self.spec.name);
        open.iter().any(|it| it.from.name() == Some(instance) && it.waived_by.is_some())
    }

    pub fn aftermath(&self) -> Vec<Problem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        for Aftermath { operation: id, from, at, waived_by, loss, .. } in
            self.view.state.aftermath(service)
        {
            let (instance, from) = (from.name(), &from.to_string());
            let mut add = |code, what, next| {
                let problem =
                    Problem { instance: instance.cloned(), ..Problem::new(code, what, next) };
                found.push(Problem { since: Some(*at), operation: Some(*id), ..problem });
            };
            if let Some(by) = waived_by {
                let declared = instance.and_then(|name| self.spec.instance(name));
                let address = declared.map_or("no longer declared", |it| &it.address);
                let what = reason!(health_fence_waived, from, address, by, at = utc(*at));
                add(Code::FenceWaived, what, reason!(next_confirm_gone, from, service, id));
            }
            if let Some(loss) = loss {
                let measured = self.view.state.measured_losses(service).iter();
                let measured =
                    measured.filter(|it| it.operation == Some(*id)).map(|it| it.sentence());
                let facts = Vec::from_iter([self.lost(*loss)].into_iter().chain(measured));
                let what = match self.is_postgres() {
                    true => reason!(health_commits_lost, id, from, facts),
                    false => reason!(health_writes_lost, id, from, facts),
                };
                add(Code::CommitsLost, what, reason!(next_acknowledge_loss, service, id));
            }
        }
        found
    }

    pub fn last_failover(&self) -> Option<Problem> {
        let mut all = self.view.state.operations_of(&self.spec.name).rev();
        let (id, row) =
            all.find(|(_, it)| !it.kind.is_planned() && it.from.is_some() && it.to.is_some())?;
        let (.., at) = row.history.iter().find(|(phase, ..)| *phase == Phase::Promote)?;
        let (from, to) = (row.from.as_ref()?, row.to.as_ref()?);
        let is_told =
            self.view.state.aftermath(&self.spec.name).iter().any(|it| it.operation == id);
        if is_told || from == to || self.view.wall.0.saturating_sub(at.0) > TOLD_FOR_MS {
            return None;
        }
        let what =
            reason!(health_failed_over, id, from, to, at = utc(*at), lost = self.lost(row.loss));
        let problem = Problem::new(Code::FailedOver, what, Reason::NONE);
        Some(Problem { since: Some(*at), operation: Some(id), ..problem })
    }

    /// A standby gives its proof, and follows a new primary, only after it has replayed its WAL (D15).
    pub fn awaited_replay(&self) -> Option<Problem> {
        let left = |name| {
            let bytes = self.report(name)?.replay_lag_bytes;
            Some((self.view.facts.replay_ms(&self.spec.name, name)?, bytes, name))
        };
        let (ms, bytes, instance) =
            self.spec.instances.iter().filter_map(|it| left(&it.name)).max()?;
        let what = reason!(
            health_awaits_replay,
            instance,
            mib = bytes.div_ceil(1 << 20),
            time = about(ms)
        );
        let problem = Problem::new(Code::RoleChangeWaits, what, reason!(next_let_replay, instance));
        (ms >= LONG_REPLAY_MS).then(|| problem.of(instance))
    }
}
