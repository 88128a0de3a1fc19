//! Defines `spec.roles` and `spec.databases` of the `Postgres` resource, and converts them to the
//! catalog file that the agents apply (docs/adr/0046).

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{SecretKey, Spec};
use crate::object::{short_json_digest, without_nulls};

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Ensure {
    #[default]
    Present,
    Absent,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Role {
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// absent drops the role. A role that is removed from this list stays as it is.
    #[serde(default)]
    ensure: Ensure,
    /// Without it the role keeps its password. The Secret is read every 5 s.
    pub password_secret: Option<SecretKey>,
    /// True by default. The other attributes are false by default. In a database that started from
    /// spec.source, an attribute that this entry has never set stays as it was in the source.
    login: Option<bool>,
    superuser: Option<bool>,
    createdb: Option<bool>,
    createrole: Option<bool>,
    replication: Option<bool>,
    bypassrls: Option<bool>,
    #[schemars(range(min = -1))]
    connection_limit: Option<i32>,
    /// The role is a member of these roles, and of no others. Without the field its memberships stay.
    in_roles: Option<Vec<String>>,
}

impl Role {
    /// Returns each boolean attribute with the value that the entry gives it, if any.
    fn attributes(&self) -> [(&'static str, Option<bool>); 6] {
        [
            ("login", self.login),
            ("superuser", self.superuser),
            ("createdb", self.createdb),
            ("createrole", self.createrole),
            ("replication", self.replication),
            ("bypassrls", self.bypassrls),
        ]
    }
}

const CONNECTION_LIMIT: &str = "connectionLimit";

/// The attributes that the entry of each role in `spec.roles` sets, or has set earlier.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ManagedAttributes(BTreeMap<String, BTreeSet<String>>);

impl ManagedAttributes {
    /// Returns every attribute of each role that `spec` lists.
    pub fn all_of(spec: &Spec) -> Self {
        let all = |role: &Role| {
            let names = role.attributes().map(|it| it.0).into_iter().chain([CONNECTION_LIMIT]);
            (role.name.clone(), names.map(str::to_owned).collect())
        };
        Self(spec.roles.iter().flatten().map(all).collect())
    }

    /// Adds the attributes that `spec` sets, and forgets the roles that it no longer lists.
    pub fn add_listed(&mut self, spec: &Spec) {
        let mut earlier = std::mem::take(&mut self.0);
        for role in spec.roles.iter().flatten() {
            let mut names = earlier.remove(&role.name).unwrap_or_default();
            let listed = role.attributes().into_iter().filter(|(_, value)| value.is_some());
            names.extend(listed.map(|(name, _)| name.to_owned()));
            names.extend(role.connection_limit.map(|_| CONNECTION_LIMIT.to_owned()));
            self.0.insert(role.name.clone(), names);
        }
    }

    fn contains(&self, role: &str, attribute: &str) -> bool {
        self.0.get(role).is_some_and(|names| names.contains(attribute))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Database {
    #[schemars(length(min = 1, max = 63))]
    name: String,
    /// absent drops the database with its data. A database that is removed from this list stays.
    #[serde(default)]
    ensure: Ensure,
    /// Without it an existing database keeps its owner, and a new one belongs to the superuser.
    owner: Option<String>,
    /// It counts only when the database is created.
    encoding: Option<String>,
    /// It counts only when the database is created.
    locale: Option<String>,
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    extensions: Option<Vec<Extension>>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
struct Extension {
    #[schemars(length(min = 1, max = 63))]
    name: String,
    /// absent drops the extension, unless another object depends on it.
    #[serde(default)]
    ensure: Ensure,
    /// Without it an existing extension keeps its version.
    version: Option<String>,
    /// It counts only when the extension is created.
    schema: Option<String>,
}

/// Validates `spec.roles` and `spec.databases`. Each returned message identifies an invalid field
/// and how to fix it.
pub fn validation_errors(spec: &Spec) -> Vec<String> {
    let mut all = Vec::new();
    // PostgreSQL would truncate a longer name, so the declared name would never be found.
    let is_long = |name: &str| name.len() > 63;
    for Role { name, ensure, login, .. } in spec.roles.iter().flatten() {
        let is_reserved = ["postgres", "public", "none"].contains(&&**name)
            || ["pg_", "regent_"].iter().any(|it| name.starts_with(it));
        let locks_out = *ensure == Ensure::Absent || *login == Some(false);
        if is_reserved || is_long(name) {
            all.push(format!(
                "spec.roles: the name {name} is reserved or too long; use another one (postgres, \
                 public, none, pg_* and regent_* are reserved)"
            ));
        } else if *name == spec.bootstrap.owner && locks_out {
            all.push(format!(
                "spec.roles: {name} is bootstrap.owner, and must be able to log in; \
                do not set ensure: absent or login: false for it"
            ));
        }
    }
    for Database { name, ensure, .. } in spec.databases.iter().flatten() {
        let is_needed = [&*spec.bootstrap.database, "postgres", "template1"].contains(&&**name);
        if name == "template0" || is_long(name) || is_needed && *ensure == Ensure::Absent {
            all.push(format!(
                "spec.databases: {name} is a required database that cannot be changed this way, \
                 or its name is too long; remove the entry (template0 cannot be listed; \
                 postgres, template1 and bootstrap.database cannot be dropped)"
            ));
        }
    }
    all
}

/// Builds the catalog file for the agents. `passwords` maps role names to passwords; a password for
/// an undeclared role is set only if that role exists. `salt` keeps the file's id, which the agent
/// publishes, from revealing anything about the passwords. With `managed`, all other attributes of
/// existing roles stay unchanged.
pub fn build_catalog_file(
    spec: &Spec,
    managed: Option<&ManagedAttributes>,
    passwords: &BTreeMap<&str, String>,
    salt: &str,
) -> Value {
    let declared = spec.roles.as_deref().unwrap_or_default();
    let role = |it: &Role| {
        let is_managed = |attribute| managed.is_none_or(|all| all.contains(&it.name, attribute));
        let mut flags = Vec::new();
        for (attribute, value) in it.attributes() {
            flags.extend(value.unwrap_or(attribute == "login").then(|| attribute.to_owned()));
            flags.extend((!is_managed(attribute)).then(|| format!("keep-{attribute}")));
        }
        let limit = is_managed(CONNECTION_LIMIT).then(|| it.connection_limit.unwrap_or(-1));
        json!({
            "name": it.name, "absent": it.ensure == Ensure::Absent, "flags": flags,
            "connection_limit": limit, "in_roles": it.in_roles,
            "password": passwords.get(&*it.name),
        })
    };
    let others = passwords.iter().filter(|(name, _)| declared.iter().all(|it| it.name != **name));
    let others = others.map(|(name, password)| json!({ "name": name, "password": password }));
    let extension = |it: &Extension| {
        let absent = it.ensure == Ensure::Absent;
        json!({ "name": it.name, "absent": absent, "version": it.version, "schema": it.schema })
    };
    let database = |it: &Database| {
        json!({
            "name": it.name, "absent": it.ensure == Ensure::Absent, "owner": it.owner,
            "encoding": it.encoding, "locale": it.locale,
            "extensions": it.extensions.iter().flatten().map(extension).collect::<Value>(),
        })
    };
    let mut file = without_nulls(json!({
        "roles": declared.iter().map(role).chain(others).collect::<Value>(),
        "databases": spec.databases.iter().flatten().map(database).collect::<Value>(),
    }));
    file["id"] = short_json_digest(&json!([file, salt])).into();
    file
}
