//! Probes the local PostgreSQL server with new logins, and reports whether they complete and why
//! they are slow.
//!
//! A slow login is never abandoned for a new one, which would be just as slow. Further attempts run
//! in parallel with it, so that one stuck backend is not mistaken for a stuck server.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::HealthProbeResult;
use regent_core::agent::idle_polling::IDLE_TEST_PROBE_INTERVAL;
use regent_core::id::Revision;
use regent_core::role::condition::ConditionKind;
use regent_engine::{
    HealthProbes, LoginRejection, SqlError, SuccessfulLogin, is_local_resource_error, procfs,
};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::guard::FencerHandle;
use crate::postgres::monitor::postmaster::{PostmasterSnapshot, inspect_postmaster};
use crate::report::{LoginFailure, TaskReport};
use crate::ticker::{Ticker, duration_from_micros};

/// A login that takes longer than this is reported as not completed, and a second attempt starts.
const LOGIN_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Upper limit of the delay between parallel login attempts, which doubles after each attempt.
const MAX_ATTEMPT_DELAY: Duration = Duration::from_secs(10);
/// Timeout of one login attempt. It equals PostgreSQL's default `authentication_timeout`.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// A login that takes this long raises the condition `logins_slow`.
const SLOW_LOGIN_THRESHOLD: Duration = Duration::from_millis(700);
/// The condition `logins_slow` clears after this long without a slow login.
const SLOW_CLEARS_AFTER: Duration = Duration::from_secs(3);
/// A standby is probed this many times less often than a primary, because each login forks a
/// backend.
const STANDBY_INTERVAL_FACTOR: u32 = 5;
/// Interval between login probes on a standby during idle polling.
const IDLE_STANDBY_INTERVAL: Duration = Duration::from_secs(20);

/// Returns the number of context switches of a process. The count stays constant while the process
/// is frozen or blocked on a dead disk, however many clients connect.
fn context_switch_count(pid: Option<i32>) -> Option<u64> {
    let status = std::fs::read_to_string(procfs::process_file_path(pid?, "status")).ok()?;
    let of = |line: &str| line.split_once("ctxt_switches:")?.1.trim().parse::<u64>().ok();
    Some(status.lines().filter_map(of).sum())
}

/// Tracks whether the postmaster runs after a connection attempt. Without a connection to handle, a
/// healthy postmaster may sleep for a minute.
struct PostmasterActivity {
    pid: Option<i32>,
    context_switches: Option<u64>,
    /// Start time of the oldest login attempt since the postmaster last ran.
    oldest_attempt_at: Option<Instant>,
}

impl PostmasterActivity {
    fn check_responsive(&mut self) -> bool {
        let now = context_switch_count(self.pid);
        if std::mem::replace(&mut self.context_switches, now)
            .zip(now)
            .is_some_and(|(was, now)| now > was)
        {
            self.oldest_attempt_at = None;
        }
        self.oldest_attempt_at.is_none_or(|at| at.elapsed() < LOGIN_PROBE_TIMEOUT)
    }
}

/// Converts a login refusal from a running server to the observation that is reported to the state
/// machine.
fn refusal(error: &SqlError) -> Option<HealthProbeResult> {
    let kind = match error.login_rejection()? {
        LoginRejection::Refused => ConditionKind::LoginRefused,
        LoginRejection::Full => ConditionKind::ConnectionsFull,
        LoginRejection::Ended => return None,
    };
    Some(HealthProbeResult::Refused(kind, error.server_message()))
}

/// Describes the resource that this host's processes wait for most, if they wait at least 20% of
/// the time.
fn describe_host_pressure() -> Option<String> {
    let share = |(file, name): (&str, &'static str)| {
        let text = std::fs::read_to_string(format!("/proc/pressure/{file}")).ok()?;
        let percent = text.split_once("avg10=")?.1.split('.').next()?.parse::<u32>().ok()?;
        Some((percent, name))
    };
    let all = [("cpu", "the CPU"), ("io", "disk I/O"), ("memory", "memory")];
    let Some((percent, name)) = all.into_iter().filter_map(share).max() else {
        // This kernel has no pressure stall information, so use the load average.
        let text = std::fs::read_to_string("/proc/loadavg").ok()?;
        let load = text.split('.').next()?.parse::<usize>().ok()?;
        let count = std::thread::available_parallelism().ok()?.get();
        return (load > count)
            .then(|| format!("the host has a load average of {load} on {count} CPUs"));
    };
    (percent >= 20).then(|| format!("processes wait for {name} {percent} % of the time"))
}

