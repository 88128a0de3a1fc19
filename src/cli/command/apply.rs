//! Implements `regent services apply`, which sends the declarations in a file or directory to the
//! coordinators. A declaration describes a service or an active-active pair of services.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use regent_core::id::ServiceName;
use regent_core::spec::PairSpec;
use regent_core::state::version::{
    ACCESS_CONTROL_LEVEL, DRILLS_LEVEL, FAILURE_DETECTION_LEVEL, REGIONS_LEVEL,
};
use regent_rpc::convert::maintenance::settings_to_proto;
use regent_rpc::convert::topology;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::declaration::read_file_or_stdin;
use super::pairs;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::declare::{self, Declaration};
use crate::error::{CliError, CliErrorKind, CliResult, ErrorContext as _};
use crate::render::diff::{self, FieldDifference};
use crate::render::json;

/// Maximum directory depth of the search for files, which stops loops of symbolic links.
const MAX_DEPTH: u32 = 16;

/// Options of `services apply`.
#[derive(Debug, clap::Args)]
pub struct ServicesApplyArgs {
    /// Declaration file (TOML), or a directory to search for *.toml files; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Show what would change, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// With --dry-run: exit with 1 if a declaration would change
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
    /// Apply only if the service is still at this revision number, to avoid overwriting another
    /// change; 0 applies only if the service does not exist
    #[arg(long, value_name = "N")]
    pub expect_revision: Option<u64>,
}

enum ParsedDeclaration {
    Service(Box<Declaration>),
    Pair(Box<PairSpec>),
}

impl ParsedDeclaration {
    fn read(path: &Path) -> CliResult<Self> {
        let (file, text) = (path.display().to_string(), read_file_or_stdin(path)?);
        Ok(match declare::pair::parse(&file, &text)? {
            Some(pair) => Self::Pair(Box::new(pair)),
            None => Self::Service(Box::new(declare::parse(&file, &text)?)),
        })
    }

    fn name(&self) -> &ServiceName {
        match self {
            Self::Service(declared) => &declared.spec.name,
            Self::Pair(pair) => &pair.name,
        }
    }

    /// Sends the declaration to the coordinators. Returns true if it differed from the stored
    /// declaration.
    async fn apply(
        self,
        context: &CommandContext,
        cluster: &ClusterClient,
        args: &ServicesApplyArgs,
    ) -> CliResult<bool> {
        match self {
            Self::Service(declared) => apply_service(context, cluster, args, *declared).await,
            Self::Pair(pair) => {
                pairs::declared::apply_and_report_change(
                    context,
                    &pair,
                    revision_precondition(args.expect_revision),
                    args.dry_run,
                )
                .await
            }
        }
    }
}

pub(super) fn revision_precondition(revision: Option<u64>) -> Option<v1::Expect> {
    use v1::expect::Condition;
    let condition = match revision? {
        0 => Condition::Absent(true),
        revision => Condition::Revision(revision),
    };
    Some(v1::Expect { condition: Some(condition) })
}

pub(super) async fn apply(context: &CommandContext, args: ServicesApplyArgs) -> CliResult {
    let changed = match args.file.is_dir() {
        true => apply_directory(context, &args).await?,
        false => {
            let declared = ParsedDeclaration::read(&args.file)?;
            let (name, cluster) =
                (declared.name().to_string(), ClusterClient::open(&context.globals)?);
            Vec::from_iter(declared.apply(context, &cluster, &args).await?.then_some(name))
        }
    };
    if !args.exit_code || changed.is_empty() {
        return Ok(());
    }
    let error = CliError::refused(format!(
        "the declarations in the cluster differ from {}",
        args.file.display()
    ));
    let error =
        error.with_cause_text(format!("these declarations would change: {}", changed.join(", ")));
    Err(CliError { rule: Some("drift".into()), ..error })
}

