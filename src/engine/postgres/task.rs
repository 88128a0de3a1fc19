//! Runs blocking work on other threads, and propagates its result or panic to the caller.

use tokio::task::JoinError;

/// Runs file I/O on a blocking thread, so that a hung disk cannot stall the agent.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    unwrap_joined(regent_tasks::spawn_blocking(work).await).await
}

/// Returns a task's result, or resumes its panic. If the task was cancelled, this never returns:
/// only a runtime shutdown cancels such a task, and it drops the caller next.
pub(super) async fn unwrap_joined<T>(ended: Result<T, JoinError>) -> T {
    match ended.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_task_is_no_panic() {
        let task = tokio::spawn(std::future::pending::<()>());
        task.abort();
        assert!(
            tokio::time::timeout(Duration::from_millis(1), unwrap_joined(task.await))
                .await
                .is_err()
        );
    }
}
