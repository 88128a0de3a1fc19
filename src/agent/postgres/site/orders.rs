//! Applies the coordinators' desired state for a site (one half of an active-active pair): first
//! the write gates, then the requested task. A new desired state aborts the work on the previous
//! one.

use std::time::Duration;

use regent_core::site::checks::{HandoverReadiness, check_handover_ready, sanitize_report_text};
use regent_core::site::{SiteDirective, SiteReportItem, SiteTask, SubscriptionState};
use regent_engine::{
    SCHEMAS_DIFFER_PREFIX, SiteError, SiteSession, SiteSessionPurpose, WriteGateOutcome,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{SiteMember, SiteRole, heartbeats};

/// Retry delay after a failure, or while the database is not set up as a site yet.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A failure that lasts this long is reported to operators. A server that is stopping causes only
/// shorter failures.
const PROBLEM_AFTER: Duration = Duration::from_secs(3);
/// Intervals between checks of the tables' write guards: normally, and while there is a problem.
const GUARD_CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(1)];
/// How long a handover waits for a suitable moment to close the write gate. Writes continue
/// meanwhile.
const HANDOVER_CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval for the handover barrier. It is short because writers are waiting.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long the writers of a site that is being given up have to finish, before they are
/// terminated.
const CLOSE_DRAIN_MS: u64 = 100;

/// True if two desired states request the same work.
fn is_same_work(one: &SiteDirective, other: &SiteDirective) -> bool {
    (one.epoch, &one.task, &one.subscription) == (other.epoch, &other.task, &other.subscription)
}

impl SiteMember {
    /// Applies each new desired state. Once its write gates are set, passes its subscription state
    /// to the subscription loop.
    pub(super) async fn apply_orders(
        &self,
        database: &str,
        subscription: watch::Sender<SubscriptionState>,
    ) {
        let (mut duties, mut session, mut failing) = (self.role.subscribe(), None, None);
        while let Some(order) = self.order() {
            let is_replaced = |duty: &SiteRole| match duty {
                SiteRole::Primary(_, now) => !is_same_work(now, &order),
                _ => true,
            };
            let error = tokio::select! {
                biased;
                _ = duties.wait_for(is_replaced) => continue,
                Err(error) = self.apply_and_monitor(
                    database,
                    &order,
                    (&mut session, &mut failing),
                    &subscription,
                ) => error,
            };
            session = None;
            let is_lasting = failing.get_or_insert_with(Instant::now).elapsed() >= PROBLEM_AFTER;
            if is_lasting || matches!(error, SiteError::Unfit(_)) {
                self.report_problem(&error.to_string());
            }
            sleep(RETRY_DELAY).await;
        }
        std::future::pending().await
    }

    fn report_problem(&self, problem: &str) {
        let problem = Some(sanitize_report_text(problem));
        if self.findings.lock().problem != problem {
            if let Some(problem) = problem.as_ref().filter(|it| !it.is_empty()) {
                tracing::warn!(problem, "the site needs operator action");
            }
            self.update_findings(|known| known.problem = problem);
        }
    }

