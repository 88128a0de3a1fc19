//! The tasks of all clients. They end together, and the end of one before that is noticed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

/// Longer than any client waits for one operation.
const LAST_OPERATION: Duration = Duration::from_secs(15);

/// Tells a client whether it goes on. Clones share the answer.
#[derive(Clone, Debug, Default)]
pub struct Running {
    is_over: Arc<AtomicBool>,
}

impl Running {
    /// Whether the client goes on.
    pub fn goes_on(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }

    /// Waits for about `pause`, so that clients do not keep step. Then the same as [`Running::goes_on`].
    pub async fn after(&self, pause: Duration) -> bool {
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.5))).await;
        self.goes_on()
    }
}

/// Clients that run.
#[derive(Default)]
pub struct Crew {
    running: Running,
    tasks: JoinSet<Option<String>>,
}

impl Crew {
    /// Starts a client. It must return soon after [`Running::goes_on`] is false, and not before.
    pub fn start<F>(&mut self, name: &str, client: impl FnOnce(Running) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (name, running) = (name.to_owned(), self.running.clone());
        let work = client(running.clone());
        self.tasks.spawn(async move {
            work.await;
            running.goes_on().then(|| format!("the client {name} ended before the run did"))
        });
    }

    /// Ends all clients, and names those that had died or do not end.
    pub async fn end(mut self) -> Vec<String> {
        self.running.is_over.store(true, Ordering::Relaxed);
        let (mut gaps, by) = (Vec::new(), tokio::time::Instant::now() + LAST_OPERATION);
        loop {
            match tokio::time::timeout_at(by, self.tasks.join_next()).await {
                Ok(None) => return gaps,
                Ok(Some(Ok(gap))) => gaps.extend(gap),
                Ok(Some(Err(error))) => gaps.push(format!("a client died: {error}")),
                Err(_) => {
                    gaps.push(format!("{} clients did not end", self.tasks.len()));
                    self.tasks.shutdown().await;
                    return gaps;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_that_ends_early_is_named_and_one_that_ends_when_told_is_not() {
        let mut crew = Crew::default();
        let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
        crew.start("early", |_| async move { drop(ended) });
        crew.start("good", |running| async move { while running.after(Duration::ZERO).await {} });
        has_ended.await.expect_err("it sends nothing");
        assert_eq!(crew.end().await, ["the client early ended before the run did"]);
    }
}
