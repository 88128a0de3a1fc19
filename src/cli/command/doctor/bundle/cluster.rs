//! Collects the part of a support bundle that comes from the coordinators.
//!
//! Most items are the output of another `regent` command, which runs as a child process. The bundle
//! therefore shows exactly what an operator would have seen, and a command that hangs can be killed.

use std::ffi::OsString;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use regent_rpc::convert::maintenance::settings_from_proto;
use regent_rpc::convert::pairs::pair_spec_from_proto;
use regent_rpc::convert::topology::spec_from_proto;
use regent_rpc::pb::v1;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, timeout_at};

use super::item::{BundleItem, ItemFormat, path_component};
use super::known_secrets::KnownSecrets;
use super::{allow_list, program};
use crate::command::election::ReadOptions;
use crate::command::status::screen::one_line_summary;
use crate::command::{pairs, services};
use crate::connect::ClusterClient;
use crate::context::{CommandContext, GlobalOptions};
use crate::declare::{Declaration, writer};
use crate::error::{CliErrorKind, CliResult};

const AUDIT_RECORD_COUNT: &str = "1000";
/// Maximum number of services that get files of their own, so that the list of contents always
/// fits in the smallest size limit. The status still covers all services.
const MAX_SERVICES: usize = 100;
/// Number of `regent explain` commands that run at once, which limits the load on the leader.
const MAX_CONCURRENT_EXPLAINS: usize = 4;
/// Limits the memory that the output of one command can use.
const MAX_OUTPUT_BYTES: usize = 64 << 20;
/// The age of the state that is accepted when the latest state cannot be read.
const ANY_AGE: Duration = Duration::from_secs(365 * 86_400);
const STALE_NOTE: &str = "may be out of date, because no leader confirmed it";

/// Collects the items of one service or of all services, within twice `stage_limit`.
pub async fn collect(
    context: &CommandContext,
    service: Option<&str>,
    stage_limit: Duration,
    secrets: &mut KnownSecrets,
) -> Vec<BundleItem> {
    let globals = &context.globals;
    let runner = CommandRunner { globals, deadline: Instant::now() + stage_limit };
    let outputs = [
        runner.item("versions.txt", ItemFormat::Text, "status --nodes", None),
        runner.item("status.txt", ItemFormat::Text, "status", service),
        runner.item("status.json", ItemFormat::Json, "status -o json", service),
        runner.item("doctor.txt", ItemFormat::Text, "doctor --all", service),
    ];
    let (mut items, operations, approvals, audit, declared) = tokio::join!(
        join_all(outputs),
        runner.operations("operations.jsonl", "operations list -o json", service),
        runner.operations("approvals.jsonl", "approvals list --all -o json", service),
        runner.audit_records(),
        timeout_at(runner.deadline, fetch_declarations(globals)),
    );
    items.extend([operations, approvals, audit]);
    let declared = match declared {
        Ok(declared) => declared.map_err(|error| one_line_summary(&error)),
        Err(_) => Err(program::TIMED_OUT.to_owned()),
    };
    let declared = match declared {
        Ok(declared) => declared,
        Err(reason) => {
            secrets.add_unread_source("the declarations");
            items.push(BundleItem::missing("declarations/", reason));
            items.push(BundleItem::missing("explain/", "the list of services is unavailable"));
            return items;
        }
    };
    let is_stale = declared.is_stale;
    let has_pairs = declared.pairs.as_ref().is_ok_and(|pairs| !pairs.is_empty());
    let names = declared.add_items(service, secrets, &mut items);
    let runner = CommandRunner { globals, deadline: Instant::now() + stage_limit };
    if has_pairs {
        items.push(runner.partitions(is_stale).await);
    }
    if is_stale {
        items.push(BundleItem::missing("explain/", "no leader responded"));
        return items;
    }
    context.out.note("Collecting the details of each service.");
    let mut explains = Vec::new();
    for name in &names {
        let path = format!("explain/{}.txt", path_component(name));
        explains.push(runner.item(path, ItemFormat::Text, "explain", Some(name)).boxed());
    }
    let explains = futures::stream::iter(explains).buffered(MAX_CONCURRENT_EXPLAINS);
    items.extend(explains.collect::<Vec<_>>().boxed().await);
    items
}

