//! Defines `spec.source`, which initializes a service from a backup or from an external primary
//! (one that Regent does not manage).
//!
//! The field is ignored once the service has had a primary, so it can stay in the manifest.

use regent_core::spec::ExternalPrimaryPolicy;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::begin_cutover_request::Goal;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::backup::S3;
use super::{SECRET_MOUNT_DIR, SecretKey, Spec};
use crate::object::{short_json_digest, without_nulls};

/// Prefix of the reason of every restore that `spec.source.backup` starts. The operator recognizes
/// its own restores by this prefix.
pub const RESTORE_REASON_PREFIX: &str = "spec.source.backup ";
/// Name of the file in the mounted Secret that holds the CA certificates of the source.
pub const SOURCE_CA_FILE: &str = "source-ca.crt";

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Source {
    /// Restores an archive with the program of spec.backup.
    pub backup: Option<FromBackup>,
    /// Follows a primary that this Coordinator does not manage. It takes no writes until the takeover.
    pub primary: Option<FromPrimary>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct FromBackup {
    /// The service that has written the archive. With this service's own name, the archive is continued:
    /// the former service must be gone. Give a copy another name.
    #[schemars(regex(pattern = "^[A-Za-z0-9][-._A-Za-z0-9]*$"))]
    pub of: String,
    /// The last moment whose commits are restored, such as 2027-03-06T09:41:00Z. By default all are.
    #[schemars(extend("format" = "date-time"))]
    to: Option<String>,
    /// The history, where two of them had that moment.
    timeline: Option<String>,
    /// The backup to begin with. By default it is the newest clean one.
    id: Option<String>,
    /// The bucket of that archive, if it is not the one of spec.backup.
    pub s3: Option<S3>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FromPrimary {
    /// HOST:PORT of each server that can become the source's primary.
    hosts: Vec<String>,
    /// A role of the source with the right REPLICATION.
    pub user: String,
    pub password_secret: SecretKey,
    /// The source's superuser, if that is not postgres.
    superuser: Option<String>,
    /// With it each instance makes a slot at the source.
    slot_prefix: Option<String>,
    /// The authorities of the source's certificates. Without them no certificate is checked.
    pub ca: Option<SecretKey>,
    /// prepare opens the approval request. now takes over, if the source is down and an approver agrees.
    pub takeover: Option<Takeover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Takeover {
    Prepare,
    Now,
}

impl Spec {
    pub fn external_primary(&self) -> Option<&FromPrimary> {
        self.source.as_ref()?.primary.as_ref()
    }

    pub fn source_archive(&self) -> Option<&FromBackup> {
        self.source.as_ref()?.backup.as_ref()
    }
}

impl FromPrimary {
    pub fn to_follow_policy(&self) -> ExternalPrimaryPolicy {
        ExternalPrimaryPolicy {
            hosts: self.hosts.clone(),
            user: self.user.clone(),
            superuser: self.superuser.clone().unwrap_or(ExternalPrimaryPolicy::default().superuser),
            slot_prefix: self.slot_prefix.clone().unwrap_or_default(),
            ca: self
                .ca
                .as_ref()
                .map(|_| format!("{SECRET_MOUNT_DIR}/{SOURCE_CA_FILE}"))
                .unwrap_or_default(),
        }
    }
}

impl FromBackup {
    pub fn restore_goal(&self) -> Option<Goal> {
        let to_ms = match &self.to {
            Some(to) => Some(to.parse::<jiff::Timestamp>().ok()?.as_millisecond().try_into().ok()?),
            None => None,
        };
        let restore = v1::RestoreGoal { of: self.of.clone(), to_ms, delayed: String::new() };
        Some(match (self.timeline.clone(), self.id.clone()) {
            (history, Some(backup)) => {
                let (restore, history) = (Some(restore), history.unwrap_or_default());
                Goal::RestoreFrom(v1::RestoreFromGoal { restore, history, backup })
            }
            (Some(history), None) => {
                Goal::RestoreOn(v1::RestoreOnGoal { restore: Some(restore), history })
            }
            (None, None) => Goal::Restore(restore),
        })
    }

    /// Returns the reason string that identifies the restore started for this value of
    /// `spec.source.backup`.
    pub fn cutover_reason(&self) -> String {
        format!("{RESTORE_REASON_PREFIX}{}", short_json_digest(&without_nulls(json!(self))))
    }
}

/// Validates `spec.source`. Each returned message identifies an invalid field and how to fix it.
pub fn validation_errors(name: &str, spec: &Spec) -> Vec<String> {
    let mut all = Vec::new();
    let mut refuse =
        |is_wrong: bool, why: &str| all.extend(is_wrong.then(|| format!("spec.source{why}")));
    if let Some(source) = &spec.source {
        refuse(
            source.backup.is_some() == source.primary.is_some(),
            ": set either backup or primary",
        );
    }
    if let Some(backup) = spec.source_archive() {
        refuse(
            spec.backup.is_none(),
            ".backup: reading the archive requires spec.backup; set that too",
        );
        refuse(
            backup.restore_goal().is_none(),
            ".backup.to: write a time such as 2027-03-06T09:41:00Z",
        );
        refuse(
            backup.s3.is_some() && backup.of == name,
            ".backup.s3: backup.of is this Postgres's own name, and a Postgres cannot use two \
             archives under one name; give this Postgres another name, or use that bucket in \
             spec.backup",
        );
    }
    if let Some(primary) = spec.external_primary() {
        let mut roles = spec.roles.iter().flatten();
        refuse(
            !roles.any(|it| it.name == spec.bootstrap.owner && it.password_secret.is_some()),
            ".primary: the application keeps its existing password, so list bootstrap.owner in \
             spec.roles with a passwordSecret",
        );
        refuse(
            primary.user == spec.bootstrap.owner,
            ".primary.user: use a role other than bootstrap.owner",
        );
    }
    all
}
