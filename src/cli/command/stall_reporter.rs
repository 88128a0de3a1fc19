//! Prints a service's health problems while a command waits for an operation that makes no
//! progress, because they may explain the delay.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use regent_rpc::method;
use regent_rpc::pb::v1::ListHealthRequest;

use crate::connect::ClusterClient;
use crate::context::CommandContext;

/// Time without progress after which the service's problems are printed.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// Tracks when an operation last made progress, and which health problems the waiting command has
/// already printed.
pub(super) struct StallReporter {
    printed: BTreeSet<String>,
    last_progress: Instant,
}

impl StallReporter {
    pub fn new() -> Self {
        Self { printed: BTreeSet::new(), last_progress: Instant::now() }
    }

    /// Restarts the stall timer because the operation has advanced.
    pub fn record_progress(&mut self) {
        self.last_progress = Instant::now();
    }

    /// If the operation has stalled, prints each health problem of the service that has not been
    /// printed yet.
    pub async fn report_if_stalled(
        &mut self,
        context: &CommandContext,
        cluster: &ClusterClient,
        service: &str,
    ) {
        if self.last_progress.elapsed() < STALL_THRESHOLD {
            return;
        }
        let request = ListHealthRequest { service: service.to_owned(), after: String::new() };
        // This output is only informational, so a failed call is ignored.
        let answer =
            cluster.call("list the problems of the service", method::LIST_HEALTH, &request).await;
        let own = answer.into_iter().flat_map(|it| it.services).filter(|it| it.service == service);
        for what in own.flat_map(|it| it.problems).filter_map(|problem| problem.what) {
            // Digits are ignored, because a message may contain a number that changes with every
            // poll.
            if self.printed.insert(what.text.replace(|c: char| c.is_ascii_digit(), "")) {
                context.out.note(&format!("meanwhile in {service}: {}", what.text));
            }
        }
        self.record_progress();
    }
}
