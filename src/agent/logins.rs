//! Fresh logins: whether the server completes them, and why they are slow.
//!
//! A slow login is never given up for a new one, because the new one would be as slow. Further attempts
//! begin beside it, so that one stuck process cannot pass for a stuck server.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::Feeling;
use regent_core::agent::calm::TEST_EVERY;
use regent_core::id::Revision;
use regent_core::role::condition::ConditionKind;
use regent_engine::{Answer, Login, Probes, SqlError, could_not_ask, procfs};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::beat::{Beat, duration};
use crate::guard::Guard;
use crate::postmaster::{Glance, glance};
use crate::report::{NoLogin, Report};

/// A login that takes longer is reported as missing, and the second attempt begins.
const WITHIN: Duration = Duration::from_millis(300);
/// The time between two attempts doubles up to this.
const NEXT_WITHIN: Duration = Duration::from_secs(10);
/// PostgreSQL's own default limit for a login.
const LONGEST: Duration = Duration::from_secs(60);
/// A login that takes so long begins the condition `logins_slow`.
const SLOW: Duration = Duration::from_millis(700);
/// The condition ends after so long without a slow login.
const WELL_AFTER: Duration = Duration::from_secs(3);
/// A standby is tried so many times less often, as each login costs it a process.
const STANDBY: u32 = 5;
/// Between two logins of a resting standby.
const RESTING_STANDBY: Duration = Duration::from_secs(20);

/// How often a process has been put to sleep or aside: one that is frozen, or that waits for a dead
/// disk, adds nothing to that, however many knock.
fn turns(pid: Option<i32>) -> Option<u64> {
    let status = std::fs::read_to_string(procfs::path(pid?, "status")).ok()?;
    let of = |line: &str| line.split_once("ctxt_switches:")?.1.trim().parse::<u64>().ok();
    Some(status.lines().filter_map(of).sum())
}

/// Whether the postmaster runs when a connection asks for it. Without one it may sleep for a minute.
struct Pulse {
    pid: Option<i32>,
    turns: Option<u64>,
    /// The oldest attempt since the postmaster last ran.
    asked: Option<Instant>,
}

impl Pulse {
    fn works(&mut self) -> bool {
        let now = turns(self.pid);
        if std::mem::replace(&mut self.turns, now).zip(now).is_some_and(|(was, now)| now > was) {
            self.asked = None;
        }
        self.asked.is_none_or(|at| at.elapsed() < WITHIN)
    }
}

/// What a refusal of a living server is told as.
fn refusal(error: &SqlError) -> Option<Feeling> {
    let kind = match error.answer()? {
        Answer::Refused => ConditionKind::LoginRefused,
        Answer::Full => ConditionKind::ConnectionsFull,
        Answer::Ended => return None,
    };
    Some(Feeling::Refused(kind, error.words()))
}

/// The resource that this host's processes wait for most, if they wait for a fifth of their time.
fn pressure() -> Option<String> {
    let share = |(file, name): (&str, &'static str)| {
        let text = std::fs::read_to_string(format!("/proc/pressure/{file}")).ok()?;
        let percent = text.split_once("avg10=")?.1.split('.').next()?.parse::<u32>().ok()?;
        Some((percent, name))
    };
    let all = [("cpu", "the CPU"), ("io", "disk I/O"), ("memory", "memory")];
    let Some((percent, name)) = all.into_iter().filter_map(share).max() else {
        // The kernel does not record pressure.
        let text = std::fs::read_to_string("/proc/loadavg").ok()?;
        let load = text.split('.').next()?.parse::<usize>().ok()?;
        let count = std::thread::available_parallelism().ok()?.get();
        return (load > count)
            .then(|| format!("the host has a load average of {load} on {count} CPUs"));
    };
    (percent >= 20).then(|| format!("processes wait for {name} {percent} % of the time"))
}

struct Prober {
    engine: Arc<dyn Probes>,
    every: Duration,
    suspect: Arc<Notify>,
    reports: mpsc::UnboundedSender<Report>,
    /// When the condition was last reported.
    slow: Option<Instant>,
}

impl Prober {
    /// The outcome of the first attempt that ends. Meanwhile it reports that no login has completed.
    async fn log_in(&mut self, pulse: &mut Pulse) -> Result<Login, SqlError> {
        let (begun, mut attempts) = (Instant::now(), JoinSet::new());
        let (mut next, mut pause) = (begun, WITHIN);
        loop {
            if next <= Instant::now() {
                let engine = Arc::clone(&self.engine);
                attempts.spawn(async move { engine.probe(LONGEST).await });
                pulse.asked.get_or_insert(Instant::now());
                (next, pause) = (Instant::now() + pause, NEXT_WITHIN.min(2 * pause));
            }
            if let Ok(Some(Ok(outcome))) = timeout(self.every / 2, attempts.join_next()).await {
                return outcome;
            }
            let works = pulse.works();
            if begun.elapsed() >= WITHIN {
                self.missing(NoLogin {
                    why: "the agent's login has not completed yet".to_owned(),
                    works,
                    tried: WITHIN,
                });
            }
            if begun.elapsed() >= SLOW && self.slow.is_none_or(|at| at.elapsed() >= SLOW) {
                self.explain(begun.elapsed());
            }
        }
    }

