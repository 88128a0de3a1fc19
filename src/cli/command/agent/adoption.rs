//! Implements `regent agent adopt`, which puts an existing PostgreSQL server under Regent's
//! management, and `regent agent release`, which turns it back into an ordinary server.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use regent_agent::{AdoptOptions, Adoption, AgentConfig, Ask};
use serde_json::json;

use super::{AdoptArgs, ReleaseArgs, load_tls, read_config};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

pub(super) async fn adopt(context: &CommandContext, args: AdoptArgs) -> CliResult {
    let config = read_config(&args.config)?;
    let options = AdoptOptions {
        choices: Ask {
            superuser: args.superuser,
            config_file: args.config_file,
            replace_access: args.replace_access,
        },
        apply: args.yes,
        prepare: args.prepare,
        interrupt: args.interrupt,
        replace_certificate: args.replace_certificate,
        caller_masks_units: args.caller_masks_units,
        stop_timeout: args.stop_within,
        on_wait: report_wait,
    };
    let failed = |error| {
        CliError::refused(
            "the adoption failed; the replaced files are saved in state_dir. Run the same \
             command again to continue from where it stopped",
        )
        .caused_by(error)
    };
    let adoption =
        regent_agent::adopt(&config, load_tls(&config)?, &options).await.map_err(failed)?;
    let inspection = &adoption.inventory;
    let value = json!({
        "data_dir": config.postgres.data_dir,
        "system_identifier": inspection.system_identifier,
        "version": inspection.version,
        "pid": inspection.running.as_ref().map(|running| running.pid),
        "standby": inspection.is_standby,
        "obstacles": inspection.obstacles,
        "replaced": inspection.replaced,
        "notes": inspection.notes,
        "dropped_slots": adoption.slots.dropped,
        "deferred_slots": adoption.slots.deferred,
        "adopted": adoption.done,
        "prepared": adoption.prepared,
        "stopped_ms": adoption.stopped_for.map(|time| time.as_millis()),
    });
    let text = adoption_text(&config, &adoption, &args.config);
    match (args.caller_masks_units && args.yes, inspection.obstacles.is_empty()) {
        (true, true) => println!("{}", adoption.units_to_mask.join(" ")),
        (true, false) => eprintln!("{text}"),
        (false, _) => context.out.print(|| value, || text),
    }
    if inspection.obstacles.is_empty() {
        return Ok(());
    }
    Err(CliError::refused(
        "cannot adopt this server, so nothing was changed; fix the obstacles listed above",
    ))
}

/// Tells the operator why the adoption waits, once every few seconds.
fn report_wait(remaining: Duration) {
    const INTERVAL_S: u64 = 3;
    static LAST_INTERVAL: AtomicU64 = AtomicU64::new(u64::MAX);
    let seconds = remaining.as_secs() + 1;
    if LAST_INTERVAL.swap(seconds / INTERVAL_S, Ordering::Relaxed) != seconds / INTERVAL_S {
        eprintln!("waiting up to {seconds} s for this standby to replay the roles of --prepare");
    }
}

/// Describes for the operator what the adoption found and did.
fn adoption_text(config: &AgentConfig, adoption: &Adoption, file: &Path) -> String {
    let inspection = &adoption.inventory;
    let role = if inspection.is_standby { "standby" } else { "primary" };
    let how = match &inspection.running {
        Some(running) => format!("is running (PID {})", running.pid),
        None => "is stopped".to_owned(),
    };
    let mut text = format!(
        "{}: PostgreSQL {}, system identifier {}, a {role} that {how}\n",
        config.postgres.data_dir.display(),
        inspection.version,
        inspection.system_identifier
    );
    for (title, lines) in [
        ("obstacle", &inspection.obstacles),
        ("replaced", &inspection.replaced),
        ("note", &inspection.notes),
    ] {
        for line in lines {
            text += &format!("{title}: {line}\n");
        }
    }
    let (dropped, deferred) =
        (adoption.slots.dropped.join(", "), adoption.slots.deferred.join(", "));
    if !dropped.is_empty() {
        text += &format!("dropped: the replication slots {dropped}\n");
    }
    if !deferred.is_empty() {
        text += &format!(
            "note: the agent will drop the replication slots {deferred} as soon as no server uses \
             or needs them\n"
        );
    }
    let start = format!("`regent agent --config {}`", file.display());
    text += &match (adoption.done, adoption.stopped_for) {
        (true, Some(time)) => {
            format!(
                "adopted; PostgreSQL has been stopped for {} ms, so run {start} now",
                time.as_millis()
            )
        }
        (true, None) => format!("adopted, and closed to clients; start it with {start}"),
        (false, _) if adoption.prepared => {
            let passfile = config.postgres.passfile.display().to_string();
            format!(
                "prepared; the primary keeps running. Copy {passfile} to the standbys' hosts, \
                 then adopt the standbys"
            )
        }
        (false, _) if !inspection.obstacles.is_empty() => "nothing was changed".to_owned(),
        (false, _) => "nothing was changed; add --yes to adopt the server".to_owned(),
    };
    text
}

pub(super) async fn release(context: &CommandContext, args: ReleaseArgs) -> CliResult {
    let config = read_config(&args.config)?;
    let tls = load_tls(&config)?;
    let program = std::env::current_exe()
        .or_internal(|| "cannot find the path of the regent executable".to_owned())?;
    let failed =
        |error| CliError::refused("the release failed, and may be partly done").caused_by(error);
    let release = regent_agent::release(&config, tls, program, args.yes, args.stop_within);
    let release = release.await.map_err(failed)?;
    let (dir, service) = (config.postgres.data_dir.display().to_string(), &config.service);
    let config_notes = release.config.iter().flat_map(|it| &it.notes);
    let notes = Vec::from_iter(release.notes.iter().chain(config_notes));
    let value = json!({
        "data_dir": dir,
        "obstacles": release.obstacles,
        "standby": release.is_standby,
        "stopped": release.stopped,
        "released": release.done,
        "config_file": release.config.as_ref().map(|it| &it.config_file),
        "hba_file": release.config.as_ref().map(|it| &it.hba_file),
        "notes": notes,
    });
    let role = if release.is_standby { "standby" } else { "primary" };
    let summary = match (&release.config, release.stopped) {
        _ if !release.obstacles.is_empty() => {
            let lines = release.obstacles.iter().map(|line| format!("obstacle: {line}"));
            lines.collect::<Vec<_>>().join("\n")
        }
        (Some(files), _) => format!(
            "{dir} is an ordinary {role} now; Regent no longer manages it, so start it yourself\n\
             settings: {}\naccess rules: {}",
            files.config_file.display(),
            files.hba_file.display(),
        ),
        (None, stopped) if release.is_service_deleted => format!(
            "{dir} would {}become an ordinary {role}; add --yes to release it",
            if stopped { "" } else { "be stopped, and " }
        ),
        (None, true) => format!(
            "{dir} ({role}) is stopped and closed to clients; delete the service {service}, \
             then run this command again with --yes to allow client logins"
        ),
        (None, false) => format!("{dir} ({role}) would be stopped; add --yes to stop it"),
    };
    let text = notes.iter().fold(summary, |text, line| format!("{text}\nnote: {line}"));
    context.out.print(|| value, || text);
    if release.obstacles.is_empty() {
        return Ok(());
    }
    Err(CliError::refused(
        "cannot release this instance, so nothing was changed; fix the obstacles listed above",
    ))
}
