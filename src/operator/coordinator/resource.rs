//! Defines the `Coordinator` custom resource, and the object names and labels derived from it.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::condition::Condition;
use crate::error::{Error, Result};
use crate::object::{self, COMPONENT_LABEL, COORDINATOR_LABEL, MANAGED_BY_LABEL, OPERATOR_NAME};
use crate::postgres::resource::Resources;
use crate::workload::{PodTemplate, Storage};

pub const MIN_COORDINATORS: usize = 3;
/// Maximum cluster size. An agent may know only the first three coordinators, and every majority of
/// five includes one of those.
pub const MAX_COORDINATORS: usize = 5;
const DURATION: &str = "^[1-9][0-9]{0,4}[hms]$";

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, CustomResource)]
#[kube(
    group = "regent.example.org",
    version = "v1alpha1",
    kind = "Coordinator",
    doc = "Regent's coordinators, which decide the failovers of the databases in a namespace.",
    namespaced,
    status = "Status",
    validation = kube::core::Rule::new("self.metadata.name.matches('^[a-z][-a-z0-9]{0,29}$')")
        .message("metadata.name: use at most 30 of a-z, 0-9 and -, and begin with a letter"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Nodes", type_ = "string", json_path = ".status.readyNodes"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "has(self.issuerRef) ? has(oldSelf.issuerRef) && self.issuerRef == oldSelf.issuerRef \
                 : !has(oldSelf.issuerRef)",
        "message": "issuerRef cannot change, because running pods would not trust the new \
            issuer; create another Coordinator, and copy each database into a new Postgres that \
            uses it, with spec.source",
    },
    {
        "rule": "!has(self.issuerRef) || duration(self.certificates.lifetime) >= duration('1h')",
        "message": "certificates.lifetime: cert-manager needs at least 1h",
    },
    {
        "rule": "!has(self.issuerRef) || self.certificates.authority == 1",
        "message": "certificates.authority: this field cannot be used with issuerRef; rotate the \
            CA at the cert-manager issuer",
    },
]))]
pub struct Spec {
    /// 3 nodes survive the loss of one, and 5 the loss of two.
    #[schemars(extend("enum" = [3, 5], "format" = "int32"))]
    pub nodes: usize,
    /// The image of nodes, routers and command lines. Without it they keep the image that they have.
    #[schemars(regex(pattern = r"^\S+$"))]
    pub image: Option<String>,
    /// The timing of elections: lan for zones of one region, fast for one building, wan for regions.
    #[schemars(extend("enum" = ["lan", "fast", "wan"], "x-kubernetes-validations" = [
        { "rule": "self == oldSelf", "message": "the profile cannot change; create another \
            Coordinator, and copy each database into a new Postgres that uses it, with \
            spec.source" },
    ]))]
    pub profile: String,
    pub storage: Storage,
    /// The resources of each node. Set no CPU limit: a throttled node misses heartbeats.
    pub resources: Option<Resources>,
    pub pod_template: Option<PodTemplate>,
    /// The operator changes no pod and no member. It still renews certificates.
    pub paused: bool,
    /// Begins a new cluster if no node has its own volume any more, as after the restore of a namespace.
    /// The old nodes must be gone. Their audit history and their open approvals are lost.
    pub new_cluster: bool,
    pub issuer_ref: Option<IssuerRef>,
    pub certificates: Certificates,
    /// Each user gets a certificate, and a pod with the command line.
    #[schemars(length(max = 32))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub users: Vec<User>,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            nodes: MIN_COORDINATORS,
            image: None,
            profile: "lan".into(),
            storage: Storage { size: "10Gi".into(), ..Storage::default() },
            resources: None,
            pod_template: None,
            paused: false,
            new_cluster: false,
            issuer_ref: None,
            certificates: Certificates::default(),
            users: Vec::new(),
        }
    }
}

