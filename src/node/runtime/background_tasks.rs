//! Supervises the background tasks that must run for the coordinator's whole lifetime.
//!
//! A coordinator that has lost one of them, such as watch delivery or renewal merging, would look
//! healthy while skipping part of its work. So every such task is started here, and its panic or
//! exit stops the coordinator with a message that names the task. The process supervisor then
//! restarts the coordinator from its Raft log, which is always safe.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use parking_lot::Mutex;
use regent_tasks::{ErasedTask, box_future};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// The long-running tasks of one coordinator, and its first fatal error. Clones share both.
#[derive(Clone, Debug, Default)]
pub struct BackgroundTasks {
    shared: Arc<BackgroundTasksState>,
}

#[derive(Debug)]
struct BackgroundTasksState {
    fatal: watch::Sender<Option<String>>,
    stopping: AtomicBool,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Default for BackgroundTasksState {
    fn default() -> Self {
        let fatal = watch::Sender::new(None);
        Self { fatal, stopping: AtomicBool::new(false), tasks: Mutex::default() }
    }
}

impl BackgroundTasks {
    /// Spawns a task that must run until the coordinator stops. If it returns or panics, the
    /// coordinator stops.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.start(self.supervised(name, work));
    }

    /// Spawns a task that is allowed to finish. Only a panic stops the coordinator.
    pub fn spawn_finite(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let (duties, work) = (self.clone(), box_future(work));
        self.start(async move {
            if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
                duties.report_fatal_error(panic_message(name, panic.as_ref()));
            }
        });
    }

    /// Wraps `work` with the supervision of [`BackgroundTasks::spawn`], for a caller that spawns it
    /// and keeps the handle. [`BackgroundTasks::abort`] does not abort it.
    pub fn supervised(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> ErasedTask {
        self.clone().supervise(name, box_future(work))
    }

    fn supervise(self, name: &'static str, work: ErasedTask) -> ErasedTask {
        Box::pin(async move {
            let ended = AssertUnwindSafe(work).catch_unwind().await;
            self.report_fatal_error(match ended {
                Ok(()) => format!("the internal task {name:?} ended unexpectedly"),
                Err(panic) => panic_message(name, panic.as_ref()),
            });
        })
    }

    /// Reports a fatal error, which stops the coordinator. Only the first error is kept, and errors
    /// during shutdown are ignored.
    pub fn report_fatal_error(&self, why: String) {
        if self.shared.stopping.load(Ordering::Acquire) {
            return;
        }
        self.shared.fatal.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                tracing::error!(why, "this coordinator is stopping because of a fatal error");
                *first = Some(why);
            }
            is_first
        });
    }

    /// Returns a receiver for the first fatal error.
    pub fn watch_fatal_error(&self) -> watch::Receiver<Option<String>> {
        self.shared.fatal.subscribe()
    }

    /// Marks the coordinator as stopping, so that the end of a task is no longer a fatal error.
    pub fn mark_stopping(&self) {
        self.shared.stopping.store(true, Ordering::Release);
    }

    /// Aborts all tasks that were spawned here.
    pub fn abort(&self) {
        self.mark_stopping();
        for task in self.shared.tasks.lock().drain(..) {
            task.abort();
        }
    }

    fn start(&self, work: impl Future<Output = ()> + Send + 'static) {
        let task = regent_tasks::spawn(work).abort_handle();
        self.shared.tasks.lock().push(task);
    }
}

fn panic_message(name: &str, panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
    format!("the internal task {name:?} panicked: {text}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use std::time::Duration;

    /// Why the node stops, once it does.
    async fn reason(duties: &BackgroundTasks) -> String {
        let mut fatal = duties.watch_fatal_error();
        let waited = tokio::time::timeout(Duration::from_secs(10), fatal.wait_for(Option::is_some));
        let seen = waited.await.expect("a reason in time").expect("duties live");
        seen.clone().unwrap_or_default()
    }

    #[tokio::test]
    async fn a_lasting_task_that_panics_or_ends_stops_the_node_and_is_named() {
        let duties = BackgroundTasks::default();
        duties.spawn("sound", pending());
        duties.spawn("pump", async { panic!("row {} is odd", 7) });
        assert_eq!(reason(&duties).await, r#"the internal task "pump" panicked: row 7 is odd"#);

        let duties = BackgroundTasks::default();
        duties.spawn("merger", ready(()));
        assert_eq!(reason(&duties).await, r#"the internal task "merger" ended unexpectedly"#);
    }

    #[tokio::test]
    async fn a_task_that_has_an_end_stops_the_node_only_by_a_panic() {
        let duties = BackgroundTasks::default();
        let (receiver, ended) = tokio::sync::oneshot::channel();
        duties.spawn_finite("come up", async move { receiver.send(()).expect("somebody waits") });
        ended.await.expect("it ran");
        tokio::task::yield_now().await;
        assert_eq!(*duties.watch_fatal_error().borrow(), None);
        duties.spawn_finite("come up", async { panic!("no") });
        assert_eq!(reason(&duties).await, r#"the internal task "come up" panicked: no"#);
    }

    #[tokio::test]
    async fn nothing_that_ends_while_the_node_stops_is_a_reason_and_the_first_reason_stays() {
        let duties = BackgroundTasks::default();
        duties.report_fatal_error("first".into());
        duties.report_fatal_error("second".into());
        assert_eq!(reason(&duties).await, "first");

        let duties = BackgroundTasks::default();
        duties.mark_stopping();
        duties.supervised("server", ready(())).await;
        duties.spawn("pump", pending());
        duties.abort();
        tokio::task::yield_now().await;
        assert_eq!(*duties.watch_fatal_error().borrow(), None);
    }
}
