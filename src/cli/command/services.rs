//! `regent services`: declares, lists, shows, watches and deletes services, and lifts their
//! quarantine.

use std::ops::ControlFlow;

use regent_core::decide::roles::verdict::AGENT_UNRESPONSIVE_AFTER;
use regent_core::reason;
use regent_core::reply::Rejection;
use regent_rpc::convert::maintenance::settings_from_proto;
use regent_rpc::convert::pairs::pair_spec_from_proto;
use regent_rpc::convert::status::command_rejected;
use regent_rpc::convert::topology::spec_from_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::watch_services_response::Event;
use serde_json::{Value, json};

pub use super::apply::ServicesApplyArgs;
use super::apply::{apply, revision_precondition};
use super::election::ReadOptions;
use super::{pairs, role_change};
use crate::connect::{ClusterClient, error_from_status};
use crate::context::CommandContext;
use crate::declare::{self, Declaration};
use crate::error::{CliError, CliErrorKind, CliResult, ErrorContext as _};
use crate::follow::{WatchResumePosition, WatchStreamEvent, follow_watch_stream};
use crate::render::diff;
use crate::render::table::TextTable;
use crate::render::{OutputFormat, json, role, text};

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum ServicesCommand {
    /// Create or change a service from its declaration (a TOML file)
    #[command(after_help = "\
Examples:
  regent services template > orders.toml
  regent services apply -f orders.toml --dry-run
  regent services apply -f orders.toml
  regent services apply -f orders.toml --expect-revision 1043
  regent services apply -f services/ --dry-run --exit-code

Every file is validated completely before anything is sent to the coordinators. Each error shows
the line, the key and how to fix it.
")]
    Apply(ServicesApplyArgs),
    /// List services
    List {
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Show one service; `-o toml` prints its declaration as a file that you can apply again
    Show {
        /// Name of the service
        name: String,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Delete a service from Regent. This does not stop its PostgreSQL servers
    Delete {
        /// Name of the service
        name: String,
        /// Delete the service only if it is still at this revision number, that is, nobody has
        /// changed it since
        #[arg(long, value_name = "N")]
        expect_revision: Option<u64>,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Print every change of one service, or of all services, as it happens
    Watch {
        /// Name of the service; default: all
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
    },
    /// Let Regent manage a quarantined service again, after you have investigated the cause
    #[command(name = "unquarantine", alias = "release")]
    Release {
        /// Name of the service
        name: String,
        /// Why it is safe to lift the quarantine; recorded in the audit log
        #[arg(long)]
        reason: String,
    },
    /// Print an example declaration, with a comment on each key
    Template,
}

/// Runs a subcommand of `regent services`.
pub async fn run(context: &CommandContext, verb: ServicesCommand) -> CliResult {
    match verb {
        ServicesCommand::Apply(args) => apply(context, args).await,
        ServicesCommand::List { read } => list(context, read).await,
        ServicesCommand::Show { name, read } => show(context, name, read).await,
        ServicesCommand::Delete { name, yes: false, .. } => {
            Err(CliError::usage(format!("service {name:?} was not deleted"))
                .with_cause_text(
                    "the deletion needs confirmation, because Regent will no longer monitor the \
                     service or fail it over",
                )
                .hint("add --yes to confirm"))
        }
        ServicesCommand::Delete { name, expect_revision, .. } => {
            delete(context, name, expect_revision).await
        }
        ServicesCommand::Watch { name } => watch(context, name).await,
        ServicesCommand::Release { name, reason } => lift_quarantine(context, name, reason).await,
        ServicesCommand::Template => {
            print!("{}", declare::TEMPLATE);
            Ok(())
        }
    }
}

/// Fetches all services.
///
/// # Errors
/// Fails if no coordinator responds.
pub async fn fetch_all(
    cluster: &ClusterClient,
    read: &ReadOptions,
) -> CliResult<v1::ListServicesResponse> {
    let request = v1::ListServicesRequest { read: read.to_wire(), after: String::new() };
    cluster.list_all_pages("list the services", method::LIST_SERVICES, request).await
}

async fn list(context: &CommandContext, read: ReadOptions) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let answer = fetch_all(&cluster, &read).await?;
    context.out.table(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "services": answer.services.iter().map(json::service).collect::<Vec<_>>(),
            })
        },
        || {
            let mut table = TextTable::new([
                "service",
                "mode",
                "topology",
                "instances",
                "life",
                "changed",
                "note",
            ])
            .fit_to_screen();
            for row in &answer.services {
                let spec = row.spec.clone().unwrap_or_default();
                let policy = spec.policy.clone().unwrap_or_default();
                table.row([
                    spec.name.clone(),
                    text::kebab_case(policy.mode().as_str_name()),
                    text::kebab_case(spec.topology().as_str_name()),
                    spec.instances.len().to_string(),
                    row.life.clone(),
                    row.changed.to_string(),
                    row.quarantine
                        .as_ref()
                        .map(|q| format!("QUARANTINED: {}", q.why))
                        .unwrap_or_default(),
                ]);
            }
            table
        },
    );
    Ok(())
}