struct LoginProber {
    engine: Arc<dyn HealthProbes>,
    interval: Duration,
    probe_disk_now: Arc<Notify>,
    reports: mpsc::UnboundedSender<TaskReport>,
    /// When the condition `logins_slow` was last reported. `None` if the condition is not raised.
    slow_reported_at: Option<Instant>,
}

impl LoginProber {
    /// Returns the result of the first login attempt that finishes. While waiting, it reports that
    /// no login has completed yet.
    async fn log_in(
        &mut self,
        pulse: &mut PostmasterActivity,
    ) -> Result<SuccessfulLogin, SqlError> {
        let (begun, mut attempts) = (Instant::now(), JoinSet::new());
        let (mut next, mut pause) = (begun, LOGIN_PROBE_TIMEOUT);
        loop {
            if next <= Instant::now() {
                let engine = Arc::clone(&self.engine);
                attempts.spawn(async move { engine.probe(ATTEMPT_TIMEOUT).await });
                pulse.oldest_attempt_at.get_or_insert(Instant::now());
                (next, pause) = (Instant::now() + pause, MAX_ATTEMPT_DELAY.min(2 * pause));
            }
            if let Ok(Some(Ok(outcome))) = timeout(self.interval / 2, attempts.join_next()).await {
                return outcome;
            }
            let is_server_active = pulse.check_responsive();
            if begun.elapsed() >= LOGIN_PROBE_TIMEOUT {
                self.report_failed_login(LoginFailure {
                    reason: "the agent's login has not completed yet".to_owned(),
                    is_server_active,
                    attempt_duration: LOGIN_PROBE_TIMEOUT,
                });
            }
            if begun.elapsed() >= SLOW_LOGIN_THRESHOLD
                && self.slow_reported_at.is_none_or(|at| at.elapsed() >= SLOW_LOGIN_THRESHOLD)
            {
                self.report_slow_login(begun.elapsed());
            }
        }
    }

    fn report_failed_login(&self, login: LoginFailure) {
        self.probe_disk_now.notify_one();
        let _ = self.reports.send(TaskReport::Probed(Err(login)));
    }

    /// Reports the condition `logins_slow` with its cause. A separate task queries the cause,
    /// because the server may answer slowly.
    fn report_slow_login(&mut self, waited: Duration) {
        self.slow_reported_at = Some(Instant::now());
        let (engine, reports) = (Arc::clone(&self.engine), self.reports.clone());
        regent_tasks::spawn(async move {
            let own = engine.why_logins_wait(SLOW_LOGIN_THRESHOLD).await.unwrap_or_default();
            let causes: Vec<_> = own.into_iter().chain(describe_host_pressure()).collect();
            let cause = match causes.is_empty() {
                true => "neither PostgreSQL nor the kernel shows a cause".to_owned(),
                false => causes.join("; "),
            };
            let detail = format!("a login takes more than {} ms: {cause}", waited.as_millis());
            let _ = reports.send(TaskReport::Condition(ConditionKind::LoginsSlow, Some(detail)));
        });
    }
}

/// Watches the postmaster through `/proc` during idle polling. Returns when the next login is due,
/// or at the first sign of a fault, as the immediate fault reporting rule (Q2) requires.
async fn watch_while_idle(
    engine: &dyn HealthProbes,
    ticker: &Ticker,
    pid: Option<i32>,
    last: &mut Option<PostmasterSnapshot>,
    poll_now: &Notify,
    is_primary: bool,
) {
    let due = ticker.last_tick_within(if is_primary {
        duration_from_micros(IDLE_TEST_PROBE_INTERVAL)
    } else {
        IDLE_STANDBY_INTERVAL
    });
    let each =
        if is_primary { ticker.period() } else { ticker.busy_interval() * STANDBY_INTERVAL_FACTOR };
    let mut turned = None;
    while timeout_at(ticker.last_tick_within(each), ticker.wait_until_active()).await.is_err() {
        let Some(now) = pid.and_then(inspect_postmaster) else { return };
        let before = last.replace(now).unwrap_or(now);
        // The child that started or exited may be the walsender of a standby, or of a foreign
        // stream that the replication stream identity rule (D18) forbids.
        if is_primary && now.child_count != before.child_count {
            poll_now.notify_one();
        }
        if !now.is_listening || now.child_count > before.child_count || due <= Instant::now() {
            return;
        }
        // In `/proc`, a smart shutdown looks like an idle server. A shutdown can only have begun if
        // the postmaster has run, so check only then.
        let turns = context_switch_count(pid);
        let has_run = std::mem::replace(&mut turned, turns) != turns;
        if has_run && timeout(LOGIN_PROBE_TIMEOUT, engine.is_stopping()).await.unwrap_or(true) {
            return;
        }
    }
    // Delay the login: a standby that leaves idle polling may be about to be promoted.
    if !is_primary {
        tokio::time::sleep(each).await;
    }
}

