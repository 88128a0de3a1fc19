//! `regent services ...`: declare, show, watch and delete services.

use std::ops::ControlFlow;
use std::path::PathBuf;

use regent_core::state::version::{DETECTION_LEVEL, DRILLS_LEVEL, REGIONS_LEVEL};
use regent_rpc::convert::page::gets_on;
use regent_rpc::convert::topology;
use regent_rpc::convert::upkeep::settings_out;
use regent_rpc::limits::MAX_ANSWER_BYTES;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::topology_service_client::TopologyServiceClient;
use regent_rpc::pb::v1::watch_services_response::Event;
use serde_json::{Value, json};

use super::declaration::text_of;
use super::election::Read;
use super::{partitions, role_change};
use crate::connect::Cluster;
use crate::context::Context;
use crate::declare::{self, Declaration};
use crate::error::{CliError, Outcome};
use crate::follow::{Mark, Step, follow};
use crate::render::diff::{self, Difference};
use crate::render::table::Table;
use crate::render::{json, role, text};

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Declare a service, or change its declaration
    #[command(after_help = "\
Examples:
  regent services template > orders.toml
  regent services apply -f orders.toml --dry-run
  regent services apply -f orders.toml
  regent services apply -f orders.toml --expect-revision 1043

The file is checked whole before anything is sent; every problem names line, field and fix.
")]
    Apply(Apply),
    /// List services
    List {
        #[command(flatten)]
        read: Read,
    },
    /// Show one service
    Show {
        /// Its name
        name: String,
        #[command(flatten)]
        read: Read,
    },
    /// Delete a service
    Delete {
        /// Its name
        name: String,
        /// Delete it only if the last change was at this revision
        #[arg(long, value_name = "N")]
        expect_revision: Option<u64>,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Show every change of a service, or of all
    Watch {
        /// Name of the service; default: all
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
    },
    /// Let a quarantined service go on, after you looked at it
    Release {
        /// Its name
        name: String,
        /// Reason why it is safe, for the audit chain
        #[arg(long)]
        reason: String,
    },
    /// Print an example of a declaration
    Template,
}

/// Options of `services apply`.
#[derive(Debug, clap::Args)]
pub struct Apply {
    /// The declaration (TOML); `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Say what would change; change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Apply it only if the last change was at this revision; 0: only if there is no such service
    #[arg(long, value_name = "N")]
    pub expect_revision: Option<u64>,
}

/// Runs one of them.
pub async fn run(context: &Context, verb: Verb) -> Outcome {
    match verb {
        Verb::Apply(args) => apply(context, args).await,
        Verb::List { read } => list(context, read).await,
        Verb::Show { name, read } => show(context, name, read).await,
        Verb::Delete { name, yes: false, .. } => {
            Err(CliError::usage(format!("service {name:?} was not deleted"))
                .because("a deleted service is no longer watched over")
                .hint("add --yes if you mean it"))
        }
        Verb::Delete { name, expect_revision, .. } => delete(context, name, expect_revision).await,
        Verb::Watch { name } => watch(context, name).await,
        Verb::Release { name, reason } => release(context, name, reason).await,
        Verb::Template => {
            print!("{}", declare::TEMPLATE);
            Ok(())
        }
    }
}

fn expect(revision: Option<u64>) -> Option<v1::Expect> {
    use v1::expect::Condition;
    let condition = match revision? {
        0 => Condition::Absent(true),
        revision => Condition::Revision(revision),
    };
    Some(v1::Expect { condition: Some(condition) })
}

async fn apply(context: &Context, args: Apply) -> Outcome {
    let (file, text) = (args.file.display().to_string(), text_of(&args.file)?);
    match declare::pair::parse(&file, &text)? {
        Some(pair) => {
            partitions::declared::apply(context, &pair, expect(args.expect_revision), args.dry_run)
                .await
        }
        None => apply_service(context, args, declare::parse(&file, &text)?).await,
    }
}

