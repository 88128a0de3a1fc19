//! The settings that the service declares for this instance: puts them in force, and reports what waits for a
//! restart or is refused.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_core::spec::Setting;
use regent_engine::{DeclaredSettings, Pending, ServerProcess, Settings};
use regent_rpc::client::AgentSender;
use regent_rpc::convert::upkeep::{SettingsCheck, SettingsChecked};
use tokio::sync::{mpsc, watch};

use crate::guard::Guard;
use crate::host_rules::{HostRules, Prepared, Secrets};
use crate::report::Report;

/// Whether the server has what is declared is looked at this often, and soon after a change.
const LOOK: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_millis(300);
/// A busy server may reload late, and the leader chooses the order of a restart by what is reported.
const LOOKS_AFTER_CHANGE: u32 = 3;
const WITHIN: Duration = Duration::from_secs(2);

/// Keeps the declared settings in force while the agent runs. `is_written` turns true after the first try.
pub async fn keep(
    engine: Arc<dyn Settings>,
    guard: Guard,
    host: HostRules,
    mut wanted: watch::Receiver<Option<DeclaredSettings>>,
    is_written: watch::Sender<bool>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let (mut rules, mut again, mut secrets) = (None, 0_u32, Secrets::default());
    loop {
        let settings = wanted.borrow_and_update().clone();
        if let Some(settings) = settings {
            // Each look reads the secrets again, so a changed file needs no command.
            let prepared = prepare(&host, settings).await;
            secrets.extend(prepared.secrets);
            let access = prepared.settings.as_ref().and_then(|it| it.access.clone());
            let of_server = match prepared.settings {
                Some(settings) => declare(engine.as_ref(), &guard, settings).await,
                None => Some("the previous settings remain in effect".to_owned()),
            };
            is_written.send_replace(true);
            let is_taken = of_server.is_none();
            let of_host =
                prepared.refused.iter().map(|(name, why)| format!("postgresql.{name}: {why}"));
            let problems: Vec<_> = of_host.chain(of_server).collect();
            let problem = (!problems.is_empty()).then(|| secrets.scrub(&problems.join("; ")));
            let differ = Report::Condition(ConditionKind::SettingsDiffer, problem);
            if reports.send(differ).is_err() {
                return;
            }
            if is_taken && rules.as_ref().is_some_and(|known| *known != access) {
                let _ = reports.send(Report::AccessChanged);
            }
            if is_taken {
                rules = Some(access);
            }
        }
        tokio::time::sleep(SOON).await;
        if let Ok(mut pending) = engine.pending(WITHIN).await {
            for Pending { name, now, then, .. } in &mut pending {
                let shown = |value: &str| secrets.scrub(&Setting::Parameter(name).hide(value));
                (*now, *then) = (shown(now), shown(then));
            }
            if reports.send(Report::Pending(pending)).is_err() {
                return;
            }
        }
        if let Ok(found) = engine.overridden().await {
            let detail = overridden_text(&found).map(|text| secrets.scrub(&text));
            let _ = reports.send(Report::Condition(ConditionKind::SettingOverridden, detail));
        }
        again = again.saturating_sub(1);
        let rest = if again > 0 { Duration::ZERO } else { LOOK };
        tokio::select! {
            changed = wanted.changed() => match changed {
                Ok(()) => again = LOOKS_AFTER_CHANGE,
                Err(_) => return,
            },
            () = tokio::time::sleep(rest) => {}
        }
    }
}

/// Reads the secrets beside the agent's loop, because a disk may stall.
async fn prepare(host: &HostRules, settings: DeclaredSettings) -> Prepared {
    let host = host.clone();
    regent_tasks::spawn_blocking(move || host.prepare(settings)).await.unwrap_or_default()
}

/// Why the declared settings are not in force; `None`: they are.
async fn declare(
    engine: &dyn Settings,
    guard: &Guard,
    settings: DeclaredSettings,
) -> Option<String> {
    let postmaster: Option<&dyn ServerProcess> =
        if guard.is_running() { Some(guard) } else { None };
    match engine.declare(settings, postmaster).await {
        Ok(refused) if refused.is_empty() => None,
        Ok(refused) => {
            let all = refused.iter().map(|(name, why)| format!("postgresql.{name}: {why}"));
            Some(format!("PostgreSQL refuses {}", all.collect::<Vec<_>>().join("; ")))
        }
        Err(error) => Some(format!("cannot apply the declared settings: {error}")),
    }
}

/// The names come first, because the nodes show only the beginning of a long sentence.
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

/// What waits for a restart, in a sentence.
pub fn pending_text(pending: &[Pending]) -> Option<String> {
    let all: Vec<String> = pending.iter().map(Pending::to_string).collect();
    (!all.is_empty()).then(|| format!("{}: run `regent restart` to apply", all.join("; ")))
}

/// Judges settings by the host's rules and by PostgreSQL, and answers.
pub async fn answer(
    engine: Arc<dyn Settings>,
    host: HostRules,
    sender: AgentSender,
    check: SettingsCheck,
) {
    let SettingsCheck { number, parameters, access, ident } = check;
    let Prepared { settings, refused, secrets } =
        prepare(&host, DeclaredSettings { parameters, access, ident }).await;
    let judged = match settings.filter(|_| refused.is_empty()) {
        Some(settings) => engine.judge_settings(&settings).await,
        None => Ok(refused),
    };
    let answer = match judged {
        Ok(problems) => {
            let problems = problems.into_iter().map(|(field, why)| (field, secrets.scrub(&why)));
            SettingsChecked { number, problems: problems.collect(), unchecked: String::new() }
        }
        Err(error) => SettingsChecked {
            number,
            unchecked: secrets.scrub(&error.to_string()),
            ..Default::default()
        },
    };
    if sender.checked(answer).is_err() {
        tracing::debug!(
            "the connection to the coordinator was lost before the settings were checked"
        );
    }
}
