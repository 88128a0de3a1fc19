//! Compares the system catalogs as entries with a name and a value: schema, roles, privileges and
//! settings.
//!
//! Each entry has a part that a report may show, and a hidden part such as a function body or a
//! password. Entries identify objects by name and never by OID, so they also work for a copy whose
//! OIDs differ.

use futures::future::join_all;
use postgres_protocol::escape::escape_literal;
use regent_core::verify::DatabaseAspect;

use super::listing::{RowListing, RowSplit};
use super::{ComparedCopyKind, Comparison, SOURCE};
use crate::postgres::connection::link::get;

const REGENT_ROLES_PATTERN: &str = "'^regent_(agent|replication|rewind|link|refill)$'";
/// Regular expression that matches casts of an array and of its elements. A dump and restore moves
/// the cast of `ARRAY[..]::text[]` to the elements, as in every `IN` on a `varchar`. The first
/// group skips string literals.
const ARRAY_CASTS_PATTERN: &str = r#"$re$(?x) ('[^']*')
  | (\]) ::(?:[a-z0-9_ .]|"[^"]*"|\([0-9,]+\))+ \[\]
  | (?: ::(?:[a-z0-9_ .]|"[^"]*"|\([0-9,]+\))+ )+ (?= (?:,[^][]*)? \])$re$"#;
/// Query that generates the SQL for one checksum over all catalogs. A row of a built-in object
/// contributes only its `xmin`.
const CATALOG_CHECKSUM_SQL: &str = "SELECT 'SELECT sum(hash)::text AS sum FROM (' || string_agg(format(
    'SELECT hashtextextended(CASE WHEN %I >= 16384 THEN x::text ELSE %L END, xmin::text::int8) FROM %I x',
    attname, '', relname), ' UNION ALL ') || ') every (hash)' AS sql
  FROM pg_class c JOIN pg_attribute ON (attrelid, attnum, atttypid) = (c.oid, 1, 26)
  WHERE relnamespace = 11 AND relkind = 'r' AND relname !~ '^pg_(statistic|statistic_ext_data|largeobject)$'";

/// Builds the SQL that lists the catalog entries for one comparison.
pub(super) struct CatalogQueries<'e> {
    pub copy_kind: &'e ComparedCopyKind,
    /// The oldest major version among the servers.
    pub version: i32,
    /// True if roles, databases and tablespaces are included. They are cluster-wide, so they are
    /// compared in only one database.
    pub with_shared: bool,
    pub sees_passwords: bool,
}

pub(super) fn sorted_array_sql(array: &str) -> String {
    format!("(SELECT string_agg(it, ',' ORDER BY it COLLATE \"C\") FROM unnest({array}) it)")
}

