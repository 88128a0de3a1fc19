//! Runs the tasks of all workload clients and stops them together. A task that ends early is
//! reported.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

/// Longer than any client waits for one operation.
const LAST_OPERATION: Duration = Duration::from_secs(15);
/// After an outage a client makes up for at most this number of operations.
const CATCH_UP: u32 = 4;

/// Tells a client whether it goes on. Clones share the answer.
#[derive(Clone, Debug, Default)]
pub struct Running {
    is_over: Arc<AtomicBool>,
    keeps_rate: bool,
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

    /// The beat of one client, with about `every` between its operations.
    pub(crate) fn ticker(&self, every: Duration) -> Ticker<'_> {
        Ticker { running: self, every, due: Instant::now() }
    }
}

/// Tells a client when its next operation is due.
pub(crate) struct Ticker<'r> {
    running: &'r Running,
    every: Duration,
    due: Instant,
}

impl Ticker<'_> {
    /// Waits until the next operation is due. Then the same as [`Running::goes_on`].
    pub(crate) async fn next(&mut self) -> bool {
        if !self.running.keeps_rate {
            return self.running.after(self.every).await;
        }
        let late = self.due.elapsed().saturating_sub(CATCH_UP * self.every);
        self.due += late + self.every.mul_f64(rand::random_range(0.5..1.5));
        tokio::time::sleep_until(self.due).await;
        self.running.goes_on()
    }
}

/// Clients that run. By default each pauses after an answer, so a slow server gets less load.
#[derive(Default)]
pub struct Crew {
    running: Running,
    tasks: JoinSet<Option<String>>,
}

impl Crew {
    /// Clients that shorten their pauses while answers are slow. This is for labs, whose runs have floors.
    pub fn keeping_rates() -> Self {
        Self { running: Running { keeps_rate: true, ..Running::default() }, ..Self::default() }
    }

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
        let (mut gaps, by) = (Vec::new(), Instant::now() + LAST_OPERATION);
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

    const EVERY: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn by_default_a_pause_follows_a_slow_answer() {
        let running = Crew::default().running;
        let mut ticker = running.ticker(EVERY);
        tokio::time::sleep(3 * EVERY).await;
        let answered = Instant::now();
        ticker.next().await;
        assert!(answered.elapsed() >= EVERY / 2, "{:?}", answered.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_answers_do_not_lower_the_rate() {
        let (running, began) = (Crew::keeping_rates().running, Instant::now());
        let mut ticker = running.ticker(EVERY);
        for _ in 0..1_000 {
            ticker.next().await;
            tokio::time::sleep(EVERY * 3 / 4).await;
        }
        assert!((900 * EVERY..1_100 * EVERY).contains(&began.elapsed()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn no_flood_follows_an_outage() {
        let running = Crew::keeping_rates().running;
        let mut ticker = running.ticker(EVERY);
        tokio::time::sleep(1_000 * EVERY).await;
        let began = Instant::now();
        for _ in 0..20 {
            ticker.next().await;
        }
        assert!(began.elapsed() >= 6 * EVERY, "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn a_client_that_exits_early_is_reported_but_one_that_stops_on_request_is_not() {
        let mut crew = Crew::default();
        let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
        crew.start("early", |_| async move { drop(ended) });
        crew.start("good", |running| async move { while running.after(Duration::ZERO).await {} });
        has_ended.await.expect_err("it sends nothing");
        assert_eq!(crew.end().await, ["the client early ended before the run did"]);
    }
}
