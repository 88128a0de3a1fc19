//! Defines the custom resource `Postgres`. The doc comments of its fields are the text that
//! `kubectl explain` shows.

pub mod backup;
pub mod catalog;
pub mod source;
pub mod upgrade;

use std::collections::BTreeMap;

use kube::CustomResource;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::condition::Condition;
use crate::workload::{FreeFormObject, PodTemplate, Storage};

/// Directory in which pods mount the Secret `NAME-passwords`.
pub const SECRET_MOUNT_DIR: &str = "/etc/regent/passwords";

#[derive(CustomResource, Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "regent.example.org",
    version = "v1alpha1",
    kind = "Postgres",
    plural = "postgreses",
    shortname = "pg",
    namespaced,
    status = "Status",
    scale(spec_replicas_path = ".spec.instances", status_replicas_path = ".status.replicas"),
    doc = "A PostgreSQL service: one primary and its standbys.",
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')")
        .message("metadata.name: use at most 40 letters, digits and hyphens, a letter first"),
    validation = Rule::new("self.metadata.name != self.spec.coordinator")
        .message("metadata.name: use another name than that of the Coordinator"),
    printcolumn(name = "Primary", type_ = "string", json_path = ".status.primary"),
    printcolumn(name = "Writes", type_ = "string", json_path = ".status.writes"),
    printcolumn(name = "Instances", type_ = "string", json_path = ".status.ready"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = rules()))]
pub struct Spec {
    /// The Coordinator of this namespace that runs the service. It cannot change.
    #[serde(default = "usual_coordinator")]
    #[schemars(length(min = 1, max = 63))]
    pub coordinator: String,
    /// The number of PostgreSQL servers. Lowering it deletes the volumes of the removed standbys.
    #[serde(default = "count::<3>")]
    #[schemars(range(min = 1, max = 9))]
    pub instances: i32,
    /// An image with PostgreSQL. Without it the present image stays; a new service gets regentImage.
    #[schemars(regex(pattern = r"^\S+$"))]
    pub image: Option<String>,
    /// The image from which pods copy Regent. A change restarts the agents, and not PostgreSQL.
    /// Without it the present image stays; a new service gets that of the operator.
    #[schemars(regex(pattern = r"^\S+$"))]
    pub regent_image: Option<String>,
    /// The volume of each instance.
    pub storage: Storage,
    /// A second volume for the WAL. It cannot be added or removed later.
    pub wal_storage: Option<Storage>,
    /// Requests and limits of the container postgres.
    pub resources: Option<Resources>,
    /// Requests and limits of the container agent, which also runs clones and backups.
    pub agent_resources: Option<Resources>,
    /// The application's database. It can change only with a source, which must have both names.
    #[serde(default)]
    pub bootstrap: Bootstrap,
    /// Roles that the primary keeps as declared. An entry for bootstrap.owner can name its password.
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub roles: Option<Vec<catalog::Role>>,
    /// Databases, and their extensions.
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub databases: Option<Vec<catalog::Database>>,
    /// The keys of the table policy in a declaration. The mode is quorum by default.
    #[serde(default = "usual_policy")]
    #[schemars(schema_with = "super::policy::schema")]
    pub policy: Value,
    /// The longest time that killing PostgreSQL may take. An instance is weak after a slower fence.
    /// A larger budget needs a larger policy.ttl_ms.
    #[serde(default = "count::<500>")]
    #[schemars(range(min = 250, max = 60_000))]
    pub fence_budget_ms: i32,
    /// Settings of all instances. The operator asks for a restart where one is needed.
    pub postgresql: Option<Postgresql>,
    /// Additions to each pod of an instance.
    pub pod_template: Option<PodTemplate>,
    /// Archives WAL and takes base backups. The program gets the variables and volumes of podTemplate.
    pub backup: Option<backup::Backup>,
    /// Where the first data comes from. It counts only until the service has had a primary.
    pub source: Option<source::Source>,
    /// A step of an upgrade to another major version. A changed image alone starts none.
    pub upgrade: Option<upgrade::Upgrade>,
    /// PgBouncer, which holds the application's sessions during a switchover.
    pub pooler: Option<Pooler>,
    /// Drills that run by themselves. The pod NAME-probe runs and measures them.
    pub drills: Option<Vec<super::drills::Drill>>,
    /// Further containers of each instance's pod, in the form that they have in a Pod.
    pub sidecars: Option<Vec<FreeFormObject>>,
    /// Additions to the Services.
    pub services: Option<Services>,
    /// Further DNS names and IP addresses in the certificates of instances and pooler.
    #[schemars(length(max = 64), inner(regex(pattern = r"^(\*\.)?[-.:a-z0-9]{1,253}$")))]
    pub certificate_names: Option<Vec<String>>,
    /// Stops all pods in order. Volumes, Secrets and Services stay.
    #[serde(default)]
    pub stopped: bool,
    /// The operator changes no pod, volume or declaration. Failovers and certificate renewals go on.
    #[serde(default)]
    pub paused: bool,
}

impl Spec {
    /// Returns `Some(true)` if the parameters set `wal_level` to `logical`,
    /// `Some(false)` for `replica`, and otherwise `None`.
    pub fn requests_logical_wal(&self) -> Option<bool> {
        let level = self.postgresql.as_ref()?.parameters.as_ref()?.get("wal_level")?;
        ["logical", "replica"].contains(&&**level).then_some(level == "logical")
    }

    /// True if the spec declares any roles or databases.
    pub fn has_catalog(&self) -> bool {
        self.roles.iter().flatten().count() + self.databases.iter().flatten().count() > 0
    }
}

