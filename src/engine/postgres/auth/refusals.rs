//! Refused logins of the roles that only the next role change needs.
//!
//! Streams and held sessions outlive a changed password. Without fresh logins, a failover would be the first
//! to notice one.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::answer::Answer;
use crate::error::SqlError;
use crate::postgres::connection::link::{For, Link};
use crate::postgres::names::REPLICATION;
use crate::postgres::options::Options;

/// Between two logins of the role that streams.
const AGAIN: Duration = Duration::from_secs(300);
/// The same after a refusal.
const AGAIN_IF_REFUSED: Duration = Duration::from_secs(15);
/// A refusal that no later login has confirmed is forgotten. A promoted standby pings no primary.
const COUNTS_FOR: Duration = Duration::from_secs(90);
const LOGIN_WITHIN: Duration = Duration::from_secs(1);

/// For each role: when it last tried to log in, and the server's words if it was refused.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<&'static str, (Instant, Option<String>)>>);

impl Refusals {
    /// Records the outcome of a login.
    pub(crate) fn note(&self, role: &'static str, error: Option<&SqlError>) {
        let refusal = error.filter(|it| it.answer() == Some(Answer::Refused)).map(SqlError::words);
        self.0.lock().insert(role, (Instant::now(), refusal));
    }

    /// Logs in to this instance as the role that streams, if that is due or `anew` asks for it.
    pub(crate) async fn try_replication(&self, options: &Options, anew: bool) {
        let is_due = self.0.lock().get(REPLICATION).is_none_or(|(at, refusal)| {
            at.elapsed() >= if refusal.is_some() { AGAIN_IF_REFUSED } else { AGAIN }
        });
        if anew || is_due {
            let by = Instant::now() + LOGIN_WITHIN;
            let error = Link::open(options, REPLICATION, For::Facts, by).await.err();
            self.note(REPLICATION, error.as_ref());
        }
    }

    /// One sentence for each refused role.
    pub(crate) fn faults(&self) -> Vec<String> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, (at, _))| at.elapsed() < COUNTS_FOR);
        let faults = recent.filter_map(|(role, (_, words))| {
            let words = words.as_ref()?;
            Some(format!(
                "role {role} cannot log in, and the next failover or switchover needs this login: \
                 {words}"
            ))
        });
        faults.collect()
    }
}
