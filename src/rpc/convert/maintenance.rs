//! Converts PostgreSQL settings and maintenance work (restarts, reloads and reinits) to and from
//! protobuf.

use std::collections::BTreeMap;

use regent_core::id::{InstanceName, Revision};
use regent_core::role::MaintenanceKind;
use regent_core::spec::{InstanceSettings, Parameters, ServiceSettings};
use regent_core::state::maintenance::{MaintenanceTask, StopCheckMode};

use super::InvalidField;
use super::common::parse_instance_name;
use crate::pb::v1;

pub use regent_core::agent::messages::InstructedSettings;

/// A request for an agent to check whether PostgreSQL would accept these settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsCheck {
    /// A request number, which the response repeats.
    pub number: u64,
    /// The parameters of the instance.
    pub parameters: Parameters,
    /// Lines of `pg_hba.conf` for clients, if they are declared.
    pub access: Option<Vec<String>>,
    /// Lines of `pg_ident.conf`.
    pub ident: Vec<String>,
}

/// An agent's response to a `SettingsCheck`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsCheckResult {
    /// The number of the request.
    pub number: u64,
    /// The settings that PostgreSQL rejects, each as a parameter name or `access[N]`, with the
    /// reason.
    pub problems: Vec<(String, String)>,
    /// The reason why the check could not run, or empty if it ran.
    pub unchecked: String,
}

fn parameters_to_proto(parameters: &Parameters) -> Vec<v1::Parameter> {
    let one = |(name, value): (&String, &String)| v1::Parameter {
        name: name.clone(),
        value: value.clone(),
    };
    parameters.iter().map(one).collect()
}

fn parameters_from_proto(parameters: Vec<v1::Parameter>) -> Parameters {
    parameters.into_iter().map(|it| (it.name, it.value)).collect()
}

fn access_to_proto(access: &Option<Vec<String>>) -> Option<v1::AccessRules> {
    access.clone().map(|lines| v1::AccessRules { lines })
}

pub fn settings_to_proto(settings: &ServiceSettings) -> v1::PostgresSettings {
    let one = |(name, own): (&InstanceName, &InstanceSettings)| v1::InstanceSettings {
        instance: name.to_string(),
        parameters: parameters_to_proto(&own.parameters),
        never_sync: own.never_sync,
        clone_source: own.clone_source,
    };
    v1::PostgresSettings {
        parameters: parameters_to_proto(&settings.parameters),
        access: access_to_proto(&settings.access),
        ident: settings.ident.clone().unwrap_or_default(),
        instances: settings.instances.iter().map(one).collect(),
    }
}

/// Parses PostgreSQL settings. The core validates their meaning later.
///
/// # Errors
/// [`InvalidField`] if an instance name is malformed.
pub fn settings_from_proto(
    settings: v1::PostgresSettings,
) -> Result<ServiceSettings, InvalidField> {
    let mut instances = BTreeMap::new();
    for (at, own) in settings.instances.into_iter().enumerate() {
        let name = parse_instance_name(&format!("instances[{at}].instance"), &own.instance)?;
        let v1::InstanceSettings { parameters, never_sync, clone_source, .. } = own;
        let parameters = parameters_from_proto(parameters);
        instances.insert(name, InstanceSettings { parameters, never_sync, clone_source });
    }
    Ok(ServiceSettings {
        parameters: parameters_from_proto(settings.parameters),
        access: settings.access.map(|rules| rules.lines),
        ident: Some(settings.ident).filter(|all| !all.is_empty()),
        instances,
    })
}

/// Returns the protobuf fields `kind`, `in_place` and `discard` for a kind of maintenance work.
pub fn work_kind_to_proto(kind: MaintenanceKind) -> (v1::work::Kind, bool, bool) {
    match kind {
        MaintenanceKind::Restart { in_place } => (v1::work::Kind::Restart, in_place, false),
        MaintenanceKind::Reload => (v1::work::Kind::Reload, false, false),
        MaintenanceKind::Reinit { discard } => (v1::work::Kind::Reinit, false, discard),
    }
}

/// Parses a kind of maintenance work.
///
/// # Errors
/// [`InvalidField`] if the kind is unset or unknown.
pub fn work_kind_from_proto(
    kind: i32,
    in_place: bool,
    discard: bool,
) -> Result<MaintenanceKind, InvalidField> {
    match v1::work::Kind::try_from(kind) {
        Ok(v1::work::Kind::Restart) => Ok(MaintenanceKind::Restart { in_place }),
        Ok(v1::work::Kind::Reload) => Ok(MaintenanceKind::Reload),
        Ok(v1::work::Kind::Reinit) => Ok(MaintenanceKind::Reinit { discard }),
        Ok(v1::work::Kind::Unspecified) | Err(_) => Err(InvalidField::new(
            "kind",
            "it is not set, or has a value that this release does not \
                know",
            "use restart, reload or reinit",
        )),
    }
}

