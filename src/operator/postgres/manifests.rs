//! Builds the names, labels and small Kubernetes objects of one PostgreSQL service: its Services,
//! PodDisruptionBudgets and Secrets.

use serde_json::{Value, json};

use super::record::{self, ServiceRecord};
use crate::object::{
    self, COMPONENT_LABEL, COORDINATOR_LABEL, INSTANCE_LABEL, MANAGED_BY_LABEL, OPERATOR_NAME,
    POSTGRES_LABEL, ROLE_LABEL, secret_data,
};

pub const POSTGRES_PORT: u16 = 5432;
pub const AGENT_PORT: u16 = 8008;
/// Port on which standbys clone the staged copy of the database during a restore.
const STAGING_PORT: u16 = 5532;
/// The operator's finalizer, which has three uses:
///
/// - On a PersistentVolumeClaim, it stops another volume from taking the name while a pod could
///   still start with the old `volume_id`.
/// - On the `Postgres` resource, it lets the operator stop the pods in order and release the
///   claims.
/// - On the passwords Secret, it lets the operator undo a deletion.
pub const FINALIZER: &str = crate::guards::VOLUMES_FINALIZER;

/// A `Postgres` resource, with methods that build the Kubernetes objects belonging to it.
#[derive(Clone, Copy)]
pub struct PostgresManifestBuilder<'a>(pub &'a Value);

pub fn address(ip: &str) -> String {
    if ip.contains(':') {
        format!("[{ip}]:{POSTGRES_PORT}")
    } else {
        format!("{ip}:{POSTGRES_PORT}")
    }
}

/// Returns `passfile` with the password of the role `owner` added or replaced. Used for the
/// application's role, which `policy.check` needs, and for the replication role of an external
/// primary.
pub fn with_passfile_entry(passfile: &str, owner: &str, password: &str) -> String {
    let start = format!("*:*:*:{owner}:");
    let others = passfile.lines().filter(|it| !it.starts_with(&start));
    let own = start.clone() + &password.replace('\\', r"\\").replace(':', r"\:");
    others.chain([own.as_str()]).flat_map(|line| [line, "\n"]).collect()
}

