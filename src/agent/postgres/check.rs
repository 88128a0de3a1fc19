//! `regent agent --check`: verifies that this host's PostgreSQL accepts the configuration, before a
//! start or a failover depends on it.

use regent_engine::postgres::Postgres;
use regent_engine::{ConfigReview, DeclaredSettings, DiskError};

use super::options::engine_options;
use crate::config::AgentConfig;
use crate::config::host_rules::HostRules;

/// Checks all configuration that PostgreSQL will read, without changing the data.
///
/// # Errors
/// PostgreSQL's binaries cannot be run.
pub async fn check(config: &AgentConfig) -> Result<ConfigReview, DiskError> {
    let postgres = Postgres::new(engine_options(config))?;
    let mut review = postgres.check_configuration().await?;
    review.faults.extend(crate::state::owner::check(&config.host()).err().map(|it| it.to_string()));
    if let (Some(id), Ok(Some(original))) =
        (&config.volume_id, crate::state::volume::recorded_volume_id(&config.state_dir))
        && *id != original
    {
        review.faults.push(format!(
            "volume_id: state_dir was written on a different volume, {original}, so the instance \
             will be quarantined when the agent starts: Regent will not trust its data, because a \
             copied volume may lack commits"
        ));
    }
    // Report misspelt entries of `forbid_declared`, because they would forbid nothing.
    for name in HostRules::from_config(&config.postgres).forbidden_parameter_names() {
        let tried = DeclaredSettings {
            parameters: [(name.clone(), String::new())].into(),
            ..DeclaredSettings::default()
        };
        let refused = postgres.judge_settings(&tried).await?;
        if refused.iter().any(|(_, why)| why.contains("unrecognized configuration parameter")) {
            review.faults.push(format!(
                "postgres.forbid_declared: {name:?} is not access, privileged, or the name of a \
                 PostgreSQL parameter, so it forbids nothing; check its spelling"
            ));
        }
    }
    Ok(review)
}