/// An issuer of cert-manager that fills ca.crt. Use it for nothing else: it can certify a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct IssuerRef {
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    pub kind: Option<String>,
    pub group: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Certificates {
    /// A certificate is renewed after two thirds of this time.
    #[schemars(regex(pattern = DURATION), extend("x-kubernetes-validations" = [{
        "rule": "duration(self) >= duration('3m') && duration(self) <= duration('8760h')",
        "message": "use a time from 3m to 8760h",
    }]))]
    pub lifetime: String,
    /// Raise this number to rotate the operator's authority.
    #[schemars(range(min = 1), extend("x-kubernetes-validations" = [
        { "rule": "self >= oldSelf", "message": "the number can only rise" },
    ]))]
    pub authority: i64,
    /// The shortest time between two steps of a rotation. Applications must load ca.crt within it.
    #[schemars(regex(pattern = DURATION), extend("x-kubernetes-validations" = [{
        "rule": "duration(self) >= duration('10s') && duration(self) <= duration('2160h')",
        "message": "use a time from 10s to 2160h",
    }]))]
    pub rotation_pause: String,
    /// The users that the nodes refuse, such as approver/ann.
    #[schemars(length(max = 1000), inner(length(max = 40)))]
    #[schemars(inner(regex(
        pattern = "^(admin|operator|approver|auditor|observer)/[a-z][-a-z0-9]*$"
    )))]
    #[schemars(extend("x-kubernetes-validations" = [{
        "rule": "self.all(it, !it.endsWith('/kubernetes'))",
        "message": "the name kubernetes cannot be revoked, because the operator uses it; rotate \
            the CA instead, by raising certificates.authority",
    }]))]
    pub revoked: Vec<String>,
}

impl Default for Certificates {
    fn default() -> Self {
        Self {
            lifetime: "2160h".into(),
            authority: 1,
            rotation_pause: "24h".into(),
            revoked: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct User {
    /// The name in the audit chain.
    #[schemars(length(max = 24), regex(pattern = "^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    #[schemars(extend("x-kubernetes-validations" = [
        { "rule": "!(self in ['cli', 'kubernetes'])", "message": "the operator uses this name" },
    ]))]
    pub name: String,
    #[schemars(extend("enum" = ["admin", "operator", "approver", "auditor", "observer"]))]
    pub role: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub observed_generation: Option<i64>,
    /// The id of the Raft cluster's incarnation. It appears when three nodes have joined.
    pub cluster_id: Option<String>,
    /// The last image that all nodes ran.
    pub image: Option<String>,
    pub leader: Option<String>,
    pub ready_nodes: Option<String>,
    pub endpoints: Option<Vec<String>>,
    /// It equals spec.certificates.authority when that rotation is complete.
    pub authority: Option<i64>,
    /// The step of a running rotation.
    pub rotation: Option<String>,
    pub nodes: Option<Vec<NodeStatus>>,
    pub conditions: Option<Vec<Condition>>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatus {
    pub name: String,
    /// The id in `regent members list`.
    #[schemars(with = "Option<i64>")]
    pub id: Option<u64>,
    /// The node's own answer, or unknown.
    pub role: String,
    pub zone: Option<String>,
    pub version: Option<String>,
    pub claim: Option<String>,
}

impl Coordinator {
    pub fn read(object: &Value) -> Result<Self> {
        Self::deserialize(object).map_err(Error::other)
    }

    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns the name of one of this resource's Kubernetes objects, formed by appending `suffix`.
    pub fn object_name(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.name())
    }

    pub fn trust_domain(&self) -> String {
        format!("{}.{}", self.name(), self.metadata.namespace.as_deref().unwrap_or_default())
    }

    pub fn spiffe_uri(&self, identity: &str) -> String {
        format!("spiffe://{}/{identity}", self.trust_domain())
    }

    pub fn labels(&self, component: &str) -> Value {
        json!({ MANAGED_BY_LABEL: OPERATOR_NAME, COORDINATOR_LABEL: self.name(), COMPONENT_LABEL: component })
    }

    /// Returns true if the object is labelled as the given component of this resource.
    pub fn is_component(&self, component: &str, object: &Value) -> bool {
        object::label(object, COORDINATOR_LABEL) == self.name()
            && object::label(object, COMPONENT_LABEL) == component
    }

    pub fn owner_reference(&self) -> Value {
        let kind = crate::api::COORDINATOR;
        let metadata = json!({ "name": self.name(), "uid": self.metadata.uid });
        object::owner_reference(
            &json!({ "apiVersion": kind.api_version, "kind": kind.kind, "metadata": metadata }),
        )
    }

    /// Returns the metadata for an object that is deleted together with this resource.
    pub fn owned_metadata(&self, component: &str, name: &str) -> Value {
        json!({ "name": name, "labels": self.labels(component), "ownerReferences": [self.owner_reference()] })
    }

    #[cfg(test)]
    pub fn example(spec: Value) -> Self {
        let metadata = json!({ "name": "regent", "namespace": "shop", "uid": "u" });
        Self::read(&json!({ "metadata": metadata, "spec": spec })).expect("a valid resource")
    }
}