impl CatalogQueries<'_> {
    pub fn is_physical_copy(&self) -> bool {
        *self.copy_kind == ComparedCopyKind::Physical
    }

    /// Returns the SQL expression `raw` as text for a physical copy, and `NULL` otherwise.
    pub fn physical_only_sql(&self, raw: &str) -> String {
        if self.is_physical_copy() { format!("({raw})::text") } else { "NULL".to_owned() }
    }

    /// Returns the SQL for an object's definition: the stored form on a physical copy, and the
    /// printed form for the other site of an active-active pair.
    pub fn definition_sql(&self, raw: &str, printed: &str) -> String {
        match self.copy_kind {
            ComparedCopyKind::Site { .. } => {
                format!("regexp_replace(({printed})::text, {ARRAY_CASTS_PATTERN}, '\\1\\2', 'g')")
            }
            _ => self.physical_only_sql(raw),
        }
    }

    /// Returns the SQL condition that a schema is included in the comparison.
    pub fn schema_condition(&self, space: &str) -> String {
        let system = if self.is_physical_copy() { "" } else { "pg_catalog|information_schema|" };
        format!(
            "{space} NOT IN (SELECT oid FROM pg_namespace
               WHERE nspname ~ '^({system}pg_toast.*|pg_temp_.*|regent|regent_upgrade)$')"
        )
    }

    /// Returns the SQL condition for the rows of `pg_class c` that are compared. A drill's probe
    /// table is excluded, because it exists in only one site.
    pub fn relation_condition(&self) -> String {
        let visible = self.schema_condition("c.relnamespace");
        format!("c.oid >= 16384 AND c.relname !~ '^regent_drill_probe' AND {visible}")
    }

    /// Returns SQL that prints an ACL's privileges without grantors. MAINTAIN is ignored after an
    /// upgrade, because PostgreSQL 17 adds it to every `GRANT ALL`.
    fn privileges(&self, acl: &str) -> String {
        let newer = if *self.copy_kind == ComparedCopyKind::Upgraded { "MAINTAIN" } else { "" };
        format!(
            "(SELECT string_agg(role || '=' || rights, ' ' ORDER BY role) FROM (
                SELECT CASE grantee WHEN 0 THEN 'public' ELSE grantee::regrole::text END COLLATE \"C\" \
                  AS role,
                  string_agg(DISTINCT (lower(privilege_type) || CASE WHEN is_grantable THEN '*' ELSE '' END)
                    COLLATE \"C\", ',') AS rights
                FROM aclexplode(nullif({acl}, '{{}}')) WHERE privilege_type <> '{newer}' GROUP BY 1) one
              WHERE role !~ {REGENT_ROLES_PATTERN})"
        )
    }

    /// Returns the SQL for one entry per database object. When two sites are compared, all objects
    /// of an extension share one name, so that they do not crowd out other differences.
    fn object_entries_sql(&self, value: &str, condition: &str) -> String {
        let is_site = matches!(self.copy_kind, ComparedCopyKind::Site { .. });
        format!(
            "SELECT coalesce('the objects of extension ' || extname, name),
               CASE WHEN extname IS NULL THEN shown END,
               CASE WHEN extname IS NULL THEN hidden ELSE concat(name, shown, hidden) END, version
             FROM (SELECT class, id, (SELECT type || ' ' || identity FROM pg_identify_object(class, id, 0)),
                 {value}, version FROM ({} OFFSET 0) objects WHERE {condition})
               named (class, id, name, shown, hidden, version)
             LEFT JOIN (pg_depend JOIN pg_extension e ON e.oid = refobjid)
               ON {is_site} AND (classid, objid, deptype) = (class, id, 'e')",
            self.object_queries().join(" UNION ALL ")
        )
    }

    fn column_entries_sql(&self, value: &str, condition: &str) -> String {
        format!(
            "SELECT format('column %s.%I', attrelid::regclass, attname), {value}, a.xmin::text::int8
             FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid
             LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
             WHERE attnum > 0 AND NOT attisdropped AND {condition} AND {}",
            self.relation_condition()
        )
    }

    fn schema(&self) -> Vec<String> {
        let default = self.definition_sql(
            "adbin, attnum, attstorage, attoptions",
            "concat(attidentity, pg_get_expr(adbin, adrelid, true))",
        );
        let own = match self.copy_kind {
            ComparedCopyKind::Site { column } => escape_literal(column),
            _ => "''".to_owned(),
        };
        let column = format!(
            "concat_ws(' ', format_type(atttypid, atttypmod), CASE WHEN attnotnull THEN 'not null' END,
               CASE WHEN attidentity <> '' THEN 'identity' END, \
                 CASE WHEN attgenerated <> '' THEN 'generated' END,
               (SELECT 'collate ' || collname FROM pg_collation WHERE oid = attcollation AND oid <> 100)),
             CASE WHEN quote_ident(attname) <> {own} THEN {default} END"
        );
        let mut all = vec![
            self.object_entries_sql("shown, hidden", "true"),
            self.column_entries_sql(&column, "relkind IN ('r', 'p', 'm', 'f', 'c')"),
        ];
        let comments = |catalog: &str, part: &str| {
            format!(
                "SELECT name, NULL, description, version FROM (SELECT description, \
                  xmin::text::int8 AS version,
                   (SELECT 'comment on ' || identity FROM pg_identify_object(classoid, objoid, \
                     {part})) AS name
                 FROM {catalog} WHERE objoid >= 16384) all_comments WHERE name !~ 'pg_temp'"
            )
        };
        if self.is_physical_copy() {
            all.push(comments("pg_description", "objsubid"));
            all.extend(self.with_shared.then(|| comments("pg_shdescription", "0")));
        }
        all
    }

    fn privilege_queries(&self) -> Vec<String> {
        let owned = |owner: &str, acl: &str| {
            format!(
                "concat_ws(', ', 'owner ' || {owner}::regrole, {}), NULL::text",
                self.privileges(acl)
            )
        };
        let mut all = vec![
            self.object_entries_sql(&owned("owner", "acl"), "owner <> 0"),
            self.column_entries_sql(
                &format!("{}, NULL", self.privileges("attacl")),
                "attacl <> '{}'",
            ),
        ];
        if self.with_shared && self.version >= 15 {
            all.push(format!(
                "SELECT * FROM (SELECT 'parameter ' || parname, {} AS rights, NULL, xmin::text::int8
                 FROM pg_parameter_acl) it WHERE rights ~ ' '",
                self.privileges("paracl")
            ));
        }
        all
    }

    fn roles(&self) -> Vec<String> {
        let (catalog, password) =
            if self.sees_passwords { ("pg_authid", "rolpassword") } else { ("pg_roles", "NULL") };
        let flags =
            ["super", "inherit", "createrole", "createdb", "canlogin", "replication", "bypassrls"];
        let flags = flags.map(|it| format!("CASE WHEN rol{it} THEN '{it}' END")).join(", ");
        let options = if self.version >= 16 {
            "concat(bool_or(inherit_option), bool_or(set_option))"
        } else {
            "NULL"
        };
        vec![
            format!(
                "SELECT format('role %I', rolname), concat_ws(' ', {flags}, 'limit', rolconnlimit,
                   'until ' || rolvaliduntil), {password}, 0
                 FROM {catalog} WHERE rolname !~ '^pg_' AND rolname !~ {REGENT_ROLES_PATTERN}"
            ),
            format!(
                "SELECT format('membership of %s in %s', member::regrole, roleid::regrole),
                   CASE WHEN bool_or(admin_option) THEN 'admin' ELSE 'member' END, {options},
                   sum(xmin::text::int8)::int8 FROM pg_auth_members
                 WHERE member::regrole::text !~ '^pg_' AND member::regrole::text !~ {REGENT_ROLES_PATTERN}
                 GROUP BY member, roleid"
            ),
        ]
    }

    /// Returns the SQL for role and database settings. The values are hidden because they may be
    /// secrets. Quotes and spaces are ignored because a dump changes them in lists.
    fn settings(&self) -> Vec<String> {
        let here = match self.copy_kind {
            ComparedCopyKind::Site { .. } => "(setdatabase = 0 OR datname = current_database())",
            _ => "true",
        };
        vec![format!(
            "SELECT concat('setting ', lower(split_part(it, '=', 1)), ' of role ' || nullif(setrole, \
              0)::regrole,
               ' in database ' || datname), NULL, translate(substr(it, strpos(it, '=')), '\" ', ''),
               s.xmin::text::int8
             FROM pg_db_role_setting s LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) it
             WHERE {here} AND setrole::regrole::text !~ {REGENT_ROLES_PATTERN}"
        )]
    }

    /// Returns one listing for each aspect of the catalogs.
    pub fn listings(&self) -> Vec<RowListing> {
        let sequences = format!(
            "SELECT format('sequence %s', seqrelid::regclass), concat_ws(' ', seqtypid::regtype, 'by', \
              seqincrement,
               'from', seqmin, 'to', seqmax, CASE WHEN seqcycle THEN 'cycle' END), concat(seqstart, \
                 ' ', seqcache),
               s.xmin::text::int8 FROM pg_sequence s JOIN pg_class c ON c.oid = seqrelid WHERE {}",
            self.relation_condition()
        );
        let large = format!(
            "SELECT 'large object ' || oid, concat_ws(', ', 'owner ' || lomowner::regrole, {}), NULL,
               xmin::text::int8 FROM pg_largeobject_metadata",
            self.privileges("coalesce(lomacl, acldefault('L', lomowner))")
        );
        let listing = |aspect, statements: &[String]| match self.copy_kind {
            ComparedCopyKind::Upgraded if aspect != DatabaseAspect::LargeObjects => {
                listing(aspect, &Vec::from_iter(statements.iter().map(|it| normalize_keywords(it))))
            }
            _ => listing(aspect, statements),
        };
        let mut all = vec![
            listing(DatabaseAspect::Schema, &self.schema()),
            listing(DatabaseAspect::Rights, &self.privilege_queries()),
            listing(DatabaseAspect::Sequences, &[sequences]),
            listing(DatabaseAspect::LargeObjects, &[large]),
        ];
        if self.with_shared {
            all.extend([
                listing(DatabaseAspect::Roles, &self.roles()),
                listing(DatabaseAspect::Settings, &self.settings()),
            ]);
        }
        all
    }
}

