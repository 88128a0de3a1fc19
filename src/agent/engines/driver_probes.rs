//! Polls a driver-managed server and runs test writes on it. A failure of the driver itself says
//! nothing about the server, so it causes no failover.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::WalReceiverSnapshot;
use regent_core::agent::machine::{EnginePollResult, ProbeOutcome};
use regent_core::role::Lsn;
use regent_core::role::condition::ConditionKind;
use regent_core::role::lineage::{DriverDataState, ReplicationHistoryHash};
use regent_core::role::observe::WalSenderStatus;
use regent_driver::{Driver, DriverObservation, ServerState};
use regent_fencer::clock::now;
use regent_tasks::box_future;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::process::FencedProcess;
use crate::report::{LoginFailure, TaskReport};
use crate::runtime::context::AgentRuntime;
use crate::ticker::Ticker;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const TEST_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval for a server that has just started. It is short because a failover may be waiting.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(25);
const STARTUP_WINDOW_MS: u64 = 1_000;

pub(super) fn data_position(seen: &DriverObservation) -> DriverDataState {
    match &seen.position {
        Some(place) => {
            DriverDataState::At(ReplicationHistoryHash::from_text(&place.history), Lsn(place.end))
        }
        None if seen.is_empty => DriverDataState::Empty,
        None => DriverDataState::Unplaced,
    }
}

pub(super) fn start(driver: &Driver, process: &FencedProcess, frame: &mut AgentRuntime) {
    let (serves, is_serving) = watch::channel(false);
    let poller =
        DriverPoller { driver: driver.clone(), process: process.clone(), is_serving: serves };
    frame.tasks.spawn(box_future(poller.run(frame.ticker.clone(), Arc::clone(&frame.poll_now))));
    frame.tasks.spawn(box_future(run_test_writes(driver.clone(), process.clone(), is_serving)));
}

async fn run_test_writes(
    driver: Driver,
    process: FencedProcess,
    mut is_serving: watch::Receiver<bool>,
) {
    while is_serving.wait_for(|it| *it).await.is_ok() {
        let (sent, result) = (now(), driver.wait_for_standby_acks(0, PROBE_TIMEOUT).await);
        process.report(TaskReport::Canary(sent, None, result.is_ok()));
        let refusal = result
            .err()
            .filter(|error| error.is_driver_reply() && process.guard.is_server_running());
        process.report(TaskReport::Condition(
            ConditionKind::WritesRefused,
            refusal.map(|it| format!("the test write fails: {it}")),
        ));
        sleep(TEST_WRITE_INTERVAL).await;
        if !*is_serving.borrow() {
            process.report(TaskReport::Condition(ConditionKind::WritesRefused, None));
        }
    }
}

struct DriverPoller {
    driver: Driver,
    process: FencedProcess,
    is_serving: watch::Sender<bool>,
}

impl DriverPoller {
    async fn run(self, ticker: Ticker, poll_now: Arc<Notify>) {
        loop {
            // This status request is also the fencer's heartbeat, which process containment (E1)
            // relies on.
            let running = self.process.guard.refresh_status().await.ok().and_then(|it| it.running);
            match running {
                Some(_) => self.poll_server().await,
                None => _ = self.is_serving.send_replace(false),
            }
            let is_new =
                running.is_some_and(|it| now().since(it.since).as_ms() < STARTUP_WINDOW_MS);
            let next =
                if is_new { Instant::now() + STARTUP_POLL_INTERVAL } else { ticker.next_tick() };
            let _ = timeout_at(next, poll_now.notified()).await;
        }
    }

    async fn poll_server(&self) {
        let (process, pid) = (&self.process, self.process.guard.postmaster_pid().await);
        // Read the clock before the query, so that the observation never appears newer than it is.
        let (ticks, began, asked) = (pid.and_then(cpu_ticks), Instant::now(), now());
        let answer = self.driver.observe(PROBE_TIMEOUT).await;
        let broken = match &answer {
            Ok(seen) if seen.state == ServerState::Busy => seen.warnings.first().cloned(),
            Err(error) if !error.is_driver_reply() => Some(error.to_string()),
            _ => None,
        };
        process.report(TaskReport::Condition(
            ConditionKind::LoginRefused,
            broken.map(|it| format!("the agent cannot read the server's state: {it}")),
        ));
        let glimpsed = |it| {
            process.report(TaskReport::CoreProbeResult(ProbeOutcome::Glimpsed(asked, Box::new(it))))
        };
        let unanswered = |reason: String, lives: bool| {
            let is_server_active = lives || pid.and_then(cpu_ticks) > ticks;
            let attempt_duration = began.elapsed().min(PROBE_TIMEOUT);
            process.report(TaskReport::Probed(Err(LoginFailure {
                reason,
                is_server_active,
                attempt_duration,
            })));
        };
        let seen = match answer {
            Ok(seen) => seen,
            Err(error) if error.is_driver_reply() => return unanswered(error.to_string(), false),
            Err(_) => return,
        };
        match seen.state {
            ServerState::Down => {
                unanswered("the server refuses the driver's connection".to_owned(), false)
            }
            // Count a server that refuses its driver as alive. It may still serve clients, and a
            // new primary would refuse the driver too.
            ServerState::Busy if !seen.warnings.is_empty() => {
                process.report(TaskReport::Probed(Ok(began.elapsed())))
            }
            ServerState::Busy => unanswered("the server is busy".to_owned(), true),
            ServerState::Loading => {
                glimpsed(EnginePollResult::Loading);
                unanswered("the server is loading its data".to_owned(), true);
            }
            ServerState::Standby | ServerState::Primary => {
                self.is_serving.send_replace(seen.state == ServerState::Primary && seen.is_open);
                let warning = (!seen.warnings.is_empty()).then(|| seen.warnings.join("; "));
                process.report(TaskReport::Condition(ConditionKind::SettingIgnored, warning));
                let copies = describe_discarded_copies(&seen.discarded);
                process.report(TaskReport::Condition(ConditionKind::DiscardedData, copies));
                glimpsed(observation_to_core(seen));
                process.report(TaskReport::Probed(Ok(began.elapsed())));
            }
        }
    }
}

fn describe_discarded_copies(paths: &[String]) -> Option<String> {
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

fn observation_to_core(seen: DriverObservation) -> EnginePollResult {
    let senders = seen.streams.iter().filter_map(|it| {
        Some(WalSenderStatus {
            standby: it.instance.parse().ok()?,
            is_streaming: true,
            is_sync: false,
            flush_lsn: Lsn(it.end),
        })
    });
    EnginePollResult::Server {
        is_primary: seen.state == ServerState::Primary,
        is_open: seen.is_open,
        holding: data_position(&seen),
        senders: senders.collect(),
        receiver: seen.upstream.map(|it| WalReceiverSnapshot {
            address: it.address,
            is_streaming: it.streams,
            silent_ms: it.silent_ms,
            upstream_end_lsn: Lsn(0),
        }),
    }
}

/// Returns the CPU time of a process in clock ticks. A server that runs a long script answers
/// nothing, but its CPU time rises.
fn cpu_ticks(pid: i32) -> Option<u64> {
    let stat =
        std::fs::read_to_string(regent_engine::procfs::process_file_path(pid, "stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2).map(|it| it.parse::<u64>().ok()).sum()
}
