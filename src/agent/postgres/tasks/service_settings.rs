//! Applies the PostgreSQL settings that the service declares for this instance, and reports those
//! that are refused or need a restart.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_core::spec::SettingQuotingContext;
use regent_engine::{DeclaredSettings, PendingRestartSetting, ServerProcess, ServerSettings};
use regent_rpc::client::AgentSender;
use regent_rpc::convert::maintenance::{SettingsCheck, SettingsCheckResult};
use tokio::sync::{mpsc, watch};

use crate::config::host_rules::{HostRules, KnownSecrets, ResolvedSettings};
use crate::guard::FencerHandle;
use crate::report::TaskReport;

/// Interval between checks that the server has the declared settings. After a change, the checks
/// run sooner.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RELOAD_SETTLE_DELAY: Duration = Duration::from_millis(300);
/// Number of quick checks after a change. A busy server may reload late, and the Raft leader orders
/// restarts by the reported settings.
const CHECKS_AFTER_CHANGE: u32 = 3;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the declared settings applied while the agent runs. `is_written` becomes true after the
/// first attempt.
pub async fn reconcile_settings(
    engine: Arc<dyn ServerSettings>,
    guard: FencerHandle,
    host: HostRules,
    mut declared_settings: watch::Receiver<Option<DeclaredSettings>>,
    is_written: watch::Sender<bool>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (mut rules, mut again, mut secrets) = (None, 0_u32, KnownSecrets::default());
    loop {
        let settings = declared_settings.borrow_and_update().clone();
        if let Some(settings) = settings {
            // Secrets are reread each time, so a changed file takes effect without a command.
            let prepared = prepare(&host, settings).await;
            secrets.extend(prepared.secrets);
            let access = prepared.settings.as_ref().and_then(|it| it.access.clone());
            let of_server = match prepared.settings {
                Some(settings) => apply_declared(engine.as_ref(), &guard, settings).await,
                None => Some("the previous settings remain in effect".to_owned()),
            };
            is_written.send_replace(true);
            let is_taken = of_server.is_none();
            let of_host =
                prepared.refused.iter().map(|(name, why)| format!("postgresql.{name}: {why}"));
            let problems: Vec<_> = of_host.chain(of_server).collect();
            let problem = (!problems.is_empty()).then(|| secrets.scrub(&problems.join("; ")));
            let differ = TaskReport::Condition(ConditionKind::SettingsDiffer, problem);
            if reports.send(differ).is_err() {
                return;
            }
            if is_taken && rules.as_ref().is_some_and(|known| *known != access) {
                let _ = reports.send(TaskReport::AccessChanged);
            }
            if is_taken {
                rules = Some(access);
            }
        }
        tokio::time::sleep(RELOAD_SETTLE_DELAY).await;
        if let Ok(mut pending) = engine.pending(QUERY_TIMEOUT).await {
            for PendingRestartSetting { name, current_value, value_after_restart, .. } in
                &mut pending
            {
                let shown = |value: &str| {
                    secrets.scrub(&SettingQuotingContext::Parameter(name).hide_secrets(value))
                };
                (*current_value, *value_after_restart) =
                    (shown(current_value), shown(value_after_restart));
            }
            if reports.send(TaskReport::Pending(pending)).is_err() {
                return;
            }
        }
        if let Ok(found) = engine.overridden().await {
            let detail = overridden_text(&found).map(|text| secrets.scrub(&text));
            let _ = reports.send(TaskReport::Condition(ConditionKind::SettingOverridden, detail));
        }
        again = again.saturating_sub(1);
        let rest = if again > 0 { Duration::ZERO } else { CHECK_INTERVAL };
        tokio::select! {
            changed = declared_settings.changed() => match changed {
                Ok(()) => again = CHECKS_AFTER_CHANGE,
                Err(_) => return,
            },
            () = tokio::time::sleep(rest) => {}
        }
    }
}

/// Applies the host's rules and reads the secrets. It runs on a blocking thread, because a disk may
/// stall.
async fn prepare(host: &HostRules, settings: DeclaredSettings) -> ResolvedSettings {
    let host = host.clone();
    regent_tasks::spawn_blocking(move || host.resolve_settings(settings)).await.unwrap_or_default()
}

/// Applies the declared settings. Returns the reason if they did not take effect.
async fn apply_declared(
    engine: &dyn ServerSettings,
    guard: &FencerHandle,
    settings: DeclaredSettings,
) -> Option<String> {
    let postmaster: Option<&dyn ServerProcess> =
        if guard.is_server_running() { Some(guard) } else { None };
    match engine.declare(settings, postmaster).await {
        Ok(refused) if refused.is_empty() => None,
        Ok(refused) => {
            let all = refused.iter().map(|(name, why)| format!("postgresql.{name}: {why}"));
            Some(format!("PostgreSQL refuses {}", all.collect::<Vec<_>>().join("; ")))
        }
        Err(error) => Some(format!("cannot apply the declared settings: {error}")),
    }
}

/// Describes the overridden settings. Their names come first, because the coordinators truncate
/// long messages.
fn overridden_text(found: &[(String, String)]) -> Option<String> {
    let (names, sentences): (Vec<_>, Vec<_>) = found.iter().cloned().unzip();
    match sentences.as_slice() {
        [] => None,
        [one] => Some(one.clone()),
        all => Some(format!(
            "{} (`regent agent --check` shows all reasons): {}",
            names.join(", "),
            all.join("; ")
        )),
    }
}

/// Describes the settings that need a restart. `None` if there are none.
pub fn describe_pending_restart(pending: &[PendingRestartSetting]) -> Option<String> {
    let all: Vec<String> = pending.iter().map(PendingRestartSetting::to_string).collect();
    (!all.is_empty()).then(|| format!("{}: run `regent restart` to apply", all.join("; ")))
}

/// Validates proposed settings against the host's rules and PostgreSQL, and sends the result to the
/// coordinator.
pub async fn answer_settings_check(
    engine: Arc<dyn ServerSettings>,
    host: HostRules,
    sender: AgentSender,
    check: SettingsCheck,
) {
    let SettingsCheck { number, parameters, access, ident } = check;
    let ResolvedSettings { settings, refused, secrets } =
        prepare(&host, DeclaredSettings { parameters, access, ident }).await;
    let judged = match settings.filter(|_| refused.is_empty()) {
        Some(settings) => engine.judge_settings(&settings).await,
        None => Ok(refused),
    };
    let answer = match judged {
        Ok(problems) => {
            let problems = problems.into_iter().map(|(field, why)| (field, secrets.scrub(&why)));
            SettingsCheckResult { number, problems: problems.collect(), unchecked: String::new() }
        }
        Err(error) => SettingsCheckResult {
            number,
            unchecked: secrets.scrub(&error.to_string()),
            ..Default::default()
        },
    };
    if sender.send_settings_check(answer).is_err() {
        tracing::debug!(
            "the connection to the coordinator was lost before the settings were checked"
        );
    }
}