/// Wraps an entry query so that all PostgreSQL versions print the same text. A name that has become
/// a keyword gets quoted, and from version 17 on the type `json` is a keyword and has no schema.
fn normalize_keywords(sql: &str) -> String {
    let plain = ["name", "shown", "hidden"].map(|column| {
        format!(
            r#"replace(regexp_replace({column}::text COLLATE "C", '"([a-z_][a-z0-9_]*)"', '\1', 'g'),
                 'pg_catalog.json', 'json')"#
        )
    });
    format!(
        "SELECT {}, version FROM ({sql}) printed (name, shown, hidden, version)",
        plain.join(", ")
    )
}

/// Combines queries with the columns `name, shown, hidden, version` into one listing.
fn listing(aspect: DatabaseAspect, statements: &[String]) -> RowListing {
    let typed = statements.iter().map(|sql| {
        format!(
            "SELECT name::text COLLATE \"C\" AS name, shown::text COLLATE \"C\" AS shown,
               hidden::text COLLATE \"C\" AS hidden, version::int8 FROM ({sql}) one (name, shown, \
                 hidden, version)"
        )
    });
    let all = typed.collect::<Vec<_>>().join(" UNION ALL ");
    RowListing {
        aspect,
        object: String::new(),
        // An object that is dropped during the query has a null name.
        from: format!("(SELECT * FROM ({all} OFFSET 0) named WHERE name IS NOT NULL) entries"),
        split: RowSplit::Buckets("hashtextextended(name, 0)".to_owned()),
        updates_change_key: false,
        hash: "hashtextextended(concat(name, '|', shown, '|', hidden), 0)".to_owned(),
        version: "version".to_owned(),
        label: "name".to_owned(),
        shown: "coalesce(nullif(shown, ''), 'nothing')".to_owned(),
        bytes: "NULL::int".to_owned(),
    }
}

