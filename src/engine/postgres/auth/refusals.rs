//! Refused logins of the roles that only the next role change needs.
//!
//! Streams and held sessions outlive a changed password. Without fresh logins, a failover would be the first
//! to notice one.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::answer::LoginRejection;
use crate::error::SqlError;
use crate::postgres::connection::link::{SessionPurpose, SqlSession};
use crate::postgres::names::REPLICATION_ROLE;
use crate::postgres::options::PostgresOptions;

/// Between two logins of the role that streams.
const LOGIN_TEST_INTERVAL: Duration = Duration::from_secs(300);
/// The same after a refusal.
const LOGIN_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// A refusal that no later login has confirmed is forgotten. A promoted standby pings no primary.
const REFUSAL_TTL: Duration = Duration::from_secs(90);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// For each role: when it last tried to log in, and the server's words if it was refused.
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

    /// Logs in to this instance as the role that streams, if that is due or `anew` asks for it.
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

    /// One sentence for each refused role.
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