async fn apply_service(context: &Context, args: Apply, declared: Declaration) -> Outcome {
    let Declaration { spec, settings } = declared;
    for warning in spec.warnings() {
        context.out.note(&format!("warning: {warning}"));
    }
    let cluster = Cluster::open(&context.globals)?;
    if spec.policy.verify.is_some() {
        crate::level::needs_level(&cluster, "policy.verify", spec.policy.level()).await?;
    } else if spec.policy.level() >= DETECTION_LEVEL {
        crate::level::needs_level(&cluster, "detection and check", DETECTION_LEVEL).await?;
    } else if !spec.policy.tags.is_empty() {
        crate::level::needs_level(&cluster, "tags", DRILLS_LEVEL).await?;
    } else if spec.policy.level_to_obey() >= REGIONS_LEVEL {
        crate::level::needs_level(
            &cluster,
            "approvals, read_weights and hold_limit_ms",
            REGIONS_LEVEL,
        )
        .await?;
    }
    let request = v1::ApplyServiceRequest {
        request: cluster.request(),
        spec: Some(topology::spec_out(&spec)),
        expect: expect(args.expect_revision),
        dry_run: args.dry_run,
        settings: Some(settings_out(&settings)),
    };
    let before = present(&cluster, spec.name.as_str()).await;
    let answer = cluster
        .ask(&format!("declare service {}", spec.name), |channel| {
            let request = request.clone();
            async move { TopologyServiceClient::new(channel).apply_service(request).await }
        })
        .await?;
    let changed = answer.changed;
    let after = answer.service.as_ref().map(json::service);
    let differences = match (&before, &after) {
        (Some(before), Some(after)) if changed => diff::services(before, after),
        _ => Vec::new(),
    };
    for difference in differences.iter().filter(|_| !context.out.is_json()) {
        println!("{}", difference.line());
    }
    if !settings.is_empty() && changed && answer.checked_by.is_empty() {
        context.out.note(
            "warning: no agent of the service is connected, so PostgreSQL did not check the settings; \
             `regent explain` shows what it refuses later",
        );
    }
    context.out.value(
        || {
            json!({
                "stamp": json::stamp(&answer.stamp),
                "dry_run": args.dry_run,
                "changed": changed,
                "differences": differences.iter().map(Difference::to_json).collect::<Vec<_>>(),
                "checked_by": answer.checked_by,
                "service": answer.service.as_ref().map(json::service),
            })
        },
        || {
            let revision = answer.service.as_ref().map(|row| row.changed).unwrap_or_default();
            match (args.dry_run, changed) {
                (true, true) => format!("{} would change; nothing was changed", spec.name),
                (true, false) => {
                    format!("{} is declared so already; nothing would change", spec.name)
                }
                (false, true) => format!("{} is declared at revision {revision}", spec.name),
                (false, false) => {
                    format!("{} was declared so already (revision {revision})", spec.name)
                }
            }
        },
    );
    Ok(())
}

/// The service as it is declared now, if it is.
async fn present(cluster: &Cluster, name: &str) -> Option<Value> {
    let request = v1::GetServiceRequest { name: name.to_owned(), read: None };
    let answer = cluster.ask("read the present declaration", |channel| {
        let request = request.clone();
        async move { TopologyServiceClient::new(channel).get_service(request).await }
    });
    answer.await.ok()?.service.as_ref().map(json::service)
}

async fn list_page(
    cluster: &Cluster,
    request: &v1::ListServicesRequest,
) -> Outcome<v1::ListServicesResponse> {
    let ask = |channel| {
        let request = request.clone();
        async move {
            let after = request.after.clone();
            let page = TopologyServiceClient::new(channel)
                .max_decoding_message_size(MAX_ANSWER_BYTES)
                .list_services(request)
                .await?;
            gets_on(&after, page)
        }
    };
    cluster.ask("list the services", ask).await
}

/// All services.
///
/// # Errors
/// No node answered.
pub async fn all(cluster: &Cluster, read: &Read) -> Outcome<v1::ListServicesResponse> {
    let mut request = v1::ListServicesRequest { read: read.to_wire(), after: String::new() };
    let mut answer = list_page(cluster, &request).await?;
    while let (true, Some(last)) = (answer.more, answer.services.last()) {
        request.after = last.spec.as_ref().map_or_else(String::new, |spec| spec.name.clone());
        let page = list_page(cluster, &request).await?;
        answer.services.extend(page.services);
        answer.more = page.more;
    }
    Ok(answer)
}

