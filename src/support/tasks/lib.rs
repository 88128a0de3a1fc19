//! Spawns tokio tasks through type-erased futures, so that tokio's task code is compiled only once.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! tokio instantiates about 80 functions for each task type, and `tokio::spawn` creates four such
//! types for each future. The functions here box the future first, at the cost of one more
//! allocation.

use std::any::Any;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle};

/// A boxed, type-erased future.
pub type ErasedTask<T = ()> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Boxes a future, so that a `JoinSet` or other generic code is not compiled again for its type.
pub fn box_future<T>(work: impl Future<Output = T> + Send + 'static) -> ErasedTask<T> {
    Box::pin(work)
}

/// Like `tokio::spawn`, but boxes the future first to reduce the amount of generated code.
pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_erased(Box::pin(work))
}

fn spawn_erased(task: ErasedTask) -> JoinHandle<()> {
    tokio::spawn(task)
}

/// Like `tokio::task::spawn_blocking`, but type-erased. The work starts immediately, and continues
/// if the returned future is dropped.
pub fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = Result<T, JoinError>> + Send + use<T, F> {
    let task = spawn_blocking_erased(Box::new(|| Box::new(work())));
    async { Ok(*task.await?.downcast().expect("the work has returned this type")) }
}

type ErasedOutput = Box<dyn Any + Send>;

fn spawn_blocking_erased(
    work: Box<dyn FnOnce() -> ErasedOutput + Send>,
) -> JoinHandle<ErasedOutput> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn blocking_work_runs_without_a_poll_and_hands_back_its_result_or_its_panic() {
        let (tell, receiver) = mpsc::channel();
        drop(spawn_blocking(move || tell.send(())));
        receiver.recv_timeout(Duration::from_secs(60)).expect("the work has run");
        assert_eq!(spawn_blocking(|| "seven").await.ok(), Some("seven"));
        assert!(spawn_blocking(|| panic!("odd")).await.is_err_and(|it| it.is_panic()));
    }
}
