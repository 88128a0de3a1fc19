//! Checks liveness: the cluster must become healthy in time after the faults of a round have ended.
//! Meanwhile, the suite does only what a service manager and operators would do. It restarts
//! processes that have exited, grants approval requests that stay open, and upgrades an old agent
//! that has dropped slots.

use std::time::{Duration, Instant};

use regent_checkers::{Op, Workload};
use regent_core::role::plan::RoleChangePhase;
use regent_lab::databases::status::check_redundancy;
use regent_lab::{LabCoordinatorConnections, wait_ready};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1::{Approval, ApprovalTerms, Role};

use super::Stage;
use super::load::Load;
use super::processors::Ticks;
use crate::error::{Error, Result, fail};
use crate::interrupt;
use crate::plan::{Layout, Part};

/// Within this time one primary takes writes on every path, routes agree, and elections grant.
const SERVES: Duration = Duration::from_secs(30);
/// Within this time all nodes follow one leader, all standbys stream, and no role change is pending.
const REDUNDANT: Duration = Duration::from_secs(90);
/// The product gets this long to do without an approval.
const OPERATOR: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Among the rules that a yes overrides: the proof that the old primary has ended.
const UNPROVEN: &str = "unproven-fence";

/// What the suite did with a question, and its text.
pub enum Answer {
    Granted(String),
    /// A yes would stand in for the proof of the fence, and the old primary still runs.
    LeftOpen(String),
}