/// Runs other `regent` commands with the connection options of this one.
struct CommandRunner<'a> {
    globals: &'a GlobalOptions,
    deadline: Instant,
}

impl CommandRunner<'_> {
    /// Returns the output of the command `words`. Output is kept even if the command then fails, as
    /// `regent status` does without a leader.
    async fn item(
        &self,
        path: impl Into<String>,
        format: ItemFormat,
        words: &str,
        service: Option<&str>,
    ) -> BundleItem {
        let output = match self.run(words, service).await {
            Ok(output) => output,
            Err(reason) => return BundleItem::missing(path, reason),
        };
        let Some(status) = output.status else {
            return BundleItem::missing(path, "the output is too large; specify a service");
        };
        let error = error_summary(&output.stderr).unwrap_or_else(|| status.to_string());
        if output.stdout.is_empty() {
            return BundleItem::missing(path, error);
        }
        // `regent doctor` exits with 1 after a complete examination that found a problem.
        let is_complete = matches!(status.code(), Some(0 | 1));
        let note = (!is_complete).then_some(error);
        BundleItem { note, ..BundleItem::new(path, format, Ok(output.stdout)) }
    }

    async fn run(
        &self,
        words: &str,
        service: Option<&str>,
    ) -> Result<program::ProgramOutput, String> {
        let regent = std::env::current_exe()
            .map_err(|error| format!("cannot find the regent program: {error}"))?;
        let GlobalOptions { endpoints, cert, key, ca, trust_domain, config, timeout, .. } =
            self.globals;
        let mut command = Command::new(regent);
        for (name, value) in [
            ("REGENT_ENDPOINTS", (!endpoints.is_empty()).then(|| endpoints.join(",").into())),
            ("REGENT_CERT", cert.as_ref().map(OsString::from)),
            ("REGENT_KEY", key.as_ref().map(OsString::from)),
            ("REGENT_CA", ca.as_ref().map(OsString::from)),
            ("REGENT_TRUST_DOMAIN", trust_domain.as_ref().map(OsString::from)),
            ("REGENT_CONFIG", config.as_ref().map(OsString::from)),
        ] {
            // Remove an unset option's variable, because `regent lab exec` must ignore it.
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.args(words.split(' ')).arg(format!("--timeout={}ms", timeout.as_millis()));
        command.args(service.into_iter().flat_map(|name| ["--", name]));
        program::run(command, MAX_OUTPUT_BYTES, self.deadline).await
    }

    /// Returns the operations that the command `words` lists, from an outdated state if necessary.
    async fn operations(&self, path: &str, words: &str, service: Option<&str>) -> BundleItem {
        let mut item = self.item(path, ItemFormat::JsonLines, words, service).await;
        if item.body.is_err() {
            let words = format!("{words} --max-age {}s", ANY_AGE.as_secs());
            let stale = self.item(path, ItemFormat::JsonLines, &words, service).await;
            if stale.body.is_ok() {
                item = BundleItem { note: Some(STALE_NOTE.to_owned()), ..stale };
            }
        }
        into_json_lines(item, "/operations", "id")
    }

    /// Returns the owners of the partitions and the state of the replication between the sites.
    async fn partitions(&self, is_stale: bool) -> BundleItem {
        let (path, words) = ("partitions.txt", "partitions list");
        if !is_stale {
            return self.item(path, ItemFormat::Text, words, None).await;
        }
        let words = format!("{words} --max-age {}s", ANY_AGE.as_secs());
        let item = self.item(path, ItemFormat::Text, &words, None).await;
        BundleItem { note: Some(STALE_NOTE.to_owned()), ..item }
    }

    async fn audit_records(&self) -> BundleItem {
        let words = format!("audit list -o json --last {AUDIT_RECORD_COUNT}");
        let item = self.item("audit.jsonl", ItemFormat::JsonLines, &words, None).await;
        into_json_lines(item, "", "number")
    }
}

/// Converts the array at the JSON pointer `array` to one line per element, sorted by `order_key`.
fn into_json_lines(mut item: BundleItem, array: &str, order_key: &str) -> BundleItem {
    let Ok(text) = &item.body else { return item };
    let mut output: Value = serde_json::from_str(text).unwrap_or_default();
    if output["more"] == true {
        let stale = item.note.map(|note| format!("; {note}")).unwrap_or_default();
        item.note = Some(format!("the list is incomplete, so specify a service{stale}"));
    }
    item.body = match output.pointer_mut(array).and_then(Value::as_array_mut) {
        Some(rows) => {
            rows.sort_by_key(|row| row[order_key].as_u64());
            Ok(rows.iter().flat_map(|row| [row.to_string(), "\n".to_owned()]).collect())
        }
        None => Err("the command's output is incomplete".to_owned()),
    };
    item
}

