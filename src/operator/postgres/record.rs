//! The operator's persistent record of one service: its instances, and the images and settings of
//! each pod.
//!
//! The record is stored as an annotation of the passwords Secret, so that it survives the deletion
//! of the `Postgres` resource, as the volumes do. Pods are built from the record and not from the
//! resource. A primary that restarts during a rollout therefore keeps its image.

use std::ops::Not;

use regent_core::backup::FinalArchiveReport;
use regent_rpc::pb::v1;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::resource::catalog::ManagedAttributes;
use super::resource::{Bootstrap, Resources, SECRET_MOUNT_DIR, Spec, backup, upgrade};
use crate::object::{short_json_digest, without_nulls};
use crate::workload::{FreeFormObject, PodTemplate};

pub const SERVICE_RECORD_ANNOTATION: &str = "regent.example.org/record";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRecord {
    pub coordinator: String,
    pub bootstrap: Bootstrap,
    pub has_wal_claims: bool,
    /// PostgreSQL major version of the data, or `None` until a pod has reported it.
    pub major: Option<u32>,
    /// The build to roll out to all instances: the newest one that has passed the check in a test
    /// pod.
    pub target: InstanceBuild,
    /// Highest instance number assigned so far. Numbers are never reused, so that an old volume
    /// cannot be mistaken for a new instance's.
    pub last_number: u32,
    pub members: Vec<InstanceRecord>,
    /// True if the agents set the database owner's password to the one in the Secret. For a service
    /// created by an earlier release, this becomes true after a successful login with the Secret,
    /// because its application may use a manually set password.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub sets_password: bool,
    /// True once the service has had a primary.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_started: bool,
    /// Major version of the old data that an upgrade has retained for a rollback, if it differs
    /// from `major`. Every image must also contain this version.
    pub kept_major: Option<u32>,
    /// Id of the cutover that retained the old data, if `spec.upgrade` started that cutover.
    pub kept_by: Option<u64>,
    pub upgrade: Option<UpgradeResult>,
    /// Set if the data came from `spec.source`, so that its roles have attributes that the resource
    /// never declared. Only the attributes listed here are then changed.
    pub managed_attributes: Option<ManagedAttributes>,
    /// While `spec.stopped` is set: whether the primary has archived its last WAL, if it reported.
    pub final_archive: Option<StoppedPrimary>,
    /// True from the creation of the service until it first serves clients.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_starting: bool,
    /// True from the creation of the service, or the addition of `spec.backup`, until the first
    /// backup has finished or is overdue.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub awaits_first_backup: bool,
    /// When the first backup was first reported as missing, in Unix milliseconds.
    pub backup_awaited_since_ms: Option<u64>,
}

/// The report of a primary that has stopped without a successor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoppedPrimary {
    pub instance: String,
    pub report: FinalArchiveReport,
}

