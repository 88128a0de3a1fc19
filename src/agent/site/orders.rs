//! Obeys the orders for a site: first the gates, then the task. A new order ends the work on the old one.

use std::time::Duration;

use regent_core::site::judge::{BeforeShut, may_shut, reportable};
use regent_core::site::{Fact, Hearing, SiteOrder, Task};
use regent_engine::{Gates, Lane, SCHEMAS_DIFFER, SiteError, SiteSession};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Duty, Member, beats};

/// After a failure, and while the database is no site yet.
const AGAIN: Duration = Duration::from_millis(250);
/// Failures that last so long are a problem for people. A server that stops causes shorter ones.
const PROBLEM_AFTER: Duration = Duration::from_secs(3);
/// Between two looks at the guards, and the same while one of them is missing.
const GUARDS_EVERY: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(1)];
/// A hand-over waits so long for a good moment. Writers go on meanwhile.
const CHECK_FOR: Duration = Duration::from_millis(1_500);
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// Between two looks for the barrier. Writers wait for it.
const BARRIER_EVERY: Duration = Duration::from_millis(1);
/// Writers of a site that is given up have so many milliseconds.
const CLOSE_MS: u64 = 100;

/// Whether two orders ask for the same work.
fn is_same(one: &SiteOrder, other: &SiteOrder) -> bool {
    (one.epoch, &one.task, &one.hearing) == (other.epoch, &other.task, &other.hearing)
}

impl Member {
    /// `hearing` gets the hearing of each order whose gates are set.
    pub(super) async fn obey(&self, database: &str, hearing: watch::Sender<Hearing>) {
        let (mut duties, mut session, mut failing) = (self.duty.subscribe(), None, None);
        while let Some(order) = self.order() {
            let is_replaced =
                |duty: &Duty| !matches!(duty, Duty::Primary(_, now) if is_same(now, &order));
            let error = tokio::select! {
                biased;
                _ = duties.wait_for(is_replaced) => continue,
                Err(error) = self.serve(database, &order, (&mut session, &mut failing), &hearing) => error,
            };
            session = None;
            let is_lasting = failing.get_or_insert_with(Instant::now).elapsed() >= PROBLEM_AFTER;
            if is_lasting || matches!(error, SiteError::Unfit(_)) {
                self.has_problem(&error.to_string());
            }
            sleep(AGAIN).await;
        }
        std::future::pending().await
    }

    fn has_problem(&self, problem: &str) {
        let problem = Some(reportable(problem));
        if self.known.lock().problem != problem {
            if let Some(problem) = problem.as_ref().filter(|it| !it.is_empty()) {
                tracing::warn!(problem, "the site needs operator action");
            }
            self.note(|known| known.problem = problem);
        }
    }

    /// Carries one order out, and then watches the guards. It returns only with an error.
    async fn serve(
        &self,
        database: &str,
        order: &SiteOrder,
        (kept, failing): (&mut Option<Box<dyn SiteSession>>, &mut Option<Instant>),
        hearing: &watch::Sender<Hearing>,
    ) -> Result<std::convert::Infallible, SiteError> {
        let session = match kept {
            Some(session) => session,
            None => {
                self.known.lock().obeyed = Default::default();
                kept.insert(self.open(database).await?)
            }
        };
        let session = &**session;
        let is_obeyed = self.known.lock().obeyed == order.epoch;
        let gates = if is_obeyed { Gates::Set } else { self.set(session, order).await? };
        hearing
            .send_if_modified(|now| std::mem::replace(now, order.hearing.clone()) != order.hearing);
        if order.hearing == Hearing::Nothing {
            session.deafen().await?;
        }
        if gates == Gates::Lacking {
            let why = "a failover lost rows of a partition that was handed over to this site; the \
                partition accepts writes again once those rows are reloaded from the other site";
            return Err(SiteError::Unfit(why.to_owned()));
        }
        let is_done = self
            .known
            .lock()
            .done
            .as_ref()
            .is_some_and(|(epoch, task, _)| (*epoch, task) == (order.epoch, &order.task));
        if !is_done {
            let is_hand_over =
                matches!(order.task, Task::Check { .. } | Task::Shut { .. } | Task::Hold);
            let fact = match self.task(session, order).await {
                // The partition has no writer while this is tried again.
                Err(error) if is_hand_over => Some(Fact::Refused(reportable(&error.to_string()))),
                fact => fact?,
            };
            self.note(|known| {
                known.done = fact.map(|fact| (order.epoch, order.task.clone(), fact))
            });
        }
        *failing = None;
        // The next step of a hand-over must not wait for a look at the catalog.
        sleep(AGAIN).await;
        loop {
            session.belongs_to(&self.me, order).await?;
            let guards = session.unguarded().await?;
            // The stream's loop reports another site that does not answer.
            let compared = differs(session, order).await.ok().flatten();
            let before = self.known.lock().problem.clone().unwrap_or_default();
            let problem = site_problem(&guards, compared.as_deref(), &before);
            self.has_problem(&problem);
            sleep(GUARDS_EVERY[usize::from(!problem.is_empty())]).await;
        }
    }