/// Probes the server with logins until the agent exits. A primary is probed at the agent's short
/// poll interval, except during idle polling, because only this probe detects a frozen server.
pub async fn probe_logins(
    engine: Arc<dyn HealthProbes>,
    guard: FencerHandle,
    ticker: Ticker,
    mut leads: watch::Receiver<Option<Revision>>,
    poll_now: Arc<Notify>,
    probe_disk_now: Arc<Notify>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (interval, mut is_scarce, mut glanced) = (ticker.busy_interval(), false, None);
    let mut prober = LoginProber {
        engine: engine.clone(),
        interval,
        probe_disk_now,
        reports: reports.clone(),
        slow_reported_at: None,
    };
    while !reports.is_closed() {
        let tell = |report| drop(reports.send(report));
        let (pid, begun) = (guard.postmaster_pid().await, Instant::now());
        let mut pulse = PostmasterActivity {
            pid,
            context_switches: context_switch_count(pid),
            oldest_attempt_at: None,
        };
        let outcome = prober.log_in(&mut pulse).await;
        if prober.slow_reported_at.take_if(|at| at.elapsed() >= SLOW_CLEARS_AFTER).is_some() {
            tell(TaskReport::Condition(ConditionKind::LoginsSlow, None));
        }
        let was_scarce = std::mem::take(&mut is_scarce);
        let mut hurries = leads.borrow_and_update().is_some();
        let rests = outcome.is_ok() && ticker.idle_report_interval().is_some();
        match outcome {
            Ok(login) => {
                tell(TaskReport::Felt(HealthProbeResult::LoggedIn {
                    read_only: login.read_only && hurries,
                }));
                tell(TaskReport::Probed(Ok(login.took)));
            }
            // The attempt never reached the server, so keep the last known state.
            Err(error) if is_local_resource_error(&error) => {
                (is_scarce, hurries) = (true, true);
                if !was_scarce {
                    tracing::error!(
                        %error,
                        "cannot connect to PostgreSQL: this host is out of file descriptors or \
                         memory"
                    );
                }
            }
            // A server that refuses a login is alive, and a new primary would refuse the login too.
            Err(error) if error.login_rejection().is_some() => {
                refusal(&error).map(TaskReport::Felt).into_iter().for_each(tell);
                tell(TaskReport::Probed(Ok(begun.elapsed())));
            }
            Err(error) => {
                hurries = true;
                // The postmaster only runs if a connection has reached it.
                let is_server_active = context_switch_count(pid) > pulse.context_switches
                    || pulse.oldest_attempt_at.is_none();
                let attempt_duration = begun.elapsed().min(LOGIN_PROBE_TIMEOUT);
                prober.report_failed_login(LoginFailure {
                    reason: error.server_message(),
                    is_server_active,
                    attempt_duration,
                });
            }
        }
        let next = if hurries {
            Instant::now() + interval
        } else {
            ticker.last_tick_within(interval * STANDBY_INTERVAL_FACTOR)
        };
        // Probe a new primary soon, but not while its clients are waiting for the promotion.
        tokio::select! {
            () = watch_while_idle(engine.as_ref(), &ticker, pid, &mut glanced, &poll_now, hurries),
                if rests => {}
            () = tokio::time::sleep_until(next), if !rests => glanced = None,
            Ok(()) = leads.changed() => tokio::time::sleep(interval).await,
        }
    }
}