impl<'a> PostgresManifestBuilder<'a> {
    pub fn name(self) -> &'a str {
        object::name(self.0)
    }

    pub fn child_name(self, suffix: &str) -> String {
        format!("{}-{suffix}", self.name())
    }

    /// Returns the DNS names of a Kubernetes Service, shortest first.
    pub fn service_dns_names(self, service: &str) -> [String; 4] {
        let host = format!("{service}.{}", object::string_at(self.0, "/metadata/namespace"));
        [
            service.to_owned(),
            host.clone(),
            format!("{host}.svc"),
            format!("{host}.svc.cluster.local"),
        ]
    }

    pub fn selector(self, component: &str) -> Value {
        json!({ POSTGRES_LABEL: self.name(), COMPONENT_LABEL: component })
    }

    pub fn labels(self, component: &str) -> Value {
        let mut labels = self.selector(component);
        labels[MANAGED_BY_LABEL] = OPERATOR_NAME.into();
        labels[COORDINATOR_LABEL] = self.0["spec"]["coordinator"].clone();
        labels
    }

    pub fn metadata(self, name: &str, component: &str) -> Value {
        let owner = object::owner_reference(self.0);
        json!({ "name": name, "labels": self.labels(component), "ownerReferences": [owner] })
    }

    /// Returns metadata without an owner reference, for an object that must survive the deletion of
    /// the `Postgres` resource.
    pub fn metadata_without_owner(self, name: &str) -> Value {
        json!({ "name": name, "labels": self.labels("postgres") })
    }

    pub fn instance_service(self, instance: &str, cluster_ip: Option<&str>) -> Value {
        json!({ "metadata": self.metadata(instance, "postgres"), "spec": {
            "clusterIP": cluster_ip,
            // Replication must keep working even when Kubernetes considers the pod unready.
            "publishNotReadyAddresses": true,
            "selector": { INSTANCE_LABEL: instance },
            "ports": [
                { "name": "postgres", "port": POSTGRES_PORT },
                { "name": "staging", "port": STAGING_PORT },
                { "name": "agent", "port": AGENT_PORT },
            ],
        }})
    }

    /// Builds a Service for clients, without a selector. The router pods write the endpoints of the
    /// `-rw` and `-ro` Services.
    pub fn routed_service(self, suffix: &str) -> Value {
        let metadata = self.metadata(&self.child_name(suffix), "postgres");
        let spec = json!({ "ports": [{ "name": "postgres", "port": POSTGRES_PORT }] });
        self.with_template(suffix, json!({ "metadata": metadata, "spec": spec }))
    }

    /// Merges the matching entry of `spec.services` into `service`, without overwriting the
    /// operator's own labels.
    fn with_template(self, suffix: &str, mut service: Value) -> Value {
        for (field, value) in self.0["spec"]["services"][suffix].as_object().into_iter().flatten() {
            let Some(entries) = value.as_object() else {
                service["spec"][field] = value.clone();
                continue;
            };
            for (key, text) in entries {
                let place = &mut service["metadata"][field][key];
                if place.is_null() {
                    *place = text.clone();
                }
            }
        }
        service
    }

    /// Builds the PodDisruptionBudgets of the primary and of the standbys. Their selectors are
    /// disjoint, because Kubernetes cannot evict a pod that has two budgets.
    ///
    /// The primary's budget uses `maxUnavailable: 0`. After a role change two pods briefly have the
    /// primary's label, and Kubernetes does not recompute a budget when a pod loses a label. With
    /// `minAvailable: 1`, it would therefore keep allowing the eviction of the new primary.
    pub fn disruption_budgets(self, needed_standbys: usize) -> [Value; 2] {
        let budget = |suffix, role, (limit, count): (&str, usize), unhealthy| {
            json!({ "metadata": self.metadata(&self.child_name(suffix), "postgres"), "spec": {
                limit: count,
                "unhealthyPodEvictionPolicy": unhealthy,
                "selector": { "matchLabels": { POSTGRES_LABEL: self.name(), ROLE_LABEL: role } },
            }})
        };
        [
            budget("primary", "primary", ("maxUnavailable", 0), "IfHealthyBudget"),
            budget("standbys", "standby", ("minAvailable", needed_standbys), "AlwaysAllow"),
        ]
    }

    pub fn passwords_secret(
        self,
        record: &ServiceRecord,
        mut generate: impl FnMut() -> String,
    ) -> Value {
        let app = generate();
        let own = ["agent", "replication", "rewind"]
            .map(|role| format!("*:*:*:regent_{role}:{}\n", generate()));
        let passfile = with_passfile_entry(&own.concat(), &record.bootstrap.owner, &app);
        let mut metadata = self.metadata_without_owner(&self.child_name("passwords"));
        metadata["annotations"][record::SERVICE_RECORD_ANNOTATION] = record.to_json().into();
        json!({ "metadata": metadata, "data": secret_data(&[("pgpass", &passfile), ("app", &app)]) })
    }

    pub fn app_secret(
        self,
        record: &ServiceRecord,
        password: &str,
        ips: &[&str],
        ca: &str,
    ) -> Value {
        let (user, database) = (&record.bootstrap.owner, &record.bootstrap.database);
        let [_, _, host, _] = self.service_dns_names(&self.child_name("rw"));
        let escape = |byte: u8| {
            if byte.is_ascii_alphanumeric() {
                char::from(byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        };
        let escaped: String = password.bytes().map(escape).collect();
        let uri = |hosts: String| format!("postgresql://{user}:{escaped}@{hosts}/{database}");
        let all = ips.iter().map(|ip| address(ip)).collect::<Vec<_>>().join(",");
        let data = secret_data(&[
            ("username", user),
            ("password", password),
            ("dbname", database),
            ("host", &host),
            ("port", &POSTGRES_PORT.to_string()),
            ("uri", &uri(address(&host))),
            ("hosts", &ips.join(",")),
            ("direct-uri", &(uri(all) + "?target_session_attrs=read-write&connect_timeout=2")),
            ("ca.crt", ca),
        ]);
        json!({ "metadata": self.metadata_without_owner(&self.child_name("app")), "data": data })
    }
}