    async fn open(&self, database: &str) -> Result<Box<dyn SiteSession>, SiteError> {
        self.site.open(database, Lane::Orders).await?.ok_or_else(|| {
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

    async fn set(&self, session: &dyn SiteSession, order: &SiteOrder) -> Result<Gates, SiteError> {
        if let Task::Shut { routers_ms: ms @ 1.., .. } = order.task {
            sleep(Duration::from_millis(ms)).await;
        }
        let gates = session.obey(&self.me, order).await?;
        if gates == Gates::Unfit {
            let why = "this site's copy of the database is incomplete, so its partitions refuse \
                writes: let the other site take over with `regent partitions takeover`";
            return Err(SiteError::Unfit(why.to_owned()));
        }
        if gates == Gates::Set {
            self.note(|known| known.obeyed = order.epoch);
        }
        Ok(gates)
    }

    async fn task(
        &self,
        session: &dyn SiteSession,
        order: &SiteOrder,
    ) -> Result<Option<Fact>, SiteError> {
        Ok(Some(match order.task {
            Task::Rest => return Ok(None),
            Task::Confirm => Fact::Confirmed,
            Task::Survey => {
                session.belongs_to(&self.me, order).await?;
                Fact::Surveyed(session.survey().await?)
            }
            Task::Check { value, drain_ms } => match differs(session, order).await? {
                None => Fact::Refused("the other site's schema cannot be compared".to_owned()),
                Some(why) if why.is_empty() => self.check(session, value, drain_ms).await?,
                Some(why) => {
                    let own = session.unguarded().await?;
                    Fact::Refused(reportable([why, own].join("; ").trim_end_matches("; ")))
                }
            },
            Task::Shut { value, drain_ms, .. } => {
                drain(session, value, drain_ms).await?;
                session.put_barrier(order.epoch).await?;
                Fact::Shut
            }
            Task::Hold => {
                while !session.has_barrier(order.epoch).await? {
                    sleep(BARRIER_EVERY).await;
                }
                session.receives_all().await?;
                session.commit().await?;
                Fact::Holds
            }
            Task::Close => {
                for gate in &order.gates {
                    drain(session, gate.value, CLOSE_MS).await?;
                }
                session.commit().await?;
                Fact::Closed
            }
            Task::Pledge => {
                let (heard, beat) = session.pledge().await?;
                tracing::warn!(
                    position = %heard.position,
                    "takeover: this site has stopped applying changes from the other site"
                );
                Fact::Pledged { heard, beat }
            }
            Task::Export { after } => {
                for gate in &order.gates {
                    drain(session, gate.value, CLOSE_MS).await?;
                }
                let export = session.export(after, order.epoch).await?;
                let (count, file) = (export.transaction_count, &export.file);
                tracing::warn!(
                    count,
                    file,
                    "exported the transactions that the other site never received"
                );
                Fact::Exported(export)
            }
        }))
    }

    async fn check(
        &self,
        session: &dyn SiteSession,
        value: u32,
        drain_ms: u64,
    ) -> Result<Fact, SiteError> {
        let until = Instant::now() + CHECK_FOR;
        loop {
            let found = session.before_shut(value).await?;
            let (echo, now) = (self.known.lock().pulse.echo, beats::now());
            let echo = echo.filter(|it| it.boot == now.boot);
            let echo_ms = echo.map(|it| now.at.since(it.at).as_ms());
            match may_shut(&BeforeShut { echo_ms, ..found }, drain_ms) {
                Ok(()) => return Ok(Fact::Ready),
                Err(why) if Instant::now() >= until => return Ok(Fact::Refused(reportable(&why))),
                Err(_) => sleep(CHECK_EVERY).await,
            }
        }
    }
}

/// How the other site's schema differs, or what a migration has left to do there; empty: nothing. `None`:
/// there is no primary to compare with.
async fn differs(
    session: &dyn SiteSession,
    order: &SiteOrder,
) -> Result<Option<String>, SiteError> {
    match &order.hearing {
        Hearing::From(source) if !order.is_alone && !order.is_closed => {
            session.differs(source).await.map(Some)
        }
        _ => Ok(None),
    }
}

/// The problem to report. If the schemas could not be `compared`, a difference that was reported `before`
/// stays, because otherwise the audit chain would record that the problem is over.
fn site_problem(guards: &str, compared: Option<&str>, before: &str) -> String {
    let schemas = match compared {
        Some(found) => Some(found).filter(|it| it.starts_with(SCHEMAS_DIFFER)),
        None => before.find(SCHEMAS_DIFFER).map(|at| &before[at..]),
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
        let difference = format!("{SCHEMAS_DIFFER}: only eu has table notes");
        let found = site_problem("no guard", Some(&difference), "");
        assert_eq!(found, format!("no guard; {difference}"));
        assert_eq!(site_problem("", None, &found), difference);
        assert_eq!(site_problem("", Some(""), &found), "");
    }
}