/// Collects the `*.toml` files under `dir`. Skips names that begin with a dot, which belong to Git,
/// editors and volume mounts.
fn find_files(dir: &Path, depth: u32, found: &mut Vec<PathBuf>) -> CliResult {
    let failed = || format!("cannot read {}", dir.display());
    if depth > MAX_DEPTH {
        return Err(CliError::usage(failed())
            .with_cause_text(format!("it is more than {MAX_DEPTH} directories deep")));
    }
    for entry in std::fs::read_dir(dir).or_usage(failed)? {
        let entry = entry.or_usage(failed)?;
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        } else if path.is_dir() {
            find_files(&path, depth + 1, found)?;
        } else if path.extension().is_some_and(|it| it.eq_ignore_ascii_case("toml")) {
            found.push(path);
        }
    }
    Ok(())
}

/// Reads all declarations under `dir`. Services are sorted before the active-active pairs that
/// refer to them.
fn read_directory(dir: &Path) -> CliResult<Vec<ParsedDeclaration>> {
    let mut files = Vec::new();
    find_files(dir, 0, &mut files)?;
    files.sort();
    let (mut all, mut places, mut problems) = (Vec::new(), BTreeMap::new(), Vec::new());
    for file in &files {
        match ParsedDeclaration::read(file) {
            Ok(declared) => {
                if let Some(first) = places.insert(declared.name().clone(), file.display()) {
                    problems.push(format!(
                        "{first} and {} both declare {}",
                        file.display(),
                        declared.name()
                    ));
                }
                all.push(declared);
            }
            Err(error) => problems.extend([error.what].into_iter().chain(error.causes)),
        }
    }
    problems.extend(files.is_empty().then(|| "the directory contains no *.toml file".to_owned()));
    if !problems.is_empty() {
        let error = CliError::usage(format!("no declaration in {} was applied", dir.display()));
        return Err(CliError { causes: problems, ..error });
    }
    all.sort_by_key(|declared| matches!(declared, ParsedDeclaration::Pair(_)));
    Ok(all)
}

/// Applies all declarations in a directory, and continues if one is refused. Returns the names of
/// those that differed from the stored declarations.
async fn apply_directory(
    context: &CommandContext,
    args: &ServicesApplyArgs,
) -> CliResult<Vec<String>> {
    if args.expect_revision.is_some() {
        return Err(CliError::usage("--expect-revision needs a single file").with_cause_text(
            "each service has its own revision, so one number cannot apply to a whole \
                directory",
        ));
    }
    let (all, cluster) = (read_directory(&args.file)?, ClusterClient::open(&context.globals)?);
    let (count, mut changed, mut refused) = (all.len(), Vec::new(), Vec::new());
    for declared in all {
        let name = declared.name().to_string();
        match declared.apply(context, &cluster, args).await {
            Ok(differs) => changed.extend(differs.then_some(name)),
            Err(error) if error.kind == CliErrorKind::Unreachable => return Err(error),
            Err(error) => {
                context.out.error(&error);
                refused.push((name, error.kind));
            }
        }
    }
    let Some((_, kind)) = refused.first() else { return Ok(changed) };
    let names: Vec<_> = refused.iter().map(|(name, _)| name.as_str()).collect();
    Err(CliError::new(
        *kind,
        format!("{} of {count} declarations were refused: {}", names.len(), names.join(", ")),
    ))
}