async fn list(context: &Context, read: Read) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let answer = all(&cluster, &read).await?;
    context.out.table(
        || {
            json!({
                "stamp": json::stamp(&answer.stamp),
                "services": answer.services.iter().map(json::service).collect::<Vec<_>>(),
            })
        },
        || {
            let mut table =
                Table::new(["service", "mode", "topology", "instances", "life", "changed", "note"]);
            for row in &answer.services {
                let spec = row.spec.clone().unwrap_or_default();
                let policy = spec.policy.clone().unwrap_or_default();
                table.row([
                    spec.name.clone(),
                    text::word(policy.mode().as_str_name()),
                    text::word(spec.topology().as_str_name()),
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

async fn show(context: &Context, name: String, read: Read) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let request = v1::GetServiceRequest { name: name.clone(), read: read.to_wire() };
    let what = format!("show service {name:?}");
    let answer = cluster
        .ask(&what, |channel| {
            let request = request.clone();
            async move { TopologyServiceClient::new(channel).get_service(request).await }
        })
        .await?;
    let Some(row) = answer.service else {
        if let pairs @ [_] = &partitions::find(&cluster, &name, read.to_wire()).await[..] {
            partitions::show::pairs(context, pairs);
            return Ok(());
        }
        return Err(CliError::refused(format!("cannot {what}"))
            .because("there is no such service")
            .hint("`regent services list` shows those there are"));
    };
    let roles = role_change::roles(&cluster, &name, &read).await.unwrap_or_default();
    context.out.value(
        || {
            json!({
                "stamp": json::stamp(&answer.stamp),
                "service": json::service(&row),
                "role": roles.first().map(role::role),
            })
        },
        || match roles.as_slice() {
            [] => as_text(&row),
            roles => format!("{}\n{}", as_text(&row), role::roles(roles)),
        },
    );
    Ok(())
}

fn as_text(row: &v1::Service) -> String {
    let value = json::service(row);
    let mut head = Table::pairs();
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
    let mut instances = Table::new(["instance", "address", "where", "priority"]);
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
        let end = if work.end.is_empty() { "under way" } else { &work.end };
        let (kind, done) = (text::word(work.kind().as_str_name()), work.done.len());
        let of = work.instances.len();
        head.pair("work", format!("{kind} {}: {end}, {done} of {of} instances", work.id));
    }
    if row.partitions.is_empty() {
        return format!("{head}\n{instances}");
    }
    let mut partitions = Table::new(["partition", "owner", "epoch", "changed"]);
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

/// The settings, a line each.
fn settings_lines(settings: &Value) -> Vec<(String, String)> {
    let nothing = json!({});
    let all = diff::services(&nothing, &json!({ "postgresql": settings }));
    all.into_iter().map(|it| (it.field, it.to)).collect()
}

async fn delete(context: &Context, name: String, expect_revision: Option<u64>) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    if !name.is_empty() && !partitions::find(&cluster, &name, None).await.is_empty() {
        return partitions::declared::delete(context, &cluster, name, expect(expect_revision))
            .await;
    }
    let request = v1::DeleteServiceRequest {
        request: cluster.request(),
        name: name.clone(),
        expect: expect(expect_revision),
    };
    let answer = cluster
        .ask(&format!("delete service {name:?}"), |channel| {
            let request = request.clone();
            async move { TopologyServiceClient::new(channel).delete_service(request).await }
        })
        .await?;
    let result = || json!({ "deleted": name, "stamp": json::stamp(&answer.stamp) });
    context.out.value(result, || format!("{name} is deleted"));
    Ok(())
}

async fn release(context: &Context, name: String, reason: String) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let request =
        v1::ReleaseQuarantineRequest { request: cluster.request(), service: name.clone(), reason };
    let answer = cluster
        .ask(&format!("release service {name:?}"), |channel| {
            let request = request.clone();
            async move { TopologyServiceClient::new(channel).release_quarantine(request).await }
        })
        .await?;
    let result = || json!({ "released": name, "stamp": json::stamp(&answer.stamp) });
    context.out.value(result, || format!("{name} goes on"));
    Ok(())
}

async fn watch(context: &Context, name: String) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let watch = follow(
        &cluster,
        "watch services",
        |channel, from| {
            let request = v1::WatchServicesRequest { name: name.clone(), from: Some(from) };
            async move { TopologyServiceClient::new(channel).watch_services(request).await }
        },
        |message: &v1::WatchServicesResponse| match &message.event {
            Some(Event::Change(change)) => Mark::Change(change.revision),
            Some(Event::SnapshotEnd(stamp)) => Mark::SnapshotEnd(*stamp),
            Some(Event::Bookmark(stamp)) => Mark::Bookmark(*stamp),
            None => Mark::None,
        },
        |step| {
            match step {
                Step::Begin { why } if !why.is_empty() => {
                    let text = format!("the watch begins anew with a snapshot: {why}");
                    context.out.value(|| json!({ "event": "restarted", "why": why }), || text);
                }
                Step::Message(
                    v1::WatchServicesResponse { event: Some(Event::Change(change)) },
                    snapshot,
                ) => {
                    print(context, &change, snapshot);
                }
                Step::Begin { .. } | Step::Message(..) => {}
            }
            Ok(ControlFlow::Continue(()))
        },
    );
    tokio::select! {
        result = watch => result,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

fn print(context: &Context, change: &v1::ServiceChange, snapshot: bool) {
    // A row of the snapshot is no change: what counts is when it last was one.
    let changed = change.service.as_ref().map_or(0, |row| row.changed);
    let revision = if change.revision == 0 { changed } else { change.revision };
    context.out.value(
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
