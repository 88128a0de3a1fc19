//! Tells why a command that follows an operation has nothing new to say.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use regent_rpc::method;
use regent_rpc::pb::v1::ListHealthRequest;

use crate::connect::ClusterClient;
use crate::context::CommandContext;

/// A stage that takes longer gets the service's problems as its possible causes.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// The problems that a command has told, and when it had news last.
pub(super) struct StallReporter {
    printed: BTreeSet<String>,
    last_progress: Instant,
}

impl StallReporter {
    pub fn new() -> Self {
        Self { printed: BTreeSet::new(), last_progress: Instant::now() }
    }

    /// The operation has gone on.
    pub fn record_progress(&mut self) {
        self.last_progress = Instant::now();
    }

    /// After a quiet time, prints each problem of `status` that this command has not printed yet.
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
        // This is only for people who watch, so a failed call is no error.
        let answer =
            cluster.call("list the problems of the service", method::LIST_HEALTH, &request).await;
        let own = answer.into_iter().flat_map(|it| it.services).filter(|it| it.service == service);
        for what in own.flat_map(|it| it.problems).filter_map(|problem| problem.what) {
            // A text may have a figure that changes with each look.
            if self.printed.insert(what.text.replace(|c: char| c.is_ascii_digit(), "")) {
                context.out.note(&format!("meanwhile in {service}: {}", what.text));
            }
        }
        self.record_progress();
    }
}