/// The result of the last finished step of `spec.upgrade`. It is stored here because the
/// coordinators report only the newest cutover.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UpgradeResult {
    pub reason: String,
    /// The error message, or `None` if the step succeeded.
    pub failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceRecord {
    pub name: String,
    pub build: InstanceBuild,
    /// Set when the instance is being removed and its pod is stopped. The instance stays in the
    /// record until it has left the service's declaration.
    pub retired: Option<RetireReason>,
    /// UID of the PersistentVolumeClaim on which the instance last served. A claim restored from a
    /// copy has a different UID.
    pub claim: Option<String>,
    /// Events exist for the privileges that the instance's agent removed up to this time, in Unix
    /// seconds on the agent's clock.
    pub removals_reported_until_s: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetireReason {
    /// `spec.instances` was reduced. This is the only reason for which the operator deletes the
    /// instance's claims.
    Surplus,
    ClaimDeleted,
    Quarantined,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceBuild {
    /// Image that provides the `regent` binary. It can be changed without replacing the pod.
    pub regent_image: String,
    pub pod: PodInputs,
}

/// The settings whose change requires a new pod. They exclude the operator's own version, so
/// upgrading the operator replaces no pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodInputs {
    pub image: String,
    pub resources: Option<Resources>,
    pub agent_resources: Option<Resources>,
    pub template: PodTemplate,
    pub backup_program: Option<Vec<String>>,
    pub sidecars: Option<Vec<FreeFormObject>>,
    /// True if the pod must not create an empty database, because its data comes from
    /// `spec.source`.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub awaits_source: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_logical_wal: bool,
}

impl PodInputs {
    /// Returns a digest of the inputs. Unset fields are left out, so an optional field added by a
    /// later release does not change the digest.
    pub fn digest(&self) -> String {
        short_json_digest(&without_nulls(json!(self)))
    }
}

impl InstanceBuild {
    /// Returns the build that `spec` requests. An image that `spec` does not specify is taken from
    /// `self`.
    pub fn updated_from_spec(&self, spec: &Spec, is_started: bool) -> Self {
        let mut template = spec.pod_template.clone().unwrap_or_default();
        // Keep the user id, because PostgreSQL refuses a data directory that another user owns.
        if is_started {
            template.run_as_user = self.pod.template.run_as_user;
        }
        if spec.configures_pgbackrest() {
            let file = format!("{}/{}", SECRET_MOUNT_DIR, backup::PGBACKREST_CONFIG_FILE);
            let variable = json!({ "name": "PGBACKREST_CONFIG", "value": file });
            template.env.get_or_insert_default().insert(0, FreeFormObject(variable));
        }
        // `wal_level` stays `logical` after an upgrade, because PostgreSQL does not
        // start with a lower level while a logical slot exists.
        let upgrades = spec.upgrade.as_ref().is_some_and(|it| it.needs_logical_wal());
        Self {
            regent_image: spec.regent_image.as_ref().unwrap_or(&self.regent_image).clone(),
            pod: PodInputs {
                image: spec.image.as_ref().unwrap_or(&self.pod.image).clone(),
                resources: spec.resources.clone(),
                agent_resources: spec.agent_resources.clone(),
                template,
                backup_program: spec.backup.as_ref().map(|it| it.program.clone()),
                sidecars: spec.sidecars.clone(),
                awaits_source: if is_started {
                    self.pod.awaits_source
                } else {
                    spec.source.is_some()
                },
                has_logical_wal: spec
                    .requests_logical_wal()
                    .unwrap_or(self.pod.has_logical_wal || upgrades),
            },
        }
    }
}

impl ServiceRecord {
    pub fn new(service: &str, spec: &Spec, operator_image: &str) -> Self {
        let image = spec.regent_image.as_deref().unwrap_or(operator_image).to_owned();
        let usual = InstanceBuild {
            regent_image: image.clone(),
            pod: PodInputs { image, ..PodInputs::default() },
        };
        let mut record = Self {
            coordinator: spec.coordinator.clone(),
            bootstrap: spec.bootstrap.clone(),
            has_wal_claims: spec.wal_storage.is_some(),
            major: None,
            target: usual.updated_from_spec(spec, false),
            last_number: 0,
            members: Vec::new(),
            sets_password: true,
            is_started: false,
            kept_major: None,
            kept_by: None,
            upgrade: None,
            managed_attributes: None,
            final_archive: None,
            is_starting: true,
            awaits_first_backup: true,
            backup_awaited_since_ms: None,
        };
        for _ in 0..spec.instances {
            record.add_instance(service);
        }
        record
    }

    pub fn add_instance(&mut self, service: &str) -> String {
        self.last_number += 1;
        let name = format!("{service}-{}", self.last_number);
        let build = self.target.clone();
        self.members.push(InstanceRecord {
            name: name.clone(),
            build,
            retired: None,
            claim: None,
            removals_reported_until_s: None,
        });
        name
    }

    /// Updates the record from the newest cutover (a restore or upgrade) and from the major version
    /// that an agent currently reports.
    pub fn record_cutover(&mut self, newest: Option<&v1::Cutover>, major: Option<u32>) {
        if let Some(major) = major.filter(|it| Some(*it) != self.major) {
            self.kept_major = self.major.replace(major);
        }
        let Some(ended) = newest.filter(|it| it.state != "open") else { return };
        if ended.reason.starts_with(upgrade::UPGRADE_REASON_PREFIX) {
            let failure = (ended.state != "done").then(|| ended.given_up.join("; "));
            self.upgrade = Some(UpgradeResult { reason: ended.reason.clone(), failure });
            self.kept_by = (ended.kept == ended.id).then_some(ended.id).or(self.kept_by);
        }
        if ended.kept == 0 {
            (self.kept_major, self.kept_by) = (None, None);
        }
    }

    /// Updates `managed_attributes` from `spec`. Once the service has had a primary, an attribute
    /// stays managed after it is removed from its entry, so that the removal resets it.
    pub fn record_managed_attributes(&mut self, spec: &Spec) {
        if !self.is_started {
            self.managed_attributes = spec.source.as_ref().map(|_| ManagedAttributes::default());
        }
        // Release 0.3.0 kept no such list, and managed every attribute of the roles listed by then.
        if self.is_started && self.target.pod.awaits_source {
            self.managed_attributes.get_or_insert_with(|| ManagedAttributes::all_of(spec));
        }
        if let Some(managed) = &mut self.managed_attributes {
            managed.add_listed(spec);
        }
    }

    pub fn active_members(&self) -> impl Iterator<Item = &InstanceRecord> {
        self.members.iter().filter(|it| it.retired.is_none())
    }

    /// Returns the names of an instance's PersistentVolumeClaims: the data claim, then the WAL
    /// claim if there is one.
    pub fn claim_names(&self, instance: &str) -> Vec<String> {
        let wal = self.has_wal_claims.then(|| format!("{instance}-wal"));
        [instance.to_owned()].into_iter().chain(wal).collect()
    }

    /// Returns why a recreated `Postgres` resource cannot reuse the existing data, or `None` if its
    /// spec is compatible.
    pub fn spec_mismatch(&self, spec: &Spec) -> Option<String> {
        let (field, kept) = if spec.coordinator != self.coordinator {
            ("coordinator", self.coordinator.clone())
        } else if spec.bootstrap != self.bootstrap && spec.source.is_none() {
            ("bootstrap", json!(self.bootstrap).to_string())
        } else if spec.wal_storage.is_some() != self.has_wal_claims {
            ("walStorage", if self.has_wal_claims { "this field set" } else { "none" }.to_owned())
        } else {
            return None;
        };
        Some(format!(
            "spec.{field}: the existing data was created with {kept}, and that cannot change; \
             recreate the resource with the same setting"
        ))
    }

    pub fn to_json(&self) -> String {
        without_nulls(json!(self)).to_string()
    }
}