impl Comparison<'_> {
    pub(super) async fn catalog_listings(&mut self) -> Vec<RowListing> {
        let is_site = matches!(self.copy_kind, ComparedCopyKind::Site { .. });
        let with_shared = is_site || self.database == "postgres";
        let sql = "SELECT has_table_privilege('pg_authid', 'SELECT') AS may";
        let asked = self.readers[SOURCE].query_one(sql).await.and_then(|row| get(&row, "may"));
        // Passwords are not compared between sites, because the same password has a different salt
        // in each.
        let sees_passwords = !is_site && asked.unwrap_or(false);
        if with_shared && !is_site && !sees_passwords {
            let why = format!(
                "passwords: {} needs pg_read_all_data",
                crate::postgres::names::REWIND_ROLE
            );
            for at in self.copies.clone() {
                self.record_omission(at, self.qualified_name("role"), why.clone());
            }
        }
        CatalogQueries {
            copy_kind: &self.copy_kind,
            version: self.version,
            with_shared,
            sees_passwords,
        }
        .listings()
    }

    /// Compares the system catalogs of the current database.
    pub async fn compare_catalogs(&mut self) {
        (self.progress)(format!("comparing the catalogs: database {}", self.database));
        if self.copy_kind == ComparedCopyKind::Physical
            && self.has_same_catalog_rows().await == Some(true)
        {
            return;
        }
        for listing in self.catalog_listings().await {
            let scan = self.scan(&listing, self.copies.clone()).await;
            self.report_scan(scan);
        }
    }

    /// Returns whether all servers have identical catalog rows. This takes a sixth of the time of
    /// comparing entries, which is then needed only to identify a difference.
    async fn has_same_catalog_rows(&mut self) -> Option<bool> {
        let sql: String =
            get(&self.readers[SOURCE].query_one(CATALOG_CHECKSUM_SQL).await.ok()?, "sql").ok()?;
        let taking_part = self.active_servers();
        let mut asked = Vec::new();
        for (at, reader) in self.readers.iter_mut().enumerate() {
            asked.extend(taking_part.contains(&at).then(|| reader.query_one(&sql)));
        }
        let rows = join_all(asked).await.into_iter();
        let sums: Vec<Option<String>> = rows.map(|row| get(&row.ok()?, "sum").ok()).collect();
        Some(sums.iter().all(|sum| sum.is_some() && *sum == sums[0]))
    }

    /// Compares the servers' session defaults, because a failover would change them for the
    /// application. Settings for host sizing, paths and logging are ignored. The settings in `own`
    /// may differ on purpose.
    pub async fn compare_server_settings(&mut self, own: &[String]) {
        let ours = [
            "application_name",
            "synchronous_commit",
            "transaction_read_only",
            "transaction_isolation",
        ];
        let own =
            own.iter().map(String::as_str).chain(ours).map(|it| escape_literal(&it.to_lowercase()));
        let sql = format!(
            "SELECT 'setting ' || name, CASE WHEN vartype <> 'string' THEN concat_ws(' ', reset_val, \
              unit) END,
               reset_val, 0 FROM pg_settings WHERE context IN ('user', 'superuser') AND name !~ '\\.'
             AND category !~ '^(Reporting and Logging|Statistics|Developer Options)'
             AND lower(name) NOT IN ({})",
            own.collect::<Vec<_>>().join(", ")
        );
        let listing = listing(DatabaseAspect::Settings, &[sql]);
        let scan = self.scan(&listing, self.copies.clone()).await;
        self.report_scan(scan);
    }
}
