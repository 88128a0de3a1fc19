//! Computes the SQL statements that turn a server's roles, databases and extensions into the
//! declared ones.
//!
//! Objects that the declaration does not mention are left alone. To avoid unintended data loss, no
//! statement uses `FORCE`, and no `DROP` uses `CASCADE`.

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier as name, escape_literal as literal};
use serde::Deserialize;

use crate::orders::Secret;
use crate::postgres::auth::scram;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};

/// The role attributes, in the order of [`ExistingRole::flags`].
const ROLE_ATTRIBUTES: [&str; 6] =
    ["login", "superuser", "createdb", "createrole", "replication", "bypassrls"];

/// The declared roles and databases, as read from `catalog.json`. It does not implement `Debug`,
/// because it contains passwords.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeclaredCatalog {
    /// An identifier that the file's author chose for this content. The agent reports it once the
    /// catalog has been applied.
    pub id: String,
    roles: Vec<DeclaredRole>,
    pub(super) databases: Vec<DeclaredDatabase>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeclaredRole {
    name: String,
    absent: bool,
    /// The exact set of attributes from [`ROLE_ATTRIBUTES`] that the role should have. With `None`,
    /// the attributes are left unchanged and a missing role is not created.
    flags: Option<Vec<String>>,
    connection_limit: Option<i32>,
    /// The exact set of roles that this role should be a member of. With `None`, memberships are
    /// left unchanged.
    in_roles: Option<Vec<String>>,
    password: Option<String>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct DeclaredDatabase {
    pub name: String,
    pub absent: bool,
    owner: Option<String>,
    /// The encoding and the locale apply only when the database is created.
    encoding: Option<String>,
    locale: Option<String>,
    pub extensions: Vec<DeclaredExtension>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct DeclaredExtension {
    name: String,
    absent: bool,
    version: Option<String>,
    /// The schema to install the extension into. It applies only when the extension is created.
    schema: Option<String>,
}

/// The server's existing objects of one kind, keyed by name.
pub(super) type ExistingObjects<T> = BTreeMap<String, T>;

#[derive(Clone, Default)]
pub(super) struct ExistingRole {
    pub verifier: Option<String>,
    pub connection_limit: i32,
    /// True for the bootstrap superuser, which `initdb` created.
    pub is_bootstrap_superuser: bool,
    pub flags: Vec<bool>,
    pub memberships: Vec<RoleMembership>,
}

/// One grant of a role to a member.
#[derive(Clone)]
pub(super) struct RoleMembership {
    pub role: String,
    /// The role that granted the membership, or `None` before PostgreSQL 16. From 16 on, several
    /// grantors can grant the same role, and a `REVOKE` without `GRANTED BY` removes only the
    /// bootstrap superuser's grant.
    pub grantor: Option<String>,
}

pub(super) struct CatalogChange {
    pub object: String,
    pub action: &'static str,
    /// The SQL statement, or the reason why the change is not allowed.
    pub sql: Result<String, &'static str>,
}

fn change(object: &str, action: &'static str, sql: String) -> CatalogChange {
    CatalogChange { object: object.to_owned(), action, sql: Ok(sql) }
}

fn clause(word: &str, value: Option<&String>, quote: fn(&str) -> String) -> String {
    value.map(|it| format!(" {word} {}", quote(it))).unwrap_or_default()
}

impl DeclaredCatalog {
    /// Returns the changes in execution order: roles are created before their memberships and
    /// databases, and dropped after them. `owners` maps each existing database to its owner.
    pub(super) fn changes(
        &self,
        roles: &ExistingObjects<ExistingRole>,
        owners: &ExistingObjects<String>,
    ) -> Vec<CatalogChange> {
        let (absent, present): (Vec<_>, Vec<_>) = self.roles.iter().partition(|it| it.absent);
        let own = |it: &&DeclaredRole| it.required_change(roles.get(&it.name));
        let mut all = Vec::from_iter(present.iter().filter_map(own));
        all.extend(present.iter().flat_map(|it| it.membership_changes(roles.get(&it.name))));
        all.extend(self.databases.iter().filter_map(|it| it.required_change(owners.get(&it.name))));
        all.extend(absent.iter().filter_map(own));
        all
    }
}

impl DeclaredRole {
    fn is_reserved(&self, found: Option<&ExistingRole>) -> bool {
        found.is_some_and(|it| it.is_bootstrap_superuser)
            || [AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE].contains(&&*self.name)
    }

    fn required_change(&self, found: Option<&ExistingRole>) -> Option<CatalogChange> {
        let (object, role) = (format!("role {}", self.name), name(&self.name));
        if self.is_reserved(found) {
            let sql = Err("Regent's own roles and the bootstrap superuser cannot be declared; \
                declare a different role");
            return Some(CatalogChange { object, action: "keep", sql });
        }
        if self.absent {
            return found.map(|_| change(&object, "drop", format!("DROP ROLE {role}")));
        }
        let mut words = String::new();
        for (at, flag) in ROLE_ATTRIBUTES.iter().enumerate() {
            let desired = self.flags.as_ref().map(|all| all.iter().any(|it| it == flag));
            let has = found.is_some_and(|it| it.flags.get(at) == Some(&true));
            if desired.is_some_and(|desired| desired != has) {
                words += &format!(" {}{flag}", if has { "no" } else { "" });
            }
        }
        let limit = found.map_or(-1, |it| it.connection_limit);
        if let Some(desired) = self.connection_limit.filter(|it| *it != limit) {
            words += &format!(" CONNECTION LIMIT {desired}");
        }
        let stored = found.and_then(|it| it.verifier.as_deref()).unwrap_or_default();
        let password = self.password.as_deref().map(Secret::of);
        if let Some(new) = password.filter(|it| !scram::matches_password(stored, it)) {
            words += &format!(" PASSWORD {}", literal(&scram::standard_verifier(&new)));
        }
        match found {
            None if self.flags.is_none() => None,
            None => Some(change(&object, "create", format!("CREATE ROLE {role}{words}"))),
            Some(_) if words.is_empty() => None,
            Some(_) => Some(change(&object, "alter", format!("ALTER ROLE {role}{words}"))),
        }
    }

    fn membership_changes(&self, found: Option<&ExistingRole>) -> Vec<CatalogChange> {
        let Some(desired) = self.in_roles.as_ref().filter(|_| !self.is_reserved(found)) else {
            return Vec::new();
        };
        let (object, role) = (format!("role {}", self.name), name(&self.name));
        let has = found.map_or(&[][..], |it| &it.memberships);
        let grant = |it: &String| change(&object, "grant", format!("GRANT {} TO {role}", name(it)));
        let revoke = |it: &RoleMembership| {
            let grantor = clause("GRANTED BY", it.grantor.as_ref(), name);
            change(&object, "revoke", format!("REVOKE {} FROM {role}{grantor}", name(&it.role)))
        };
        let missing = desired.iter().filter(|group| has.iter().all(|it| it.role != **group));
        let undeclared = has.iter().filter(|it| !desired.contains(&it.role));
        missing.map(grant).chain(undeclared.map(revoke)).collect()
    }
}

impl DeclaredDatabase {
    fn required_change(&self, owner: Option<&String>) -> Option<CatalogChange> {
        let (object, database) = (format!("database {}", self.name), name(&self.name));
        let (action, sql) = match owner {
            _ if self.absent => owner.map(|_| ("drop", format!("DROP DATABASE {database}")))?,
            Some(owner) => {
                let desired = self.owner.as_ref().filter(|it| *it != owner)?;
                ("alter", format!("ALTER DATABASE {database} OWNER TO {}", name(desired)))
            }
            None => {
                let own = clause("ENCODING", self.encoding.as_ref(), literal)
                    + &clause("LOCALE", self.locale.as_ref(), literal);
                // Only `template0` allows another encoding or locale.
                let template = if own.is_empty() { "" } else { " TEMPLATE template0" };
                let owner = clause("OWNER", self.owner.as_ref(), name);
                ("create", format!("CREATE DATABASE {database}{owner}{template}{own}"))
            }
        };
        Some(change(&object, action, sql))
    }

    pub fn extension_changes(
        &self,
        owner: &str,
        versions: &ExistingObjects<String>,
    ) -> Vec<CatalogChange> {
        let one = |it: &DeclaredExtension| {
            let (extension, found) = (name(&it.name), versions.get(&it.name));
            let (action, sql) = match found {
                _ if it.absent => found.map(|_| ("drop", format!("DROP EXTENSION {extension}")))?,
                Some(found) => {
                    let desired = literal(it.version.as_ref().filter(|it| *it != found)?);
                    ("update", format!("ALTER EXTENSION {extension} UPDATE TO {desired}"))
                }
                None => {
                    let more = clause("SCHEMA", it.schema.as_ref(), name)
                        + &clause("VERSION", it.version.as_ref(), literal);
                    // PostgreSQL refuses to create a schema with the reserved prefix `pg_`, even
                    // with `IF NOT EXISTS`.
                    let creatable = it.schema.as_ref().filter(|it| !it.starts_with("pg_"));
                    let schema = creatable.map_or_else(String::new, |it| {
                        format!(
                            "CREATE SCHEMA IF NOT EXISTS {} AUTHORIZATION {}",
                            name(it),
                            name(owner)
                        )
                    });
                    // Otherwise the session's `search_path` would put the extension into
                    // `pg_catalog`.
                    let path = "SET LOCAL search_path = public";
                    (
                        "create",
                        format!(
                            "{path};{schema}; CREATE EXTENSION IF NOT EXISTS {extension}{more} CASCADE"
                        ),
                    )
                }
            };
            Some(change(&format!("extension {} in {}", it.name, self.name), action, sql))
        };
        self.extensions.iter().filter_map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Beside the first superuser, the server has the role `app` with its database.
    fn statements(file: Value) -> Vec<String> {
        let app = ExistingRole {
            verifier: Some(scram::standard_verifier(&Secret::of("old"))),
            connection_limit: -1,
            flags: vec![true, false, true, false, false, false],
            memberships: vec![RoleMembership { role: "staff".to_owned(), grantor: None }],
            is_bootstrap_superuser: false,
        };
        let first = ExistingRole { is_bootstrap_superuser: true, ..app.clone() };
        let roles = ExistingObjects::from([("app".to_owned(), app), ("boss".to_owned(), first)]);
        let owners = ExistingObjects::from([("app".to_owned(), "app".to_owned())]);
        let catalog: DeclaredCatalog = serde_json::from_value(file).expect("a catalog");
        let all = catalog.changes(&roles, &owners).into_iter();
        all.map(|it| it.sql.unwrap_or_else(|_| format!("refused: {}", it.object))).collect()
    }

    #[test]
    fn a_catalog_that_is_in_force_or_names_nothing_changes_nothing() {
        let app = json!({ "name": "app", "password": "old", "flags": ["login", "createdb"] });
        let roles =
            json!([app, { "name": "gone", "absent": true }, { "name": "x", "password": "y" }]);
        let same = json!({ "roles": roles, "databases": [{ "name": "app", "owner": "app" }] });
        assert_eq!([statements(same), statements(json!({}))], [[""; 0]; 2]);
    }

    #[test]
    fn roles_come_before_their_databases_and_go_after_them() {
        let roles = json!([
            { "name": "app", "absent": true },
            { "name": "a\"b", "flags": ["login"], "in_roles": ["later"] },
            { "name": "later", "flags": [] },
        ]);
        let databases =
            json!([{ "name": "app", "absent": true }, { "name": "new", "locale": "C" }]);
        assert_eq!(
            statements(json!({ "roles": roles, "databases": databases })),
            [
                r#"CREATE ROLE "a""b" login"#,
                r#"CREATE ROLE "later""#,
                r#"GRANT "later" TO "a""b""#,
                r#"DROP DATABASE "app""#,
                r#"CREATE DATABASE "new" TEMPLATE template0 LOCALE 'C'"#,
                r#"DROP ROLE "app""#,
            ]
        );
    }

    #[test]
    fn a_right_that_is_not_declared_is_revoked_and_no_password_is_sent() {
        let app =
            json!({ "name": "app", "password": "new one", "flags": ["login"], "in_roles": [] });
        let all = statements(json!({ "roles": [app] }));
        assert!(all[0].starts_with(r#"ALTER ROLE "app" nocreatedb PASSWORD 'SCRAM-"#), "{all:?}");
        assert_eq!(all[1], r#"REVOKE "staff" FROM "app""#);
    }

    #[test]
    fn the_roles_that_regent_needs_stay() {
        let roles =
            json!([{ "name": "boss", "in_roles": [] }, { "name": AGENT_ROLE, "absent": true }]);
        assert_eq!(
            statements(json!({ "roles": roles })),
            ["refused: role boss", "refused: role regent_agent"]
        );
    }
}
