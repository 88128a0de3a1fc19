//! `regent agent init --if-new`: creates the database only if the service is new, so every instance
//! can run it before every start.
//!
//! An empty volume does not prove that a service is new, because it may replace a lost one. The
//! coordinators must confirm it. They may have lost their state too, so all other instances must
//! also have reported that they have no data.

use std::sync::Arc;
use std::time::Duration;

use regent_engine::Secret;
use regent_engine::postgres::{InitialUsers, Postgres};
use regent_rpc::pb::v1;
use regent_rpc::tls::Tls;

use super::init::{InitError, InitOptions, role_passwords};
use super::options::engine_options;
use crate::config::AgentConfig;
use crate::postgres::declared;
use crate::postgres::declared::DeclarationStatus;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The outcome of [`init_if_new`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapOutcome {
    /// The database was created.
    Made,
    /// Nothing was created, for this reason.
    Skipped(String),
}

#[derive(Debug, PartialEq, Eq)]
enum BootstrapDecision {
    Make,
    Skip(String),
    Wait(String),
}

fn decide_bootstrap(me: &str, declared: &DeclarationStatus) -> BootstrapDecision {
    if !declared.is_instance_declared {
        return BootstrapDecision::Wait(format!("{me} is not in the service's declaration"));
    }
    if !declared.is_new || declared.latest_primary().is_some() {
        return BootstrapDecision::Skip("the service has already had a primary".to_owned());
    }
    if declared.has_source {
        return BootstrapDecision::Skip("the service follows an external primary".to_owned());
    }
    if declared.instances.iter().find(|it| it.priority > 0).is_none_or(|first| first.name != me) {
        return BootstrapDecision::Skip(
            "another instance is listed first in the declaration".to_owned(),
        );
    }
    let rows = || declared.role.iter().flat_map(|role| &role.instances);
    if let Some(row) = rows().find(|row| row.instance != me && row.data.is_some()) {
        return BootstrapDecision::Skip(format!("{} already has data", row.instance));
    }
    let has_reported =
        |it: &v1::InstanceSpec| rows().any(|row| row.instance == it.name && row.live);
    match declared.instances.iter().find(|it| it.name != me && !has_reported(it)) {
        Some(silent) => {
            BootstrapDecision::Wait(format!("the agent of {} has not reported yet", silent.name))
        }
        None => BootstrapDecision::Make,
    }
}

/// Creates the database and its users, if the service is new and this is its first electable
/// instance. Waits indefinitely for the coordinators' answer. After an interruption, the next call
/// starts over.
///
/// # Errors
/// [`InitError`].
pub async fn init_if_new(
    config: &AgentConfig,
    tls: Arc<Tls>,
    InitOptions { app, admin }: InitOptions,
) -> Result<BootstrapOutcome, InitError> {
    crate::state::volume::repair_modes(config);
    crate::state::owner::check(&config.host())?;
    let options = engine_options(config);
    let Some(_lock) = options.clear_for_init()? else {
        return Ok(BootstrapOutcome::Skipped("the data directory is not empty".to_owned()));
    };
    let postgres = Postgres::new(options)?;
    let _fresh = tls.keep_fresh();
    let mut logged = String::new();
    loop {
        let declared = declared::fetch_declaration(config, Arc::clone(&tls)).await;
        match declared.map_or_else(BootstrapDecision::Wait, |it| {
            decide_bootstrap(config.instance.as_str(), &it)
        }) {
            BootstrapDecision::Make => break,
            BootstrapDecision::Skip(why) => return Ok(BootstrapOutcome::Skipped(why)),
            BootstrapDecision::Wait(why) if why == logged => {}
            BootstrapDecision::Wait(why) => {
                tracing::info!(
                    why,
                    "cannot tell yet whether the service is new and needs initdb; waiting"
                );
                logged = why;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    // The decision stays valid, because the coordinators grant the first primary role only after
    // this instance's agent has reported.
    let users = InitialUsers {
        app: app.map(|(user, password, database)| (user, Secret::of(&password), database)),
        admin: admin.map(|(user, password)| (user, Secret::of(&password))),
    };
    postgres.init_with_users(&role_passwords(config, &postgres).await?, &users).await?;
    Ok(BootstrapOutcome::Made)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict for `a` in a new service whose other instance has reported no data.
    fn verdict(change: impl FnOnce(&mut DeclarationStatus, &mut v1::Role)) -> BootstrapDecision {
        let spec =
            |name: &str| v1::InstanceSpec { name: name.into(), priority: 1, ..Default::default() };
        let instances = vec![spec("a"), spec("b")];
        let mut declared = DeclarationStatus {
            is_service_declared: true,
            is_instance_declared: true,
            is_new: true,
            instances,
            ..DeclarationStatus::default()
        };
        let other = v1::RoleInstance { instance: "b".into(), live: true, ..Default::default() };
        let mut role = v1::Role { instances: vec![other], ..Default::default() };
        change(&mut declared, &mut role);
        decide_bootstrap("a", &DeclarationStatus { role: Some(role), ..declared })
    }

    #[test]
    fn only_the_first_instance_of_a_service_without_a_past_makes_a_database() {
        assert_eq!(verdict(|_, _| {}), BootstrapDecision::Make);
        for skipped in [
            verdict(|it, _| it.is_new = false),
            verdict(|it, _| it.has_source = true),
            verdict(|_, role| role.holder = "a".into()),
            verdict(|_, role| role.instances[0].data = Some(v1::DataIdentity::default())),
            verdict(|it, _| it.instances.reverse()),
            verdict(|it, _| it.instances[0].priority = 0),
        ] {
            assert!(matches!(skipped, BootstrapDecision::Skip(_)), "{skipped:?}");
        }
    }

    #[test]
    fn silence_is_no_sign_of_a_new_service() {
        for waiting in [
            verdict(|it, _| *it = DeclarationStatus::default()),
            verdict(|_, role| role.instances.clear()),
            verdict(|_, role| role.instances[0].live = false),
        ] {
            assert!(matches!(waiting, BootstrapDecision::Wait(_)), "{waiting:?}");
        }
    }
}
