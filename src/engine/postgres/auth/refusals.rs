//! Tracks failed logins of the roles that are needed only at the next failover or switchover.
//!
//! Replication streams and open sessions survive a password change. Without periodic test logins, a
//! wrong password would be noticed only during a failover.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::answer::LoginRejection;
use crate::error::SqlError;
use crate::postgres::connection::link::{SessionPurpose, SqlSession};
use crate::postgres::names::REPLICATION_ROLE;
use crate::postgres::options::PostgresOptions;

/// Interval between test logins of the replication role.
const LOGIN_TEST_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between test logins after one was rejected.
const LOGIN_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// A rejected login is forgotten after this time unless it recurs. For example, a promoted standby
/// stops logging in to a primary.
const REFUSAL_TTL: Duration = Duration::from_secs(90);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// For each role, the time of its last login attempt and the server's error message if it was
/// rejected.
#[derive(Debug, Default)]
pub(crate) struct LoginRefusals(Mutex<BTreeMap<&'static str, (Instant, Option<String>)>>);

impl LoginRefusals {
    /// Records the outcome of a login.
    pub(crate) fn record_login(&self, role: &'static str, error: Option<&SqlError>) {
        let refusal = error
            .filter(|it| it.login_rejection() == Some(LoginRejection::Refused))
            .map(SqlError::server_message);
        self.0.lock().insert(role, (Instant::now(), refusal));
    }

    /// Tests a login to this instance as the replication role, if a test is due or `anew` is true.
    pub(crate) async fn test_replication_login(&self, options: &PostgresOptions, anew: bool) {
        let is_due = self.0.lock().get(REPLICATION_ROLE).is_none_or(|(at, refusal)| {
            at.elapsed()
                >= if refusal.is_some() { LOGIN_RETRY_INTERVAL } else { LOGIN_TEST_INTERVAL }
        });
        if anew || is_due {
            let by = Instant::now() + LOGIN_TIMEOUT;
            let error =
                SqlSession::open(options, REPLICATION_ROLE, SessionPurpose::Facts, by).await.err();
            self.record_login(REPLICATION_ROLE, error.as_ref());
        }
    }

    /// Returns one message for each role whose login was recently rejected.
    pub(crate) fn faults(&self) -> Vec<String> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, (at, _))| at.elapsed() < REFUSAL_TTL);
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