    fn missing(&self, login: NoLogin) {
        self.suspect.notify_one();
        let _ = self.reports.send(Report::Probed(Err(login)));
    }

    /// Reports the condition with its cause. The server may be slow to name one, so the probe does not wait.
    fn explain(&mut self, waited: Duration) {
        self.slow = Some(Instant::now());
        let (engine, reports) = (Arc::clone(&self.engine), self.reports.clone());
        regent_tasks::spawn(async move {
            let own = engine.why_logins_wait(SLOW).await.unwrap_or_default();
            let causes: Vec<_> = own.into_iter().chain(pressure()).collect();
            let cause = match causes.is_empty() {
                true => "neither PostgreSQL nor the kernel shows a cause".to_owned(),
                false => causes.join("; "),
            };
            let detail = format!("a login takes more than {} ms: {cause}", waited.as_millis());
            let _ = reports.send(Report::Condition(ConditionKind::LoginsSlow, Some(detail)));
        });
    }
}

/// Watches the postmaster of a resting agent at each beat, and returns when a login is due (Q2).
async fn rest(
    engine: &dyn Probes,
    beat: &Beat,
    pid: Option<i32>,
    last: &mut Option<Glance>,
    look: &Notify,
    is_primary: bool,
) {
    let due = beat.within(if is_primary { duration(TEST_EVERY) } else { RESTING_STANDBY });
    let each = if is_primary { beat.period() } else { beat.every() * STANDBY };
    let mut turned = None;
    while timeout_at(beat.within(each), beat.awake()).await.is_err() {
        let Some(now) = pid.and_then(glance) else { return };
        let before = last.replace(now).unwrap_or(now);
        // The child may be the sender of a standby, or of a foreign stream (D18).
        if is_primary && now.child_count != before.child_count {
            look.notify_one();
        }
        if !now.listens || now.child_count > before.child_count || due <= Instant::now() {
            return;
        }
        // A smart shutdown looks like a rest from outside. It cannot begin unless the postmaster has run.
        let turns = turns(pid);
        let has_run = std::mem::replace(&mut turned, turns) != turns;
        if has_run && timeout(WITHIN, engine.is_stopping()).await.unwrap_or(true) {
            return;
        }
    }
    // A standby that wakes may be about to be promoted.
    if !is_primary {
        tokio::time::sleep(each).await;
    }
}

/// Logs in at the agent's short interval on a primary, unless the agent rests: only this sense notices a
/// frozen server.
pub async fn probe(
    engine: Arc<dyn Probes>,
    guard: Guard,
    beat: Beat,
    mut leads: watch::Receiver<Option<Revision>>,
    look: Arc<Notify>,
    suspect: Arc<Notify>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let (every, mut is_scarce, mut glanced) = (beat.every(), false, None);
    let mut prober =
        Prober { engine: engine.clone(), every, suspect, reports: reports.clone(), slow: None };
    while !reports.is_closed() {
        let tell = |report| drop(reports.send(report));
        let (pid, begun) = (guard.postmaster_pid().await, Instant::now());
        let mut pulse = Pulse { pid, turns: turns(pid), asked: None };
        let outcome = prober.log_in(&mut pulse).await;
        if prober.slow.take_if(|at| at.elapsed() >= WELL_AFTER).is_some() {
            tell(Report::Condition(ConditionKind::LoginsSlow, None));
        }
        let was_scarce = std::mem::take(&mut is_scarce);
        let mut hurries = leads.borrow_and_update().is_some();
        let rests = outcome.is_ok() && beat.rest().is_some();
        match outcome {
            Ok(login) => {
                tell(Report::Felt(Feeling::LoggedIn { read_only: login.read_only && hurries }));
                tell(Report::Probed(Ok(login.took)));
            }
            // The server was not asked at all: what was known of it stays.
            Err(error) if could_not_ask(&error) => {
                (is_scarce, hurries) = (true, true);
                if !was_scarce {
                    tracing::error!(
                        %error,
                        "cannot connect to PostgreSQL: this host is out of file descriptors or \
                         memory"
                    );
                }
            }
            // A server that refuses a login lives: another primary would refuse it as well.
            Err(error) if error.answer().is_some() => {
                refusal(&error).map(Report::Felt).into_iter().for_each(tell);
                tell(Report::Probed(Ok(begun.elapsed())));
            }
            Err(error) => {
                hurries = true;
                // Only a connection that has reached the postmaster makes it run.
                let works = turns(pid) > pulse.turns || pulse.asked.is_none();
                let tried = begun.elapsed().min(WITHIN);
                prober.missing(NoLogin { why: error.words(), works, tried });
            }
        }
        let next = if hurries { Instant::now() + every } else { beat.within(every * STANDBY) };
        // An instance that becomes primary is looked at soon, but not while its clients wait for the
        // promotion.
        tokio::select! {
            () = rest(engine.as_ref(), &beat, pid, &mut glanced, &look, hurries), if rests => {}
            () = tokio::time::sleep_until(next), if !rests => glanced = None,
            Ok(()) = leads.changed() => tokio::time::sleep(every).await,
        }
    }
}