/// A value in a Secret of this namespace.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SecretKey {
    #[schemars(regex(pattern = "^[a-z0-9][-.a-z0-9]*$"))]
    pub name: String,
    #[serde(default = "usual_key")]
    pub key: String,
}

fn usual_key() -> String {
    "password".to_owned()
}

const IMMUTABLE_FIELD_MESSAGE: &str = "it cannot change after creation; create another Postgres, whose \
    spec.source refers to this one. If this one has no data yet, delete it with its \
    PersistentVolumeClaims and Secrets, and create it again";

fn rules() -> Value {
    let rule = |path, rule, message| json!({ "fieldPath": path, "rule": rule, "message": message });
    json!([
        rule(".coordinator", "self.coordinator == oldSelf.coordinator", IMMUTABLE_FIELD_MESSAGE),
        rule(
            ".bootstrap",
            "self.bootstrap == oldSelf.bootstrap || has(self.source)",
            "it cannot change after creation; to add roles or databases, use spec.roles and \
             spec.databases"
        ),
        rule(
            ".walStorage",
            "has(self.walStorage) == has(oldSelf.walStorage)",
            IMMUTABLE_FIELD_MESSAGE
        ),
        rule(
            ".instances",
            "self.instances > 1 || self.policy.mode == 'lease'",
            "quorum mode needs a standby; use at least 2 instances, or set policy.mode to lease \
             (asynchronous)",
        ),
        rule(
            ".bootstrap.owner",
            "!self.bootstrap.owner.matches('^(postgres$|public$|none$|pg_|regent_)')",
            "this name is reserved; use another one",
        ),
        rule(
            ".bootstrap.database",
            "!(self.bootstrap.database in ['postgres', 'template0', 'template1'])",
            "this name is reserved; use another one",
        ),
    ])
}

fn usual_coordinator() -> String {
    "regent".to_owned()
}

fn usual_policy() -> Value {
    json!({ "mode": "quorum" })
}

fn count<const N: i32>() -> i32 {
    N
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Resources {
    pub requests: Option<BTreeMap<String, Quantity>>,
    pub limits: Option<BTreeMap<String, Quantity>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Quantity(#[schemars(schema_with = "quantity")] Value);

fn quantity(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "x-kubernetes-int-or-string": true,
        "pattern": r"^[0-9]+(\.[0-9]+)?(m|k|Ki|[MGTP]i?)?$",
    })
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Bootstrap {
    #[schemars(length(max = 63), regex(pattern = "^[a-z_][a-z0-9_]*$"))]
    pub database: String,
    /// The role that owns the database. The Secret NAME-app has its password.
    #[schemars(length(max = 63), regex(pattern = "^[a-z_][a-z0-9_]*$"))]
    pub owner: String,
}

impl Default for Bootstrap {
    fn default() -> Self {
        Self { database: "app".to_owned(), owner: "app".to_owned() }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Postgresql {
    /// Parameters of PostgreSQL. Write numbers in quotes.
    pub parameters: Option<BTreeMap<String, String>>,
    /// Lines of pg_hba.conf for clients. By default each role logs in with its password.
    pub access: Option<Vec<String>>,
    /// Lines of pg_ident.conf: maps of user names, such as for certificates.
    pub ident: Option<Vec<String>>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Pooler {
    #[serde(default = "count::<2>")]
    #[schemars(range(min = 1, max = 32))]
    pub instances: i32,
    /// An image with PgBouncer. The default is regentImage.
    pub image: Option<String>,
    /// Requests and limits of the container pgbouncer.
    pub resources: Option<Resources>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Services {
    pub rw: Option<ServiceTemplate>,
    pub ro: Option<ServiceTemplate>,
    pub pooler: Option<ServiceTemplate>,
}

/// The fields have the forms that they have in a Service.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceTemplate {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    #[serde(rename = "type")]
    #[schemars(regex(pattern = "^(ClusterIP|NodePort|LoadBalancer)$"))]
    kind: Option<String>,
    /// Kubernetes lets it not change: delete the Service, and the operator creates it again.
    load_balancer_class: Option<String>,
    load_balancer_source_ranges: Option<Vec<String>>,
    #[schemars(regex(pattern = "^(Cluster|Local)$"))]
    external_traffic_policy: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub observed_generation: Option<i64>,
    /// The instance that has the role. It may be dead: see writes.
    pub primary: Option<String>,
    pub epoch: Option<String>,
    /// ok, down or unknown, by the test commits of the primary's agent.
    pub writes: String,
    /// The instances that serve, of those that are wanted.
    pub ready: Option<String>,
    /// The instances that have a pod, for kubectl scale.
    pub replicas: Option<i32>,
    /// The image of new pods.
    pub image: Option<String>,
    pub regent_image: Option<String>,
    pub instances: Vec<InstanceStatus>,
    /// The newest failover or switchover.
    pub last_operation: Option<Operation>,
    /// The newest restore or upgrade.
    pub last_cutover: Option<Cutover>,
    /// The major version of the data.
    pub major_version: Option<i64>,
    /// The end of the newest backup.
    pub last_backup: Option<String>,
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Cutover {
    pub id: i64,
    pub title: String,
    /// open, done or given-up.
    pub state: String,
    /// The plan, the proofs, and what is given up.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct InstanceStatus {
    pub name: String,
    pub state: String,
    pub worker: Option<String>,
    /// Whether the kernel ends PostgreSQL at the end of its lease. Absent if that is unknown.
    pub armed: Option<bool>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Operation {
    pub id: i64,
    pub kind: String,
    pub phase: String,
    pub from: String,
    pub to: String,
    /// The proof that the old primary cannot acknowledge any more.
    pub out: String,
    /// The proof that the new primary has each acknowledged write.
    pub complete: String,
}
