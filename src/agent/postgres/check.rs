//! `regent agent --check`: whether this host's PostgreSQL would do with the configuration, asked before
//! a start or a failover needs it.

use regent_engine::postgres::Postgres;
use regent_engine::{DiskError, Review};

use super::options::engine_options;
use crate::config::AgentConfig;

/// Looks at everything that PostgreSQL reads later, and changes nothing of the data.
///
/// # Errors
/// When its programs cannot be asked.
pub async fn check(config: &AgentConfig) -> Result<Review, DiskError> {
    Postgres::new(engine_options(config))?.check_configuration().await
}