/// Returns a command's error and its first cause as one line, from either output format.
fn error_summary(stderr: &str) -> Option<String> {
    let parts = match serde_json::from_str::<Value>(stderr) {
        Ok(value) => ["/error/what", "/error/causes/0"]
            .map(|pointer| value.pointer(pointer).and_then(Value::as_str).map(str::to_owned)),
        Err(_) => ["error: ", "  because: "].map(|prefix| {
            stderr.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned)
        }),
    };
    parts.into_iter().flatten().reduce(|what, cause| format!("{what}: {cause}"))
}

struct StoredDeclarations {
    services: Vec<v1::Service>,
    pairs: CliResult<Vec<v1::Pair>>,
    /// True if they come from one coordinator's own copy, because no leader responded.
    is_stale: bool,
}

async fn fetch_declarations(globals: &GlobalOptions) -> CliResult<StoredDeclarations> {
    let cluster = ClusterClient::open(globals)?;
    let mut read = ReadOptions { max_age: None };
    let mut answer = services::fetch_all(&cluster, &read).await;
    if answer.as_ref().is_err_and(|error| error.kind == CliErrorKind::Unreachable) {
        read.max_age = Some(ANY_AGE);
        answer = services::fetch_all(&cluster, &read).await;
    }
    let services = answer?.services;
    let pairs = pairs::list(&cluster, "", read.to_wire()).await;
    Ok(StoredDeclarations { services, pairs, is_stale: read.max_age.is_some() })
}

impl StoredDeclarations {
    /// Adds the declarations of the selected services and of their pairs to `items`, and returns the
    /// names of those services. The secrets of all services are added to `secrets`, because the
    /// audit records and the logs are not limited to the selected ones.
    fn add_items(
        self,
        selected: Option<&str>,
        secrets: &mut KnownSecrets,
        items: &mut Vec<BundleItem>,
    ) -> Vec<String> {
        let item = |name: &str, body| {
            let path = format!("declarations/{}.toml", path_component(name));
            let note = self.is_stale.then(|| STALE_NOTE.to_owned());
            BundleItem { note, ..BundleItem::new(path, ItemFormat::Toml, body) }
        };
        let unreadable = || "this release cannot read the declaration".to_owned();
        let (mut names, mut omitted_count) = (Vec::new(), 0);
        for row in self.services {
            let (spec, settings) = (row.spec.unwrap_or_default(), row.settings.unwrap_or_default());
            let name = spec.name.clone();
            let body = match (spec_from_proto(spec), settings_from_proto(settings)) {
                (Ok(spec), Ok(settings)) => {
                    Ok(allow_list::declaration(Declaration { spec, settings }, secrets))
                }
                _ => {
                    secrets.add_unread_source(&name);
                    Err(unreadable())
                }
            };
            match selected {
                Some(selected) if selected != name => {}
                _ if names.len() == MAX_SERVICES => omitted_count += 1,
                _ => {
                    items.push(item(&name, body));
                    names.push(name);
                }
            }
        }
        if omitted_count > 0 {
            let reason = format!("{omitted_count} more services; specify the one that you need");
            items.push(BundleItem::missing("declarations/", reason));
        } else if let (Some(name), true) = (selected, names.is_empty()) {
            items.push(item(name, Err("there is no such service".to_owned())));
        }
        match self.pairs {
            Ok(pairs) => {
                for mut spec in pairs.into_iter().filter_map(|pair| pair.spec) {
                    if spec.sites.iter().any(|site| names.contains(site)) {
                        let name = spec.name.clone();
                        spec.description = allow_list::hide_keywords(&spec.description);
                        let body = pair_spec_from_proto(spec).map(|it| writer::pair_toml(&it));
                        items.push(item(&name, body.map_err(|_| unreadable())));
                    }
                }
            }
            Err(error) => {
                items.push(BundleItem::missing("declarations/", one_line_summary(&error)))
            }
        }
        names
    }
}