async fn show(context: &CommandContext, name: String, read: ReadOptions) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::GetServiceRequest { name: name.clone(), read: read.to_wire() };
    let what = format!("show service {name:?}");
    let answer = cluster.call(&what, method::GET_SERVICE, &request).await?;
    let unreadable = || format!("the declaration of {name} cannot be read");
    let Some(row) = answer.service else {
        if let pairs @ [pair] = &pairs::find(&cluster, &name, read.to_wire()).await[..] {
            if context.out.format == OutputFormat::Toml {
                let spec = pair_spec_from_proto(pair.spec.clone().unwrap_or_default())
                    .or_internal(unreadable)?;
                context.out.print_verbatim(Value::default, || declare::writer::pair_toml(&spec));
                return Ok(());
            }
            pairs::show::print_pairs(context, pairs);
            return Ok(());
        }
        return Err(CliError::refused(format!("cannot {what}"))
            .with_cause_text("there is no such service")
            .hint("`regent services list` lists the existing services"));
    };
    if context.out.format == OutputFormat::Toml {
        let spec = spec_from_proto(row.spec.unwrap_or_default()).or_internal(unreadable)?;
        let settings =
            settings_from_proto(row.settings.unwrap_or_default()).or_internal(unreadable)?;
        context.out.print_verbatim(Value::default, || {
            declare::writer::service(&Declaration { spec, settings })
        });
        // The note is a TOML comment, because a terminal such as that of `kubectl exec -t` mixes
        // stderr into the redirected file.
        context.out.note(&format!("# {name} is at revision {}", row.changed));
        return Ok(());
    }
    let roles = role_change::try_fetch_roles(&cluster, &name, &read).await.unwrap_or_default();
    context.out.print(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "service": json::service(&row),
                "role": roles.first().map(role::role_json),
            })
        },
        || match roles.as_slice() {
            [] => as_text(&row),
            roles => format!("{}\n{}", as_text(&row), role::roles_table(roles)),
        },
    );
    Ok(())
}

fn as_text(row: &v1::Service) -> String {
    let value = json::service(row);
    let mut head = TextTable::pairs();
    for key in ["name", "description", "engine", "topology", "life"] {
        head.pair(key, value[key].as_str().unwrap_or_default());
    }
    head.pair("changed", row.changed);
    if let Some(quarantine) = &row.quarantine {
        head.pair(
            "QUARANTINED",
            format!("since revision {}: {}", quarantine.since, quarantine.why),
        );
    }
    if let Some(policy) = value["policy"].as_object() {
        for (key, value) in policy {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            head.pair(&format!("policy.{key}"), text);
        }
    }
    let mut instances =
        TextTable::new(["instance", "address", "where", "priority"]).fit_to_screen();
    for instance in row.spec.iter().flat_map(|spec| &spec.instances) {
        instances.row([
            instance.name.clone(),
            instance.address.clone(),
            text::locality(&instance.locality),
            instance.priority.to_string(),
        ]);
    }
    for (path, text) in settings_lines(&value["postgresql"]) {
        head.pair(&path, text);
    }
    if let Some(work) = &row.work {
        let end = match (&*work.end, &*work.waits_for) {
            ("", "") => "in progress".to_owned(),
            ("", why) => format!("waits ({why})"),
            (end, _) => end.to_owned(),
        };
        let (kind, done) = (text::kebab_case(work.kind().as_str_name()), work.done.len());
        let of = work.instances.len();
        head.pair("work", format!("{kind} {}: {end}, {done} of {of} instances", work.id));
    }
    if row.partitions.is_empty() {
        return format!("{head}\n{instances}");
    }
    let mut partitions = TextTable::new(["partition", "owner", "epoch", "changed"]);
    for partition in &row.partitions {
        partitions.row([
            partition.name.clone(),
            partition.owner.clone(),
            partition.epoch.as_ref().map(text::epoch).unwrap_or_default(),
            partition.changed.to_string(),
        ]);
    }
    format!("{head}\n{instances}\n{partitions}")
}

/// Flattens the PostgreSQL settings into pairs of key path and value, one for each output line.
fn settings_lines(settings: &Value) -> Vec<(String, String)> {
    let nothing = json!({});
    let all = diff::compare_services(&nothing, &json!({ "postgresql": settings }));
    all.into_iter().map(|it| (it.field, it.to)).collect()
}

async fn delete(context: &CommandContext, name: String, expect_revision: Option<u64>) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    if !name.is_empty() && !pairs::find(&cluster, &name, None).await.is_empty() {
        return pairs::declared::delete(
            context,
            &cluster,
            name,
            revision_precondition(expect_revision),
        )
        .await;
    }
    let what = format!("delete service {name:?}");
    let holder = check_primary_before_delete(&cluster, &name, &what).await?;
    let request = v1::DeleteServiceRequest {
        request: cluster.next_request_id(),
        name: name.clone(),
        expect: revision_precondition(expect_revision),
    };
    let answer = cluster.call_write(&what, method::DELETE_SERVICE, &request).await?;
    let result = || json!({ "deleted": name, "stamp": json::response_stamp(&answer.stamp) });
    context.out.print(result, || format!("{name} is deleted"));
    if let Some(holder) = holder {
        context.out.note(&format!(
            "Deleting a service does not stop its servers. Check that {holder} has stopped before \
             you make another server primary."
        ));
    }
    Ok(())
}

