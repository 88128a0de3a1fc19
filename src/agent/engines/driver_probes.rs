//! The looks at a server behind a driver, and its test writes. A driver that fails says nothing about its
//! server, so it causes no failover.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::SeenReceiver;
use regent_core::agent::machine::{Glimpse, Sense};
use regent_core::role::Lsn;
use regent_core::role::condition::ConditionKind;
use regent_core::role::lineage::{HistoryName, Holding};
use regent_core::role::observe::Sender;
use regent_driver::{Driver, Observed, State};
use regent_fencer::clock::now;
use regent_tasks::erased;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::process::Process;
use crate::beat::Beat;
use crate::frame::Frame;
use crate::report::{NoLogin, Report};

const ANSWER_WITHIN: Duration = Duration::from_millis(500);
const TEST_EVERY: Duration = Duration::from_secs(1);
/// The time between two looks at a server that has just started: a failover may wait for it.
const STARTING_PAUSE: Duration = Duration::from_millis(25);
const STARTING_FOR_MS: u64 = 1_000;

pub(super) fn holding(seen: &Observed) -> Holding {
    match &seen.position {
        Some(place) => Holding::At(HistoryName::of(&place.history), Lsn(place.end)),
        None if seen.is_empty => Holding::Empty,
        None => Holding::Unplaced,
    }
}

pub(super) fn start(driver: &Driver, process: &Process, frame: &mut Frame) {
    let (serves, is_serving) = watch::channel(false);
    let looks = Looks { driver: driver.clone(), process: process.clone(), serves };
    frame.tasks.spawn(erased(looks.run(frame.beat.clone(), Arc::clone(&frame.look))));
    frame.tasks.spawn(erased(test(driver.clone(), process.clone(), is_serving)));
}

async fn test(driver: Driver, process: Process, mut is_serving: watch::Receiver<bool>) {
    while is_serving.wait_for(|it| *it).await.is_ok() {
        let (sent, result) = (now(), driver.sync(0, ANSWER_WITHIN).await);
        process.report(Report::Canary(sent, None, result.is_ok()));
        let refusal =
            result.err().filter(|error| error.is_answered() && process.guard.is_running());
        process.report(Report::Condition(
            ConditionKind::WritesRefused,
            refusal.map(|it| format!("the test write fails: {it}")),
        ));
        sleep(TEST_EVERY).await;
        if !*is_serving.borrow() {
            process.report(Report::Condition(ConditionKind::WritesRefused, None));
        }
    }
}

struct Looks {
    driver: Driver,
    process: Process,
    serves: watch::Sender<bool>,
}

impl Looks {
    async fn run(self, beat: Beat, look: Arc<Notify>) {
        loop {
            // This is also the heartbeat of the fencer (E1).
            let running = self.process.guard.look().await.ok().and_then(|it| it.running);
            match running {
                Some(_) => self.look().await,
                None => _ = self.serves.send_replace(false),
            }
            let is_new = running.is_some_and(|it| now().since(it.since).as_ms() < STARTING_FOR_MS);
            let next = if is_new { Instant::now() + STARTING_PAUSE } else { beat.next() };
            let _ = timeout_at(next, look.notified()).await;
        }
    }

    async fn look(&self) {
        let (process, pid) = (&self.process, self.process.guard.postmaster_pid().await);
        // H: the clock is read before the question.
        let (ticks, began, asked) = (pid.and_then(processor_ticks), Instant::now(), now());
        let answer = self.driver.observe(ANSWER_WITHIN).await;
        let broken = match &answer {
            Ok(seen) if seen.state == State::Busy => seen.warnings.first().cloned(),
            Err(error) if !error.is_answered() => Some(error.to_string()),
            _ => None,
        };
        process.report(Report::Condition(
            ConditionKind::LoginRefused,
            broken.map(|it| format!("the agent cannot read the server's state: {it}")),
        ));
        let glimpsed = |it| process.report(Report::Sensed(Sense::Glimpsed(asked, Box::new(it))));
        let unanswered = |why: String, lives: bool| {
            let works = lives || pid.and_then(processor_ticks) > ticks;
            let tried = began.elapsed().min(ANSWER_WITHIN);
            process.report(Report::Probed(Err(NoLogin { why, works, tried })));
        };
        let seen = match answer {
            Ok(seen) => seen,
            Err(error) if error.is_answered() => return unanswered(error.to_string(), false),
            Err(_) => return,
        };
        match seen.state {
            State::Down => {
                unanswered("the server refuses the driver's connection".to_owned(), false)
            }
            // A server that refuses its driver may serve its clients, and the next one would refuse too.
            State::Busy if !seen.warnings.is_empty() => {
                process.report(Report::Probed(Ok(began.elapsed())))
            }
            State::Busy => unanswered("the server is busy".to_owned(), true),
            State::Loading => {
                glimpsed(Glimpse::Loading);
                unanswered("the server is loading its data".to_owned(), true);
            }
            State::Standby | State::Primary => {
                self.serves.send_replace(seen.state == State::Primary && seen.is_open);
                let warning = (!seen.warnings.is_empty()).then(|| seen.warnings.join("; "));
                process.report(Report::Condition(ConditionKind::SettingIgnored, warning));
                let copies = discarded_copies(&seen.discarded);
                process.report(Report::Condition(ConditionKind::DiscardedData, copies));
                glimpsed(glimpse(seen));
                process.report(Report::Probed(Ok(began.elapsed())));
            }
        }
    }
}

fn discarded_copies(paths: &[String]) -> Option<String> {
    let others = match paths.len() {
        0 | 1 => String::new(),
        count => format!(" and {} more", count - 1),
    };
    Some(format!(
        "this instance's old data was saved before it was replaced; writes that the primary does \
         not have may be saved in {}{others}",
        paths.first()?
    ))
}

fn glimpse(seen: Observed) -> Glimpse {
    let senders = seen.streams.iter().filter_map(|it| {
        Some(Sender {
            to: it.instance.parse().ok()?,
            streams: true,
            is_sync: false,
            flushed: Lsn(it.end),
        })
    });
    Glimpse::Server {
        is_primary: seen.state == State::Primary,
        is_open: seen.is_open,
        holding: holding(&seen),
        senders: senders.collect(),
        receiver: seen.upstream.map(|it| SeenReceiver {
            address: it.address,
            streams: it.streams,
            silent_ms: it.silent_ms,
            head: Lsn(0),
        }),
    }
}

/// A server that runs a long script answers nothing, but its processor time rises.
fn processor_ticks(pid: i32) -> Option<u64> {
    let stat = std::fs::read_to_string(regent_engine::procfs::path(pid, "stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2).map(|it| it.parse::<u64>().ok()).sum()
}
