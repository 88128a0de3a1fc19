//! `regent agent admit`: lets a superuser log in to a primary that rejects client connections.
//!
//! The command writes a request file in the state directory, and the running agent writes its
//! answer there. Only the agent writes the access rules, because a second writer could restore
//! permissive rules after the agent has locked clients out.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::role::condition::ConditionKind;
use regent_engine::ServerSettings;
use regent_files::{AtomicWrite, FlushScope};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::config::AgentConfig;
use crate::guard::FencerHandle;
use crate::report::TaskReport;
use crate::status::StatusPage;
use crate::step_error::failed;
use crate::ticker::Ticker;

const REQUEST_FILE: &str = "admit";
/// Name of the answer file. It is empty if the role was admitted, and contains the reason
/// otherwise.
const ANSWER_FILE: &str = "admit.answer";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval during idle polling, unless the instance is a primary that rejects clients. Any
/// other instance would only refuse the request.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// An admission expires after this time, in case the operator forgets it. Open sessions continue.
const ADMISSION_TTL: Duration = Duration::from_secs(3_600);
/// The files are world-readable, because root may write a request for a non-root agent. Only these
/// two users can enter the directory.
const WRITE_OPTIONS: AtomicWrite =
    AtomicWrite { flush: FlushScope::Nothing, ..AtomicWrite::PUBLIC };

async fn read_and_remove(path: PathBuf) -> Option<String> {
    let take = move || {
        let text = std::fs::read_to_string(&path).ok()?;
        std::fs::remove_file(&path).ok().map(|()| text)
    };
    regent_tasks::spawn_blocking(take).await.ok()?
}

/// Asks the running agent to admit the superuser `role`, and returns when that role can log in.
///
/// # Errors
/// Why the role is not admitted.
pub async fn allow_superuser_login(config: &AgentConfig, role: &str) -> Result<(), String> {
    let (request, answer) =
        (config.state_dir.join(REQUEST_FILE), config.state_dir.join(ANSWER_FILE));
    read_and_remove(answer.clone()).await;
    WRITE_OPTIONS
        .replace(&request, role.as_bytes())
        .map_err(|error| format!("cannot write {}: {error}", request.display()))?;
    let by = Instant::now() + ANSWER_TIMEOUT;
    while Instant::now() < by {
        match read_and_remove(answer.clone()).await {
            Some(why) if why.is_empty() => return Ok(()),
            Some(why) => return Err(why),
            None => sleep(POLL_INTERVAL / 20).await,
        }
    }
    read_and_remove(request).await;
    Err("the agent does not answer: it is not running, or it runs an older release".to_owned())
}

/// Answers admission requests while the agent runs. Revokes an admission when it expires, or when
/// the instance accepts clients again or stops being the primary.
pub(crate) async fn serve(
    state_dir: PathBuf,
    (engine, guard): (Arc<dyn ServerSettings>, FencerHandle),
    ticker: Ticker,
    page: Arc<Mutex<StatusPage>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let tell =
        |detail| drop(reports.send(TaskReport::Condition(ConditionKind::RepairAdmitted, detail)));
    // Start with an expired admission, to remove any access rule that an earlier agent process left
    // behind.
    let mut until = Some(Instant::now());
    let mut is_closed = false;
    loop {
        ticker
            .sleep_longer_if_idle(
                POLL_INTERVAL,
                if is_closed || until.is_some() { POLL_INTERVAL } else { IDLE_POLL_INTERVAL },
            )
            .await;
        let (run, open) = {
            let page = page.lock();
            (page.published.run, page.published.open)
        };
        is_closed = run == "primary" && !open;
        if until.is_some_and(|at| !is_closed || at <= Instant::now())
            && engine.admit(None, &guard).await.is_ok()
        {
            until = None;
            tell(None);
        }
        let Some(role) = read_and_remove(state_dir.join(REQUEST_FILE)).await else { continue };
        let outcome = match (is_closed, open) {
            (true, _) => {
                until = Some(Instant::now() + ADMISSION_TTL);
                engine.admit(Some(&role), &guard).await.map_err(|error| failed("")(error).reason)
            }
            (false, true) => {
                Err("this primary already accepts clients: log in as usual".to_owned())
            }
            (false, false) => Err(format!("this instance is not a primary: it is {run}")),
        };
        if outcome.is_ok() {
            // The Raft leader writes an audit record for the condition. If the coordinators are
            // unreachable, this log line is the only record.
            tracing::warn!(
                role,
                "an operator has allowed a superuser to log in on this host while Regent blocks \
                 all other client logins to this primary"
            );
            tell(Some(format!(
                "{role} may log in on this host, although the primary is closed to \
                all other clients"
            )));
        }
        let (path, text) = (state_dir.join(ANSWER_FILE), outcome.err().unwrap_or_default());
        let _ = regent_tasks::spawn_blocking(move || WRITE_OPTIONS.replace(&path, text.as_bytes()))
            .await;
    }
}
