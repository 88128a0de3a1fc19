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
/// In `flags`, this prefix before an attribute's name leaves that attribute of an existing role
/// unchanged. It is not a field of its own, because an agent of release 0.3.0 rejects a file with an
/// unknown field.
const KEEP_PREFIX: &str = "keep-";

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
    /// The exact set of attributes from [`ROLE_ATTRIBUTES`] that the role should have, except for
    /// those listed with [`KEEP_PREFIX`]. With `None`, all attributes are left unchanged and a
    /// missing role is not created.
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

/// An attribute or a membership that a role has lost because the declaration does not grant it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemovedPrivilege {
    pub role: String,
    /// An attribute such as `BYPASSRLS`, or a text such as `membership in staff`.
    pub privilege: String,
}

pub(super) struct CatalogChange {
    pub object: String,
    pub action: &'static str,
    /// The SQL statement, or the reason why the change is not allowed.
    pub sql: Result<String, &'static str>,
    /// The privileges that the statement removes.
    pub removes: Vec<RemovedPrivilege>,
}

fn change(object: &str, action: &'static str, sql: String) -> CatalogChange {
    CatalogChange { object: object.to_owned(), action, sql: Ok(sql), removes: Vec::new() }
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

    /// Returns whether the role should have `attribute`, or `None` to leave it unchanged.
    fn desired_attribute(&self, attribute: &str, exists: bool) -> Option<bool> {
        let flags = self.flags.as_ref()?;
        let is_kept = flags.iter().any(|it| it.strip_prefix(KEEP_PREFIX) == Some(attribute));
        (!(exists && is_kept)).then(|| flags.iter().any(|it| it == attribute))
    }

    fn removal(&self, privilege: String) -> RemovedPrivilege {
        RemovedPrivilege { role: self.name.clone(), privilege }
    }

    fn required_change(&self, found: Option<&ExistingRole>) -> Option<CatalogChange> {
        let (object, role) = (format!("role {}", self.name), name(&self.name));
        if self.is_reserved(found) {
            let sql = Err("Regent's own roles and the bootstrap superuser cannot be declared; \
                declare a different role");
            return Some(CatalogChange { object, action: "keep", sql, removes: Vec::new() });
        }
        if self.absent {
            return found.map(|_| change(&object, "drop", format!("DROP ROLE {role}")));
        }
        let (mut words, mut removes) = (String::new(), Vec::new());
        for (at, flag) in ROLE_ATTRIBUTES.iter().enumerate() {
            let has = found.is_some_and(|it| it.flags.get(at) == Some(&true));
            if self.desired_attribute(flag, found.is_some()).is_some_and(|desired| desired != has) {
                words += &format!(" {}{flag}", if has { "no" } else { "" });
                removes.extend(has.then(|| self.removal(flag.to_uppercase())));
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
            Some(_) => {
                let alter = change(&object, "alter", format!("ALTER ROLE {role}{words}"));
                Some(CatalogChange { removes, ..alter })
            }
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
            let sql = format!("REVOKE {} FROM {role}{grantor}", name(&it.role));
            let removes = vec![self.removal(format!("membership in {}", it.role))];
            CatalogChange { removes, ..change(&object, "revoke", sql) }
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
    fn changes(file: Value) -> Vec<CatalogChange> {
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
        catalog.changes(&roles, &owners)
    }

    fn statements(file: Value) -> Vec<String> {
        let all = changes(file).into_iter();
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
    fn each_removed_attribute_and_membership_is_listed_and_a_granted_one_is_not() {
        let app = json!({ "name": "app", "flags": ["replication"], "in_roles": [] });
        let removed = changes(json!({ "roles": [app] })).into_iter().flat_map(|it| it.removes);
        assert_eq!(
            Vec::from_iter(removed.map(|it| it.privilege)),
            ["LOGIN", "CREATEDB", "membership in staff"]
        );
    }

    #[test]
    fn a_kept_attribute_is_unchanged_on_an_existing_role_and_as_listed_on_a_new_one() {
        let flags = ["keep-login", "keep-createdb", "bypassrls", "keep-bypassrls"];
        let roles = json!([{ "name": "app", "flags": flags }, { "name": "new", "flags": flags }]);
        assert_eq!(statements(json!({ "roles": roles })), [r#"CREATE ROLE "new" bypassrls"#]);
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