pub fn work_to_proto(work: &MaintenanceTask) -> v1::Work {
    let names = |names: &std::collections::BTreeSet<InstanceName>| {
        names.iter().map(ToString::to_string).collect()
    };
    let (kind, in_place, discard) = work_kind_to_proto(work.kind);
    v1::Work {
        id: work.id.0,
        kind: kind.into(),
        instances: names(&work.instances),
        done: names(&work.done),
        by: work.by.clone(),
        reason: work.reason.to_string(),
        at_ms: work.at.0,
        end: work.end.clone().unwrap_or_default().to_string(),
        in_place,
        discard,
        waits_for: work
            .waits_for
            .iter()
            .filter(|_| work.end.is_none())
            .map(ToString::to_string)
            .collect(),
        forced: matches!(work.check, Some(StopCheckMode::Overridden(_))),
        permitted: false,
    }
}

/// Converts the id and kind of the maintenance work in an agent's instruction.
pub(super) fn instructed_work_to_proto(
    work: Option<(Revision, MaintenanceKind)>,
    permitted: bool,
) -> Option<v1::Work> {
    let (id, kind) = work?;
    let (kind, in_place, discard) = work_kind_to_proto(kind);
    let kind = kind.into();
    Some(v1::Work { id: id.0, kind, in_place, discard, permitted, ..v1::Work::default() })
}

/// Parses the maintenance work in an agent's instruction. Work that only a later release knows is
/// ignored.
pub(super) fn instructed_work_from_proto(
    work: Option<v1::Work>,
) -> Option<(Revision, MaintenanceKind)> {
    let work = work?;
    Some((Revision(work.id), work_kind_from_proto(work.kind, work.in_place, work.discard).ok()?))
}

pub(super) fn instructed_settings_to_proto(
    settings: &InstructedSettings,
) -> v1::InstructedSettings {
    v1::InstructedSettings {
        parameters: parameters_to_proto(&settings.parameters),
        access: access_to_proto(&settings.access),
        ident: settings.ident.clone(),
        clone_sources: settings.clone_sources.iter().map(ToString::to_string).collect(),
    }
}

pub(super) fn instructed_settings_from_proto(
    settings: v1::InstructedSettings,
) -> Result<InstructedSettings, InvalidField> {
    let sources = settings.clone_sources.iter();
    Ok(InstructedSettings {
        parameters: parameters_from_proto(settings.parameters),
        access: settings.access.map(|rules| rules.lines),
        ident: settings.ident,
        clone_sources: sources
            .map(|name| parse_instance_name("clone_sources", name))
            .collect::<Result<_, _>>()?,
    })
}

pub(super) fn check_to_proto(check: &SettingsCheck) -> v1::SettingsCheck {
    v1::SettingsCheck {
        number: check.number,
        parameters: parameters_to_proto(&check.parameters),
        access: access_to_proto(&check.access),
        ident: check.ident.clone(),
    }
}

pub(super) fn check_from_proto(check: v1::SettingsCheck) -> SettingsCheck {
    SettingsCheck {
        number: check.number,
        parameters: parameters_from_proto(check.parameters),
        access: check.access.map(|rules| rules.lines),
        ident: check.ident,
    }
}

pub fn settings_check_result_to_proto(checked: &SettingsCheckResult) -> v1::SettingsChecked {
    let problem = |(name, why): &(String, String)| v1::SettingProblem {
        name: name.clone(),
        why: why.clone(),
    };
    v1::SettingsChecked {
        number: checked.number,
        problems: checked.problems.iter().map(problem).collect(),
        unchecked: checked.unchecked.clone(),
    }
}

pub fn settings_check_result_from_proto(checked: v1::SettingsChecked) -> SettingsCheckResult {
    SettingsCheckResult {
        number: checked.number,
        problems: checked.problems.into_iter().map(|it| (it.name, it.why)).collect(),
        unchecked: checked.unchecked,
    }
}

/// Builds the message that asks an agent to check settings.
pub fn settings_check_message(check: &SettingsCheck) -> v1::CoordinatorMessage {
    let message = v1::coordinator_message::Message::Check(check_to_proto(check));
    v1::CoordinatorMessage { message: Some(message) }
}