/// Returns the primary of a service that is about to be deleted, if it has one. Fails while a
/// standby still streams from that primary: even with an expired lease, it may still accept writes
/// in failsafe mode.
async fn check_primary_before_delete(
    cluster: &ClusterClient,
    service: &str,
    what: &str,
) -> CliResult<Option<String>> {
    let request = v1::ExplainRequest { service: service.to_owned() };
    let seen = match cluster.call(what, method::EXPLAIN, &request).await {
        Ok(seen) => seen,
        // The delete request reports its own error for an unknown service, an invalid name or a
        // missing permission.
        Err(error) if matches!(error.kind, CliErrorKind::Refused | CliErrorKind::Usage) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let Some(role) = seen.role.filter(|role| !role.holder.is_empty()) else { return Ok(None) };
    let streams = |one: &&v1::InstanceView| {
        let fact = one.fact.as_ref();
        let fact =
            fact.filter(|it| it.lost_ms.is_none() && it.age_ms <= AGENT_UNRESPONSIVE_AFTER.as_ms());
        let receiver = fact.and_then(|it| it.observation.as_ref()?.receiver.as_ref());
        receiver.is_some_and(|it| it.streams && it.from == role.holder)
    };
    let Some(standby) = seen.instances.iter().find(streams) else { return Ok(Some(role.holder)) };
    if role.lapsed.is_empty() {
        // Report the rejection that the coordinators would return. Sending the request instead is
        // unsafe, because the lease could expire before it arrives.
        let by = reason!(lease_held, holder = role.holder);
        let in_use = Rejection::InUse { what: "service".to_owned(), name: service.to_owned(), by };
        return Err(error_from_status(what, "the coordinators", &command_rejected(&in_use)));
    }
    Err(CliError::refused(format!(
        "the lease of {} has expired, but it is still running and streaming to {}, so it may still \
         accept writes",
        role.holder, standby.instance
    ))
    .hint("stop the primary first: see \"Release a service\" in docs/postgres-adopt.md"))
}

async fn lift_quarantine(context: &CommandContext, name: String, reason: String) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::ReleaseQuarantineRequest {
        request: cluster.next_request_id(),
        service: name.clone(),
        reason,
    };
    let answer = cluster
        .call_write(
            &format!("lift the quarantine of {name:?}"),
            method::RELEASE_QUARANTINE,
            &request,
        )
        .await?;
    let result = || json!({ "released": name, "stamp": json::response_stamp(&answer.stamp) });
    context.out.print(result, || format!("{name} is no longer quarantined"));
    Ok(())
}

async fn watch(context: &CommandContext, name: String) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let watch = follow_watch_stream(
        &cluster,
        "watch services",
        |channel, from| {
            let request = v1::WatchServicesRequest { name: name.clone(), from: Some(from) };
            method::WATCH_SERVICES.open(channel, &request)
        },
        |message: &v1::WatchServicesResponse| match &message.event {
            Some(Event::Change(change)) => WatchResumePosition::Change(change.revision),
            Some(Event::SnapshotEnd(stamp)) => WatchResumePosition::SnapshotEnd(*stamp),
            Some(Event::Bookmark(stamp)) => WatchResumePosition::Bookmark(*stamp),
            None => WatchResumePosition::None,
        },
        |step| {
            match step {
                WatchStreamEvent::Begin { why } if !why.is_empty() => {
                    let text = format!("the watch restarts from the current state: {why}");
                    context.out.print(|| json!({ "event": "restarted", "why": why }), || text);
                }
                WatchStreamEvent::Message(
                    v1::WatchServicesResponse { event: Some(Event::Change(change)) },
                    snapshot,
                ) => {
                    print_change(context, &change, snapshot);
                }
                WatchStreamEvent::Begin { .. } | WatchStreamEvent::Message(..) => {}
            }
            Ok(ControlFlow::Continue(()))
        },
    );
    tokio::select! {
        result = watch => result,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

fn print_change(context: &CommandContext, change: &v1::ServiceChange, snapshot: bool) {
    // A snapshot row has no revision of its own, so show the revision of the service's last change.
    let changed = change.service.as_ref().map_or(0, |row| row.changed);
    let revision = if change.revision == 0 { changed } else { change.revision };
    context.out.print(
        || {
            json!({
                "event": if snapshot { "snapshot" } else { "change" },
                "revision": revision,
                "name": change.name,
                "service": change.service.as_ref().map(json::service),
            })
        },
        || {
            let mark = if snapshot { "=" } else { ">" };
            let what = match &change.service {
                None => "deleted".to_owned(),
                Some(row) => match &row.quarantine {
                    Some(quarantine) => format!("QUARANTINED: {}", quarantine.why),
                    None => {
                        let count = row.spec.as_ref().map_or(0, |spec| spec.instances.len());
                        format!("{}, {count} instances", row.life)
                    }
                },
            };
            format!("{mark} r{revision} {}: {what}", change.name)
        },
    );
}
