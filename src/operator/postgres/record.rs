//! What the operator has decided about one service: its instances, and the inputs of each pod.
//!
//! The record is an annotation of the Secret with the passwords, so it outlives the resource as the
//! claims do. Pods follow the record and not the resource. A primary that restarts during a rollout
//! thus keeps its image.

use std::ops::Not;

use regent_rpc::pb::v1;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::resource::{Bootstrap, Resources, SECRET_MOUNT_DIR, Spec, backup, upgrade};
use crate::object::{digest, without_nulls};
use crate::workload::{FreeForm, PodTemplate};

pub const ANNOTATION: &str = "regent.example.org/record";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRecord {
    pub coordinator: String,
    pub bootstrap: Bootstrap,
    pub has_wal_claims: bool,
    /// The major version of the data, once a pod has reported it.
    pub major: Option<u32>,
    /// The newest build that has passed its trial.
    pub target: InstanceBuild,
    /// No number is used twice, so an old volume cannot pass for a new instance.
    pub last_number: u32,
    pub members: Vec<InstanceRecord>,
    /// The agents give the owner the password of the Secret. In a service of an earlier release, that
    /// begins when the Secret has logged in: its application may use a password that was set by hand.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub sets_password: bool,
    /// The service has had a primary.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_started: bool,
    /// The version of the data that a cutover has kept, if it is another one. Each image needs it.
    pub kept_major: Option<u32>,
    /// The cutover that has kept it, if `spec.upgrade` has begun that.
    pub kept_by: Option<u64>,
    pub upgrade: Option<UpgradeResult>,
}

/// The last step of `spec.upgrade` that has ended. The nodes show only the newest cutover.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UpgradeResult {
    pub reason: String,
    /// `None`: it has succeeded.
    pub failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceRecord {
    pub name: String,
    pub build: InstanceBuild,
    /// Its pod is stopped. It stays in the record while it is declared.
    pub retired: Option<RetireReason>,
    /// The UID of the claim on which it has last served. A restored claim has another one.
    pub claim: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetireReason {
    /// Fewer instances are wanted. Only then does the operator delete claims.
    Surplus,
    ClaimDeleted,
    Quarantined,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceBuild {
    /// It changes in a running pod.
    pub regent_image: String,
    pub pod: PodInputs,
}

/// A change of these needs a new pod. The operator's own version is not among them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodInputs {
    pub image: String,
    pub resources: Option<Resources>,
    pub agent_resources: Option<Resources>,
    pub template: PodTemplate,
    pub backup_program: Option<Vec<String>>,
    pub sidecars: Option<Vec<FreeForm>>,
    /// The pod makes no empty database.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub awaits_source: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_logical_wal: bool,
}

impl PodInputs {
    /// An optional field that a later release adds does not change it.
    pub fn digest(&self) -> String {
        digest(&without_nulls(json!(self)))
    }
}

impl InstanceBuild {
    /// The build of a resource. An image that the resource does not name stays as in `self`.
    pub fn updated_from_spec(&self, spec: &Spec, is_started: bool) -> Self {
        let mut template = spec.pod_template.clone().unwrap_or_default();
        // PostgreSQL refuses the files of another user.
        if is_started {
            template.run_as_user = self.pod.template.run_as_user;
        }
        if spec.configures_pgbackrest() {
            let file = format!("{}/{}", SECRET_MOUNT_DIR, backup::PGBACKREST_CONFIG_FILE);
            let variable = json!({ "name": "PGBACKREST_CONFIG", "value": file });
            template.env.get_or_insert_default().insert(0, FreeForm(variable));
        }
        // PostgreSQL would not start with a logical slot and less, so the level stays after an upgrade.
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
        self.members.push(InstanceRecord { name: name.clone(), build, retired: None, claim: None });
        name
    }

    /// `major`: the version that an agent reports now.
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

    pub fn active_members(&self) -> impl Iterator<Item = &InstanceRecord> {
        self.members.iter().filter(|it| it.retired.is_none())
    }

    /// The names of an instance's claims, that of the data first.
    pub fn claim_names(&self, instance: &str) -> Vec<String> {
        let wal = self.has_wal_claims.then(|| format!("{instance}-wal"));
        [instance.to_owned()].into_iter().chain(wal).collect()
    }

    /// Why a resource that was created again cannot take over the kept data.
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