async fn apply_service(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &ServicesApplyArgs,
    declared: Declaration,
) -> CliResult<bool> {
    let Declaration { spec, settings } = declared;
    for warning in spec.warnings() {
        context.out.note(&format!("warning: {warning}"));
    }
    if settings.access.as_ref().is_some_and(Vec::is_empty) {
        context.out.note(
            "warning: `access = []` rejects all clients; omit the key to keep each host's own rules",
        );
    }
    if spec.engine == regent_core::spec::EngineKind::Driver {
        crate::level::require_feature_level(
            cluster,
            "drivers",
            regent_core::state::version::ENGINES_LEVEL,
        )
        .await?;
    }
    if settings.has_secret_markers() {
        crate::level::require_feature_level(cluster, "secrets in settings", ACCESS_CONTROL_LEVEL)
            .await?;
    }
    if spec.policy.feature_level_to_enforce()
        > spec.policy.required_feature_level().max(REGIONS_LEVEL)
    {
        let what = "on_rpo = \"block\" and on_coordinator_loss = \"hold\" in lease mode";
        crate::level::require_feature_level(cluster, what, spec.policy.feature_level_to_enforce())
            .await?;
    } else if let Some(key) = spec
        .policy
        .key_requiring_highest_level()
        .filter(|_| spec.policy.required_feature_level() > FAILURE_DETECTION_LEVEL)
    {
        let what = format!("policy.{}", key.name);
        crate::level::require_feature_level(cluster, &what, spec.policy.required_feature_level())
            .await?;
    } else if spec.policy.required_feature_level() >= FAILURE_DETECTION_LEVEL {
        crate::level::require_feature_level(
            cluster,
            "detection and check",
            FAILURE_DETECTION_LEVEL,
        )
        .await?;
    } else if !spec.policy.tags.is_empty() {
        crate::level::require_feature_level(cluster, "tags", DRILLS_LEVEL).await?;
    } else if spec.policy.feature_level_to_enforce() >= REGIONS_LEVEL {
        crate::level::require_feature_level(
            cluster,
            "approvals, read_weights and hold_limit_ms",
            REGIONS_LEVEL,
        )
        .await?;
    }
    let request = v1::ApplyServiceRequest {
        request: cluster.next_request_id(),
        spec: Some(topology::spec_to_proto(&spec)),
        expect: revision_precondition(args.expect_revision),
        dry_run: args.dry_run,
        settings: Some(settings_to_proto(&settings)),
    };
    let before = current_declaration(cluster, spec.name.as_str()).await;
    let answer = cluster
        .call_write(&format!("declare service {}", spec.name), method::APPLY_SERVICE, &request)
        .await?;
    let changed = answer.changed;
    let after = answer.service.as_ref().map(json::service);
    let differences = match (&before, &after) {
        (Some(before), Some(after)) if changed => diff::compare_services(before, after),
        _ => Vec::new(),
    };
    let mut lines: Vec<_> = differences.iter().map(FieldDifference::to_line).collect();
    if changed && before.is_some() && lines.is_empty() {
        lines.push(
            "~ changed: a secret, the partitions or the order of the instances (this diff \
            cannot show which)"
                .to_owned(),
        );
    }
    let has_new_settings =
        before.is_none() || differences.iter().any(|it| it.field.starts_with("postgresql"));
    if !settings.is_empty() && has_new_settings && answer.checked_by.is_empty() {
        context.out.note(
            "warning: no agent of the service is connected, so PostgreSQL did not check the \
             settings; if it rejects a setting later, `regent explain` will show that",
        );
    }
    context.out.print(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "dry_run": args.dry_run,
                "changed": changed,
                "differences": differences.iter().map(FieldDifference::to_json).collect::<Vec<_>>(),
                "checked_by": answer.checked_by,
                "service": answer.service.as_ref().map(json::service),
            })
        },
        || {
            let revision = answer.service.as_ref().map(|row| row.changed).unwrap_or_default();
            let outcome = match (args.dry_run, changed) {
                (true, true) => format!("{} would change; nothing was changed", spec.name),
                (true, false) => {
                    format!("{} already matches this declaration; nothing would change", spec.name)
                }
                (false, true) => format!("{} is declared at revision {revision}", spec.name),
                (false, false) => {
                    format!("{} already matches this declaration (revision {revision})", spec.name)
                }
            };
            lines.into_iter().chain([outcome]).collect::<Vec<_>>().join("\n")
        },
    );
    Ok(changed)
}

/// Returns the service's current declaration as JSON, or `None` if it does not exist or cannot be
/// read.
async fn current_declaration(cluster: &ClusterClient, name: &str) -> Option<Value> {
    let request = v1::GetServiceRequest { name: name.to_owned(), read: None };
    let answer = cluster.call("read the current declaration", method::GET_SERVICE, &request);
    answer.await.ok()?.service.as_ref().map(json::service)
}