    /// Applies one desired state, and then monitors the write guards and the schemas. Returns only
    /// with an error.
    async fn apply_and_monitor(
        &self,
        database: &str,
        order: &SiteDirective,
        (kept, failing): (&mut Option<Box<dyn SiteSession>>, &mut Option<Instant>),
        subscription: &watch::Sender<SubscriptionState>,
    ) -> Result<std::convert::Infallible, SiteError> {
        let session = match kept {
            Some(session) => session,
            None => {
                self.findings.lock().gates_epoch = Default::default();
                kept.insert(self.open(database).await?)
            }
        };
        let session = &**session;
        let is_obeyed = self.findings.lock().gates_epoch == order.epoch;
        let gates = if is_obeyed {
            WriteGateOutcome::Set
        } else {
            self.apply_gates(session, order).await?
        };
        subscription.send_if_modified(|now| {
            std::mem::replace(now, order.subscription.clone()) != order.subscription
        });
        if order.subscription == SubscriptionState::Nothing {
            session.stop_applying().await?;
        }
        if gates == WriteGateOutcome::Lacking {
            let why = "a failover lost rows of a partition that was handed over to this site; the \
                partition accepts writes again once those rows are reloaded from the other site";
            return Err(SiteError::Unfit(why.to_owned()));
        }
        let is_done = self
            .findings
            .lock()
            .finished_task
            .as_ref()
            .is_some_and(|(epoch, task, _)| (*epoch, task) == (order.epoch, &order.task));
        if !is_done {
            let is_hand_over = matches!(
                order.task,
                SiteTask::Check { .. } | SiteTask::Shut { .. } | SiteTask::Hold
            );
            let fact = match self.run_task(session, order).await {
                // Refuse the handover instead of retrying, because the partition would have no
                // writer during the retries.
                Err(error) if is_hand_over => {
                    Some(SiteReportItem::Refused(sanitize_report_text(&error.to_string())))
                }
                fact => fact?,
            };
            self.update_findings(|known| {
                known.finished_task = fact.map(|fact| (order.epoch, order.task.clone(), fact))
            });
        }
        *failing = None;
        // Delay the catalog check, so that it does not hold up the next step of a handover.
        sleep(RETRY_DELAY).await;
        loop {
            session.check_site_identity(&self.service, order).await?;
            let guards = session.guard_problems().await?;
            // Ignore errors, because the subscription loop reports an unreachable other site.
            let compared = schema_difference(session, order).await.ok().flatten();
            let before = self.findings.lock().problem.clone().unwrap_or_default();
            let problem = site_problem(&guards, compared.as_deref(), &before);
            self.report_problem(&problem);
            sleep(GUARD_CHECK_INTERVALS[usize::from(!problem.is_empty())]).await;
        }
    }

    async fn open(&self, database: &str) -> Result<Box<dyn SiteSession>, SiteError> {
        self.site.open(database, SiteSessionPurpose::Orders).await?.ok_or_else(|| {
            SiteError::Unfit(match self.site.is_logical() {
                true => format!(
                    "database {database} is not set up as a site yet: run `regent partitions add`"
                ),
                false => {
                    "set postgres.wal_level = \"logical\" for every agent, and restart the servers"
                        .to_owned()
                }
            })
        })
    }

    async fn apply_gates(
        &self,
        session: &dyn SiteSession,
        order: &SiteDirective,
    ) -> Result<WriteGateOutcome, SiteError> {
        if let SiteTask::Shut { routers_ms: ms @ 1.., .. } = order.task {
            sleep(Duration::from_millis(ms)).await;
        }
        let gates = session.apply_order(&self.service, order).await?;
        if gates == WriteGateOutcome::Unfit {
            let why = "this site's copy of the database is incomplete, so its partitions refuse \
                writes: let the other site take over with `regent partitions takeover`";
            return Err(SiteError::Unfit(why.to_owned()));
        }
        if gates == WriteGateOutcome::Set {
            self.update_findings(|known| known.gates_epoch = order.epoch);
        }
        Ok(gates)
    }

