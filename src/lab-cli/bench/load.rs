//! Generates closed-loop load: each client sends its next request as soon as the previous one is
//! answered.

use std::future::Future;
use std::time::{Duration, Instant};

use tonic::{Response, Status};

use super::report::{LatencyHistogram, new_histogram, record_latency};
use crate::render::{Output, progress};

/// Time before the measurement starts, in which connections, caches and the allocator warm up.
pub const WARM_UP_DURATION: Duration = Duration::from_secs(1);
/// Pause after an error, so that a failing client does not saturate the CPU of the machine under
/// test.
const ERROR_BACKOFF: Duration = Duration::from_millis(5);
/// Maximum wait for one response, after which the request counts as an error.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits for `call` and discards its response. Fails if the call fails or exceeds the timeout.
pub async fn await_response<A>(
    call: impl Future<Output = Result<Response<A>, Status>>,
    timeout: Duration,
) -> Result<(), Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(answer) => answer.map(drop),
        Err(_) => Err(Status::deadline_exceeded("no answer")),
    }
}

/// Combined results of all benchmark clients.
pub struct LoadTotals {
    /// Latencies of the requests that succeeded during the measurement.
    pub latencies: LatencyHistogram,
    /// Number of requests that failed during the measurement.
    pub errors: u64,
    /// Message of one failed request, as an example.
    pub sample_error: Option<String>,
    /// Duration of the measurement.
    pub elapsed: Duration,
}

/// Runs `act` in a loop for every client, through the warm-up and then for the `measured` duration.
/// Calls `begin` when the measurement starts.
pub async fn run_clients<C, F, Done>(
    out: Output,
    clients: Vec<C>,
    measured: Duration,
    begin: impl FnOnce() + Send,
    act: F,
) -> LoadTotals
where
    C: Send + 'static,
    F: Fn(C) -> Done + Clone + Send + Sync + 'static,
    Done: Future<Output = (C, Result<(), Status>)> + Send,
{
    let _bar = progress::timed_bar(out, "seconds", WARM_UP_DURATION + measured);
    let start = Instant::now() + WARM_UP_DURATION;
    let end = start + measured;
    let mut tasks = tokio::task::JoinSet::new();
    for mut client in clients {
        let act = act.clone();
        tasks.spawn(async move {
            let mut own = (new_histogram(), 0u64, None);
            loop {
                let sent = Instant::now();
                if sent >= end {
                    return own;
                }
                let (back, result) = act(client).await;
                client = back;
                let done = Instant::now();
                if done < start || done >= end {
                    continue;
                }
                match result {
                    Ok(()) => {
                        record_latency(&mut own.0, done - sent);
                    }
                    Err(status) => {
                        own.1 += 1;
                        own.2.get_or_insert_with(|| {
                            format!("{:?}: {}", status.code(), status.message())
                        });
                        tokio::time::sleep(ERROR_BACKOFF).await;
                    }
                }
            }
        });
    }
    tokio::time::sleep_until(start.into()).await;
    begin();
    let mut totals =
        LoadTotals { latencies: new_histogram(), errors: 0, sample_error: None, elapsed: measured };
    while let Some(done) = tasks.join_next().await {
        let (own, errors, sample) = match done {
            Ok(own) => own,
            Err(error) => (new_histogram(), 1, Some(error.to_string())),
        };
        totals.latencies.add(&own).expect("both histograms grow as needed");
        totals.errors += errors;
        totals.sample_error = totals.sample_error.or(sample);
    }
    totals
}