impl Stage {
    /// Waits until the cluster is healthy. An error says what it lacks, and after how long.
    pub fn recover(&self, load: &Load) -> Result {
        let (began, since_ns, ticks) = (Instant::now(), self.clock.now_ns(), Ticks::now());
        let mut has_served = false;
        loop {
            self.machines().iter().for_each(|machine| self.start(machine));
            let serves = self.serves(load, since_ns);
            has_served |= serves.is_ok();
            let Err(lack) = serves.and_then(|()| self.is_redundant()) else { return Ok(()) };
            let limit = if has_served { REDUNDANT } else { SERVES };
            if began.elapsed() > limit || interrupt::has_come() {
                let busy = ticks.zip(Ticks::now()).map(|(first, last)| first.until(last));
                return fail(format!(
                    "{} s after the end of all faults, {lack}{}",
                    began.elapsed().as_secs(),
                    busy.unwrap_or_default()
                ));
            }
            if began.elapsed() > OPERATOR {
                // Most often there is no question.
                drop(self.approve());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn serves(&self, load: &Load, since_ns: u64) -> Result {
        let newest = |workload: Workload| -> Vec<Op> {
            load.journals.get(&workload).map(regent_clients::Journal::newest).unwrap_or_default()
        };
        let mut writes = [newest(Workload::Append), newest(Workload::Bank)].concat();
        writes.retain(|op| op.time > since_ns);
        for path in &load.paths {
            let is_newest =
                |op: &&Op| writes.iter().all(|it| it.scope != op.scope || it.epoch <= op.epoch);
            if !writes.iter().filter(is_newest).any(|op| op.path == *path) {
                return fail(format!("no primary acknowledges through {path}"));
            }
        }
        let primary = writes.iter().max_by_key(|op| op.epoch).map(|op| op.at.as_str());
        for op in newest(Workload::Routes) {
            let is_of_another =
                op.path.strip_prefix("agent/").is_some_and(|own| Some(own) != primary);
            let named = op.value["primary"].as_str();
            if op.time < since_ns
                || primary.is_some() && named != primary.filter(|_| !is_of_another)
            {
                return fail(format!(
                    "{} names {named:?} as the primary, which is {primary:?}",
                    op.path
                ));
            }
        }
        let has_granted =
            newest(Workload::Election).iter().any(|op| op.f == "campaign" && op.time > since_ns);
        if self.plan.runs(Workload::Election) && !has_granted {
            return fail("no election is granted");
        }
        if self.plan.runs(Workload::Lease) {
            self.holder_now()?;
        }
        Ok(())
    }

    fn is_redundant(&self) -> Result {
        let lab = self.lab();
        if self.plan.relays {
            self.chain()?;
        }
        self.runtime.block_on(async {
            check_redundancy(&lab).await.map_err(Error)?;
            wait_ready(
                &lab,
                &LabCoordinatorConnections::new(&lab, &lab.certificates().admin)?,
                Duration::ZERO,
            )
            .await?;
            let client = self.client(&lab.endpoints(), SERVES / 10)?;
            let roles = client.list_roles(None, Freshness::Linearizable).await?.roles;
            roles.iter().try_for_each(is_settled)?;
            let busy = if self.plan.layout == Layout::Sites {
                Self::pair(&client).await?.busy
            } else {
                String::new()
            };
            if busy.is_empty() { Ok(()) } else { fail(format!("the pair is busy: {busy}")) }
        })
    }

    /// Grants an approval that is open. If the yes stands in for the proof of the fence, it first looks at
    /// the old primary's machine, as an operator must. A weak instance that has rebooted needs such a yes.
    pub fn approve(&self) -> Result<Answer> {
        let client = self.client(&self.lab().endpoints(), Duration::from_secs(1))?;
        let listed =
            self.runtime.block_on(client.list_operations(None, Freshness::Linearizable))?;
        let ungranted = listed
            .operations
            .iter()
            .filter(|it| !it.over && it.epoch.is_none() && it.service != super::PAIR);
        for operation in ungranted {
            let Some(approval) = &operation.approval else { continue };
            let runs = !self.processes(&operation.from, Part::Postgres).is_empty();
            let (id, question) = (approval.id.to_string(), approval.question.clone());
            let mut words = vec!["approve", &operation.service, &id, "--reason", "jepsen"];
            words.extend(["--timeout", "2s"]);
            match reply_to(approval, runs) {
                Reply::Nothing => continue,
                Reply::LeaveOpen => return Ok(Answer::LeftOpen(question)),
                Reply::Approve => {}
                Reply::WaiveFence => words.push("--unproven-fence"),
            }
            self.verb(&words)?;
            return Ok(Answer::Granted(question));
        }
        fail("cannot find an open approval")
    }
}

/// What a careful operator does about an approval request.
#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Nothing,
    LeaveOpen,
    Approve,
    WaiveFence,
}

/// Under the policy of a lab, a plain approval waives nothing. So the fence is waived if the old primary is
/// off and no time limit will prove that, even after a plain approval. A proof that exists takes precedence.
fn reply_to(approval: &Approval, old_primary_runs: bool) -> Reply {
    let terms = approval.terms.as_ref();
    let skips = |terms: &ApprovalTerms| terms.overrides.iter().any(|it| it == UNPROVEN);
    let yes_waives = approval.without_out && terms.is_none_or(skips);
    let may_waive = !old_primary_runs && terms.is_some_and(|it| it.ends_after_ms.is_none());
    match &approval.answer {
        None if yes_waives && old_primary_runs => Reply::LeaveOpen,
        None if may_waive => Reply::WaiveFence,
        None => Reply::Approve,
        Some(answer) if answer.granted && !approval.without_out && may_waive => Reply::WaiveFence,
        Some(_) => Reply::Nothing,
    }
}

/// Fails if the role is paused or about to move. The primary of an announced switchover still looks healthy.
fn is_settled(role: &Role) -> Result {
    if role.fence.is_some() || role.paused.is_some() {
        return fail(format!("{} is paused, or has an open fence", role.service));
    }
    if [RoleChangePhase::Prepare, RoleChangePhase::Drain, RoleChangePhase::Promote]
        .iter()
        .any(|it| it.as_str() == role.phase)
    {
        return fail(format!("{} has an operation in the phase {}", role.service, role.phase));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use regent_rpc::pb::v1::ApprovalAnswer;

    use super::*;

    #[test]
    fn the_fence_is_waived_only_for_a_primary_that_is_off_and_has_no_time_limit() {
        use Reply::{Approve, LeaveOpen, Nothing, WaiveFence};
        let replies = |granted: Option<bool>, ends_after_ms| {
            let approval = Approval {
                terms: Some(ApprovalTerms { ends_after_ms, ..ApprovalTerms::default() }),
                answer: granted.map(|granted| ApprovalAnswer { granted, ..Default::default() }),
                ..Approval::default()
            };
            [true, false].map(|runs| reply_to(&approval, runs))
        };
        assert_eq!(replies(None, None), [Approve, WaiveFence]);
        assert_eq!(replies(None, Some(9_000)), [Approve, Approve]);
        assert_eq!(replies(Some(true), None), [Nothing, WaiveFence]);
        assert_eq!(replies(Some(false), None), [Nothing, Nothing]);
        let waiving = Approval { without_out: true, ..Approval::default() };
        assert_eq!([true, false].map(|runs| reply_to(&waiving, runs)), [LeaveOpen, Approve]);
    }

    #[test]
    fn a_role_change_without_an_open_fence_is_not_settled() {
        let settled =
            |phase: &str| is_settled(&Role { phase: phase.into(), ..Role::default() }).is_ok();
        assert_eq!(["prepare", "drain", "promote"].map(settled), [false; 3]);
        assert_eq!(["", "done", "given-up"].map(settled), [true; 3]);
    }
}