    async fn run_task(
        &self,
        session: &dyn SiteSession,
        order: &SiteDirective,
    ) -> Result<Option<SiteReportItem>, SiteError> {
        Ok(Some(match order.task {
            SiteTask::Rest => return Ok(None),
            SiteTask::Confirm => SiteReportItem::Confirmed,
            SiteTask::Inventory => {
                session.check_site_identity(&self.service, order).await?;
                SiteReportItem::Inventoried(session.read_recorded_state().await?)
            }
            SiteTask::Check { value, drain_ms } => match schema_difference(session, order).await? {
                None => {
                    SiteReportItem::Refused("the other site's schema cannot be compared".to_owned())
                }
                Some(why) if why.is_empty() => {
                    self.check_handover_ready(session, value, drain_ms).await?
                }
                Some(why) => {
                    let own = session.guard_problems().await?;
                    SiteReportItem::Refused(sanitize_report_text(
                        [why, own].join("; ").trim_end_matches("; "),
                    ))
                }
            },
            SiteTask::Shut { value, drain_ms, .. } => {
                drain(session, value, drain_ms).await?;
                session.put_barrier(order.epoch).await?;
                SiteReportItem::Shut
            }
            SiteTask::Hold => {
                while !session.has_barrier(order.epoch).await? {
                    sleep(BARRIER_POLL_INTERVAL).await;
                }
                session.check_all_tables_subscribed().await?;
                session.commit().await?;
                SiteReportItem::Holds
            }
            SiteTask::Close => {
                for gate in &order.gates {
                    drain(session, gate.value, CLOSE_DRAIN_MS).await?;
                }
                session.commit().await?;
                SiteReportItem::Closed
            }
            SiteTask::PromiseDetach => {
                let (heard, heartbeat) = session.detach_permanently().await?;
                tracing::warn!(
                    position = %heard.position,
                    "takeover: this site has stopped applying changes from the other site"
                );
                SiteReportItem::DetachPromised { heard, heartbeat }
            }
            SiteTask::Export { after } => {
                for gate in &order.gates {
                    drain(session, gate.value, CLOSE_DRAIN_MS).await?;
                }
                let export = session.export(after, order.epoch).await?;
                let (count, file) = (export.transaction_count, &export.file);
                tracing::warn!(
                    count,
                    file,
                    "exported the transactions that the other site never received"
                );
                SiteReportItem::Exported(export)
            }
        }))
    }

    async fn check_handover_ready(
        &self,
        session: &dyn SiteSession,
        value: u32,
        drain_ms: u64,
    ) -> Result<SiteReportItem, SiteError> {
        let until = Instant::now() + HANDOVER_CHECK_TIMEOUT;
        loop {
            let found = session.check_before_closing(value).await?;
            let (echo, now) = (self.findings.lock().heartbeats.echo, heartbeats::now());
            let echo = echo.filter(|it| it.boot == now.boot);
            let echo_ms = echo.map(|it| now.at.since(it.at).as_ms());
            match check_handover_ready(&HandoverReadiness { echo_ms, ..found }, drain_ms) {
                Ok(()) => return Ok(SiteReportItem::Ready),
                Err(why) if Instant::now() >= until => {
                    return Ok(SiteReportItem::Refused(sanitize_report_text(&why)));
                }
                Err(_) => sleep(HANDOVER_CHECK_INTERVAL).await,
            }
        }
    }
}

/// Describes how the other site's schema differs, or what a migration still has to do there.
/// Returns an empty string if nothing differs, and `None` if there is no primary to compare with.
async fn schema_difference(
    session: &dyn SiteSession,
    order: &SiteDirective,
) -> Result<Option<String>, SiteError> {
    match &order.subscription {
        SubscriptionState::From(source) if !order.is_alone && !order.is_closed => {
            session.schema_differences(source).await.map(Some)
        }
        _ => Ok(None),
    }
}

/// Builds the problem text to report. If the schemas could not be `compared`, a difference that was
/// reported `before` is kept, because the audit chain would otherwise record it as resolved.
fn site_problem(guards: &str, compared: Option<&str>, before: &str) -> String {
    let schemas = match compared {
        Some(found) => Some(found).filter(|it| it.starts_with(SCHEMAS_DIFFER_PREFIX)),
        None => before.find(SCHEMAS_DIFFER_PREFIX).map(|at| &before[at..]),
    };
    let parts = [guards].into_iter().chain(schemas).filter(|it| !it.is_empty());
    parts.collect::<Vec<_>>().join("; ")
}

async fn drain(session: &dyn SiteSession, value: u32, ms: u64) -> Result<(), SiteError> {
    let count = session.drain(value, ms).await?;
    if count > 0 {
        tracing::warn!(
            count,
            value,
            "terminated sessions that were still writing to the partition (a set of rows that one \
             site owns) after waiting {ms} ms for them to finish"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_of_the_schemas_stays_a_problem_until_a_comparison_finds_none() {
        let difference = format!("{SCHEMAS_DIFFER_PREFIX}: only eu has table notes");
        let found = site_problem("no guard", Some(&difference), "");
        assert_eq!(found, format!("no guard; {difference}"));
        assert_eq!(site_problem("", None, &found), difference);
        assert_eq!(site_problem("", Some(""), &found), "");
    }
}
