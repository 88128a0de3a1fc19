//! Tells why a command that follows an operation has nothing new to say.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use regent_rpc::method;
use regent_rpc::pb::v1::ListHealthRequest;

use crate::connect::Cluster;
use crate::context::Context;

/// A stage that takes longer gets the service's problems as its possible causes.
const QUIET: Duration = Duration::from_secs(5);

/// The problems that a command has told, and when it had news last.
pub(super) struct Causes {
    told: BTreeSet<String>,
    since: Instant,
}

impl Causes {
    pub fn new() -> Self {
        Self { told: BTreeSet::new(), since: Instant::now() }
    }

    /// The operation has gone on.
    pub fn progress(&mut self) {
        self.since = Instant::now();
    }

    /// After a quiet time, prints each problem of `status` that this command has not printed yet.
    pub async fn tell(&mut self, context: &Context, cluster: &Cluster, service: &str) {
        if self.since.elapsed() < QUIET {
            return;
        }
        let request = ListHealthRequest { service: service.to_owned(), after: String::new() };
        // This is only for people who watch, so a failed call is no error.
        let answer =
            cluster.call("list the problems of the service", method::LIST_HEALTH, &request).await;
        let own = answer.into_iter().flat_map(|it| it.services).filter(|it| it.service == service);
        for what in own.flat_map(|it| it.problems).filter_map(|problem| problem.what) {
            // A text may have a figure that changes with each look.
            if self.told.insert(what.text.replace(|c: char| c.is_ascii_digit(), "")) {
                context.out.note(&format!("meanwhile in {service}: {}", what.text));
            }
        }
        self.progress();
    }
}
