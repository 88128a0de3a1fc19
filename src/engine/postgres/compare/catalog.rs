//! The catalogs as entries with a name and a value: schema, roles, rights and settings.
//!
//! An entry has a part that a report may show, and a hidden part such as a function's body or a password.
//! Entries name objects and never number them, so they also fit a copy with other numbers.

use futures::future::join_all;
use postgres_protocol::escape::escape_literal;
use regent_core::verify::Aspect;

use super::listing::{Listing, Split};
use super::{Comparison, Likeness, SOURCE};
use crate::postgres::connection::link::get;

const OWN_ROLES: &str = "'^regent_(agent|replication|rewind|link|refill)$'";
/// Catalogs whose objects are compared by their names, and on a physical copy by their whole rows. Each has
/// the columns of its schema and its owner, if it has any.
const PLAIN: [(&str, &str, &str); 11] = [
    ("pg_am", "0", "0"),
    ("pg_collation", "collnamespace", "collowner"),
    ("pg_conversion", "connamespace", "conowner"),
    ("pg_opclass", "opcnamespace", "opcowner"),
    ("pg_operator", "oprnamespace", "oprowner"),
    ("pg_opfamily", "opfnamespace", "opfowner"),
    ("pg_statistic_ext", "stxnamespace", "stxowner"),
    ("pg_transform", "0", "0"),
    ("pg_ts_config", "cfgnamespace", "cfgowner"),
    ("pg_ts_dict", "dictnamespace", "dictowner"),
    ("pg_foreign_data_wrapper", "0", "fdwowner"),
];
/// PostgreSQL makes these together with another object, and later versions make more of them.
const NOT_IMPLICIT: &str = "NOT EXISTS (SELECT FROM pg_depend
  WHERE (classid, objid, deptype) = (x.tableoid, x.oid, 'i'))";

/// Makes the statement for one sum of all catalogs. A row of PostgreSQL's own objects counts by its writer
/// alone.
const CATALOG_SUM: &str = "SELECT 'SELECT sum(hash)::text AS sum FROM (' || string_agg(format(
    'SELECT hashtextextended(CASE WHEN %I >= 16384 THEN x::text ELSE %L END, xmin::text::int8) FROM %I x',
    attname, '', relname), ' UNION ALL ') || ') every (hash)' AS sql
  FROM pg_class c JOIN pg_attribute ON (attrelid, attnum, atttypid) = (c.oid, 1, 26)
  WHERE relnamespace = 11 AND relkind = 'r' AND relname !~ '^pg_(statistic|statistic_ext_data|largeobject)$'";

/// The statements for the entries of one comparison.
pub(super) struct Entries<'e> {
    pub likeness: &'e Likeness,
    /// The oldest major version among the servers.
    pub version: i32,
    /// Roles, databases and tablespaces belong to no database, so only one database has their entries.
    pub with_shared: bool,
    pub sees_passwords: bool,
}

fn columns_of(table: &str, numbers: &str) -> String {
    format!(
        "(SELECT string_agg(coalesce(quote_ident(attname), '?'), ', ' ORDER BY n)
          FROM unnest({numbers}) WITH ORDINALITY u (num, n)
          LEFT JOIN pg_attribute ON (attrelid, attnum) = ({table}, num))"
    )
}

fn sorted(array: &str) -> String {
    format!("(SELECT string_agg(it, ',' ORDER BY it COLLATE \"C\") FROM unnest({array}) it)")
}

impl Entries<'_> {
    fn is_physical(&self) -> bool {
        *self.likeness == Likeness::Physical
    }

    /// `raw` on a physical copy; nothing elsewhere.
    fn raw(&self, raw: &str) -> String {
        if self.is_physical() { format!("({raw})::text") } else { "NULL".to_owned() }
    }

    /// An expression: its stored tree on a physical copy, and its text in a site. A dump and its restore
    /// change casts and parentheses, so the text is compared without them.
    fn expression(&self, raw: &str, text: &str) -> String {
        match self.likeness {
            Likeness::Site { .. } => format!(
                r"regexp_replace({text}, '::(character varying|[\w.]+)(\[\])?|[()\s]', '', 'g')"
            ),
            _ => self.raw(raw),
        }
    }

    /// The condition that a schema is the application's.
    fn is_visible(&self, space: &str) -> String {
        let system = if self.is_physical() { "" } else { "pg_catalog|information_schema|" };
        format!(
            "{space} NOT IN (SELECT oid FROM pg_namespace
               WHERE nspname ~ '^({system}pg_toast.*|pg_temp_.*|regent|regent_upgrade)$')"
        )
    }

    /// The rows of `pg_class c` that are compared. A drill makes its probe table in one site only.
    fn relations(&self) -> String {
        let visible = self.is_visible("c.relnamespace");
        format!("c.oid >= 16384 AND c.relname !~ '^regent_drill_probe' AND {visible}")
    }

    /// Each object of the database, as `class, id, owner, acl, acl_kind, shown, hidden, version`.
    fn objects(&self) -> Vec<String> {
        let one = |from: &str,
                   owner: &str,
                   acl: &str,
                   (shown, hidden): (&str, &str),
                   condition: &str| {
            format!(
                "SELECT x.tableoid AS class, x.oid AS id, {owner}::oid AS owner, ({acl})::aclitem[] AS acl,
                   ({shown})::text AS shown, ({hidden})::text AS hidden, x.xmin::text::int8 AS version
                 FROM {from} WHERE {condition}"
            )
        };
        let acl = |acl: &str, kind: &str, owner: &str| {
            format!("coalesce({acl}, acldefault({kind}, {owner}))")
        };
        let (relations, whole) = (self.relations(), self.raw("x"));
        let of_table =
            |catalog: &str, table: &str| format!("{catalog} x JOIN pg_class c ON c.oid = {table}");
        let user_made = |space: &str| format!("x.oid >= 16384 AND {}", self.is_visible(space));
        // A right on one of PostgreSQL's own functions is a part of a physical copy too.
        let own_or_granted = |acl: &str| match self.is_physical() {
            true => format!("(x.oid >= 16384 OR {acl} IS NOT NULL)"),
            false => "x.oid >= 16384".to_owned(),
        };
        let granted =
            if self.is_physical() { "x.oid < 16384 AND x.relacl IS NOT NULL" } else { "false" };
        let mut all = vec![
            one(
                "pg_namespace x",
                "nspowner",
                &acl("nspacl", "'n'", "nspowner"),
                ("NULL", "NULL"),
                &self.is_visible("x.oid"),
            ),
            one(
                "pg_class x JOIN pg_class c ON c.oid = x.oid",
                "x.relowner",
                &acl("x.relacl", "CASE x.relkind WHEN 'S' THEN 's' ELSE 'r' END::\"char\"", "x.relowner"),
                (&self.table(), &self.raw("x.reltablespace, x.relam, x.relpersistence")),
                &format!("x.relkind NOT IN ('i', 'I', 't', 'c') AND ({relations} OR {granted})"),
            ),
            one(
                "pg_class x JOIN pg_class c ON c.oid = x.oid JOIN pg_index i ON indexrelid = x.oid",
                "0",
                "NULL",
                (
                    &format!(
                        "concat_ws(' ', CASE WHEN indisunique THEN 'unique' END, 'on', indrelid::regclass,
                           '(' || {} || ')')",
                        columns_of("indrelid", "indkey::int2[]")
                    ),
                    &self.expression("indexprs, indpred, indclass, indoption", "pg_get_indexdef(x.oid)"),
                ),
                // `pg_upgrade` leaves an invalid index out.
                &format!("indisvalid AND {relations}"),
            ),
            one(
                "pg_proc x",
                "proowner",
                &acl("proacl", "'f'", "proowner"),
                (
                    "concat_ws(' ', 'returns', prorettype::regtype, \
                      CASE WHEN prosecdef THEN 'security definer' END)",
                    &format!(
                        "concat(provolatile, proisstrict, CASE prokind WHEN 'a' THEN '' ELSE prosrc \
                          END, {whole})",
                    ),
                ),
                &format!(
                    "{} AND {} AND {NOT_IMPLICIT}",
                    own_or_granted("proacl"),
                    self.is_visible("pronamespace"),
                ),
            ),
            one(
                "pg_type x",
                "typowner",
                &acl("typacl", "'T'", "typowner"),
                (
                    "concat_ws(' ', CASE WHEN typbasetype <> 0 THEN format_type(typbasetype, typtypmod) END,
                       CASE WHEN typnotnull THEN 'not null' END, \
                         (SELECT string_agg(quote_literal(enumlabel), ', '
                       ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = x.oid))",
                    &whole,
                ),
                &format!("{} AND {NOT_IMPLICIT}", user_made("typnamespace")),
            ),
            one(
                "pg_constraint x LEFT JOIN pg_class c ON c.oid = conrelid",
                "0",
                "NULL",
                (
                    &format!(
                        "concat_ws(' ', contype, CASE WHEN contype <> 'c' THEN '(' || {} || ')' END,
                           'references ' || nullif(confrelid, 0)::regclass, nullif(confupdtype, ' '),
                           nullif(confdeltype, ' '), CASE WHEN condeferrable THEN 'deferrable' END)",
                        columns_of("conrelid", "conkey")
                    ),
                    &self.expression("conbin, convalidated, condeferred", "pg_get_expr(conbin, conrelid)"),
                ),
                // Version 18 has rows for NOT NULL, and names the copies of a foreign key differently.
                &format!(
                    "contype <> 'n' AND conparentid = 0 AND {} AND (c.oid IS NULL OR {relations})",
                    user_made("connamespace"),
                ),
            ),
            one(
                &of_table("pg_trigger", "tgrelid"),
                "0",
                "NULL",
                (
                    "concat_ws(' ', tgfoid::regproc, 'type', tgtype, 'enabled', tgenabled)",
                    &self.raw("tgqual, tgargs, tgattr"),
                ),
                &format!("NOT tgisinternal AND tgparentid = 0 AND {relations}"),
            ),
            one(
                &of_table("pg_policy", "polrelid"),
                "0",
                "NULL",
                (
                    &format!(
                        "concat_ws(' ', polcmd, polpermissive, {})",
                        sorted("polroles::regrole[]::text[]"),
                    ),
                    &self.expression(
                        "polqual, polwithcheck",
                        "concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))",
                    ),
                ),
                &relations,
            ),
            one(
                &of_table("pg_rewrite", "ev_class"),
                "0",
                "NULL",
                ("NULL", &self.expression("ev_action, ev_qual, ev_enabled", "pg_get_ruledef(x.oid)")),
                &relations,
            ),
            one("pg_extension x", "0", "NULL", ("'version ' || extversion", "NULL"), "extname <> 'plpgsql'"),
            one(
                "pg_event_trigger x",
                "evtowner",
                "NULL",
                ("concat_ws(' ', evtevent, evtfoid::regproc, 'enabled', evtenabled)", &sorted("evttags")),
                "evtname !~ '^regent_'",
            ),
            one("pg_publication x", "0", "NULL", ("NULL", &whole), "pubname !~ '^regent_'"),
            one(
                "pg_publication_rel x JOIN pg_publication p ON p.oid = prpubid",
                "0",
                "NULL",
                ("NULL", &whole),
                "pubname !~ '^regent_'",
            ),
            one("pg_cast x", "0", "NULL", ("NULL", &whole), &format!("x.oid >= 16384 AND {NOT_IMPLICIT}")),
            one(
                "pg_language x",
                "lanowner",
                &acl("lanacl", "'l'", "lanowner"),
                ("NULL", &whole),
                "x.oid >= 16384 AND lanname <> 'plpgsql'",
            ),
            one(
                "pg_foreign_server x",
                "srvowner",
                &acl("srvacl", "'S'", "srvowner"),
                ("NULL", &sorted("srvoptions")),
                "true",
            ),
            one(
                "pg_default_acl x",
                "defaclrole",
                "defaclacl",
                ("NULL", "NULL"),
                &self.is_visible("defaclnamespace"),
            ),
        ];
        for (catalog, space, owner) in PLAIN {
            all.push(one(
                &format!("{catalog} x"),
                owner,
                "NULL",
                ("NULL", &whole),
                &user_made(space),
            ));
        }
        if self.with_shared {
            let is_site = matches!(self.likeness, Likeness::Site { .. });
            all.push(one(
                "pg_database x",
                "datdba",
                &acl("datacl", "'d'", "datdba"),
                (
                    "concat_ws(' ', pg_encoding_to_char(encoding), translate(lower(datcollate), '-', ''),
                       'limit', datconnlimit, CASE WHEN NOT datallowconn THEN 'closed' END)",
                    "datistemplate",
                ),
                if is_site { "datname = current_database()" } else { "datname <> 'template0'" },
            ));
            let spaces = if is_site { "false" } else { "true" };
            all.push(one(
                "pg_tablespace x",
                "spcowner",
                &acl("spcacl", "'t'", "spcowner"),
                ("NULL", "NULL"),
                spaces,
            ));
        }
        all
    }

    /// The properties of the table, view or sequence `x`.
    fn table(&self) -> String {
        format!(
            "concat_ws(' ', CASE WHEN x.relkind = 'r' AND x.relpersistence = 'u' THEN 'unlogged' END,
               CASE WHEN x.relrowsecurity THEN 'row security' END,
               CASE WHEN x.relforcerowsecurity THEN 'forced' END,
               CASE WHEN x.relkind = 'r' AND x.relreplident <> 'd' THEN 'replica identity ' || \
                 x.relreplident::text END,
               (SELECT 'below ' || string_agg(inhparent::regclass::text, ', ' ORDER BY inhseqno)
                 FROM pg_inherits WHERE inhrelid = x.oid), pg_get_expr(x.relpartbound, 0), {})",
            sorted("x.reloptions")
        )
    }

    /// The privileges of an ACL, without grantors. Version 17 adds MAINTAIN to each `GRANT ALL`.
    fn privileges(&self, acl: &str) -> String {
        let newer = if *self.likeness == Likeness::Upgraded { "MAINTAIN" } else { "" };
        format!(
            "(SELECT string_agg(role || '=' || rights, ' ' ORDER BY role) FROM (
                SELECT CASE grantee WHEN 0 THEN 'public' ELSE grantee::regrole::text END COLLATE \"C\" \
                  AS role,
                  string_agg(DISTINCT (lower(privilege_type) || CASE WHEN is_grantable THEN '*' ELSE '' END)
                    COLLATE \"C\", ',') AS rights
                FROM aclexplode(nullif({acl}, '{{}}')) WHERE privilege_type <> '{newer}' GROUP BY 1) one
              WHERE role !~ {OWN_ROLES})"
        )
    }

    fn of_objects(&self, value: &str, condition: &str) -> String {
        format!(
            "SELECT (SELECT type || ' ' || identity FROM pg_identify_object(class, id, 0)), {value}, version
             FROM ({} OFFSET 0) objects WHERE {condition}",
            self.objects().join(" UNION ALL ")
        )
    }

    fn of_columns(&self, value: &str, condition: &str) -> String {
        format!(
            "SELECT format('column %s.%I', attrelid::regclass, attname), {value}, a.xmin::text::int8
             FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid
             LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
             WHERE attnum > 0 AND NOT attisdropped AND {condition} AND {}",
            self.relations()
        )
    }

    fn schema(&self) -> Vec<String> {
        let default =
            self.expression("adbin, attnum, attstorage, attoptions", "pg_get_expr(adbin, adrelid)");
        let own = match self.likeness {
            Likeness::Site { column } => escape_literal(column),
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
            self.of_objects("shown, hidden", "true"),
            self.of_columns(&column, "relkind IN ('r', 'p', 'm', 'f', 'c')"),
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
        if self.is_physical() {
            all.push(comments("pg_description", "objsubid"));
            all.extend(self.with_shared.then(|| comments("pg_shdescription", "0")));
        }
        all
    }

    fn rights(&self) -> Vec<String> {
        let owned = |owner: &str, acl: &str| {
            format!("concat_ws(', ', 'owner ' || {owner}::regrole, {}), NULL", self.privileges(acl))
        };
        let mut all = vec![
            self.of_objects(&owned("owner", "acl"), "owner <> 0"),
            self.of_columns(&format!("{}, NULL", self.privileges("attacl")), "attacl <> '{}'"),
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
                 FROM {catalog} WHERE rolname !~ '^pg_' AND rolname !~ {OWN_ROLES}"
            ),
            format!(
                "SELECT format('membership of %s in %s', member::regrole, roleid::regrole),
                   CASE WHEN bool_or(admin_option) THEN 'admin' ELSE 'member' END, {options},
                   sum(xmin::text::int8)::int8 FROM pg_auth_members
                 WHERE member::regrole::text !~ '^pg_' AND member::regrole::text !~ {OWN_ROLES}
                 GROUP BY member, roleid"
            ),
        ]
    }

    /// Values may be secrets of the application. A dump changes the quotes and the blanks of a list.
    fn settings(&self) -> Vec<String> {
        let here = match self.likeness {
            Likeness::Site { .. } => "(setdatabase = 0 OR datname = current_database())",
            _ => "true",
        };
        vec![format!(
            "SELECT concat('setting ', lower(split_part(it, '=', 1)), ' of role ' || nullif(setrole, \
              0)::regrole,
               ' in database ' || datname), NULL, translate(substr(it, strpos(it, '=')), '\" ', ''),
               s.xmin::text::int8
             FROM pg_db_role_setting s LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) it
             WHERE {here} AND setrole::regrole::text !~ {OWN_ROLES}"
        )]
    }

    /// The listings of all aspects that the catalogs have.
    pub fn listings(&self) -> Vec<Listing> {
        let sequences = format!(
            "SELECT format('sequence %s', seqrelid::regclass), concat_ws(' ', seqtypid::regtype, 'by', \
              seqincrement,
               'from', seqmin, 'to', seqmax, CASE WHEN seqcycle THEN 'cycle' END), concat(seqstart, \
                 ' ', seqcache),
               s.xmin::text::int8 FROM pg_sequence s JOIN pg_class c ON c.oid = seqrelid WHERE {}",
            self.relations()
        );
        let large = format!(
            "SELECT 'large object ' || oid, concat_ws(', ', 'owner ' || lomowner::regrole, {}), NULL,
               xmin::text::int8 FROM pg_largeobject_metadata",
            self.privileges("coalesce(lomacl, acldefault('L', lomowner))")
        );
        let mut all = vec![
            listing(Aspect::Schema, &self.schema()),
            listing(Aspect::Rights, &self.rights()),
            listing(Aspect::Sequences, &[sequences]),
            listing(Aspect::LargeObjects, &[large]),
        ];
        if self.with_shared {
            all.extend([
                listing(Aspect::Roles, &self.roles()),
                listing(Aspect::Settings, &self.settings()),
            ]);
        }
        all
    }
}

/// The entries of these statements, each with the columns `name, shown, hidden, version`.
fn listing(aspect: Aspect, statements: &[String]) -> Listing {
    let typed = statements.iter().map(|sql| {
        format!(
            "SELECT name::text COLLATE \"C\" AS name, shown::text COLLATE \"C\" AS shown,
               hidden::text COLLATE \"C\" AS hidden, version::int8 FROM ({sql}) one (name, shown, \
                 hidden, version)"
        )
    });
    let all = typed.collect::<Vec<_>>().join(" UNION ALL ");
    Listing {
        aspect,
        object: String::new(),
        // An object that is dropped meanwhile has no name.
        from: format!("(SELECT * FROM ({all} OFFSET 0) named WHERE name IS NOT NULL) entries"),
        split: Split::Buckets("hashtextextended(name, 0)".to_owned()),
        hash: "hashtextextended(concat(name, '|', shown, '|', hidden), 0)".to_owned(),
        version: "version".to_owned(),
        label: "name".to_owned(),
        shown: "coalesce(nullif(shown, ''), 'nothing')".to_owned(),
        bytes: "NULL::int".to_owned(),
    }
}

impl Comparison<'_> {
    pub(super) async fn catalog_listings(&mut self) -> Vec<Listing> {
        let is_site = matches!(self.likeness, Likeness::Site { .. });
        let with_shared = is_site || self.database == "postgres";
        let sql = "SELECT has_table_privilege('pg_authid', 'SELECT') AS may";
        let asked = self.readers[SOURCE].one(sql).await.and_then(|row| get(&row, "may"));
        // The same password has another salt in each site.
        let sees_passwords = !is_site && asked.unwrap_or(false);
        if with_shared && !is_site && !sees_passwords {
            let why =
                format!("passwords: {} needs pg_read_all_data", crate::postgres::names::REWIND);
            for at in self.copies.clone() {
                self.omit(at, self.named("role"), why.clone());
            }
        }
        Entries { likeness: &self.likeness, version: self.version, with_shared, sees_passwords }
            .listings()
    }

    /// Compares the catalogs of the present database.
    pub async fn catalogs(&mut self) {
        (self.progress)(format!("compares the catalogs: database {}", self.database));
        if self.likeness == Likeness::Physical && self.has_same_catalog_rows().await == Some(true) {
            return;
        }
        for listing in self.catalog_listings().await {
            let scan = self.scan(&listing, self.copies.clone()).await;
            self.report(scan);
        }
    }

    /// Whether each server has the same rows in its catalogs. That takes a sixth of the time of the entries,
    /// which then only have to name a difference.
    async fn has_same_catalog_rows(&mut self) -> Option<bool> {
        let sql: String = get(&self.readers[SOURCE].one(CATALOG_SUM).await.ok()?, "sql").ok()?;
        let taking_part = self.taking_part();
        let mut asked = Vec::new();
        for (at, reader) in self.readers.iter_mut().enumerate() {
            asked.extend(taking_part.contains(&at).then(|| reader.one(&sql)));
        }
        let rows = join_all(asked).await.into_iter();
        let sums: Vec<Option<String>> = rows.map(|row| get(&row.ok()?, "sum").ok()).collect();
        Some(sums.iter().all(|sum| sum.is_some() && *sum == sums[0]))
    }

    /// Compares the servers' defaults for sessions, which a failover would change under the application.
    /// Settings of the host's size, paths and logs are no such defaults. `own` may differ on purpose.
    pub async fn server_settings(&mut self, own: &[String]) {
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
        let listing = listing(Aspect::Settings, &[sql]);
        let scan = self.scan(&listing, self.copies.clone()).await;
        self.report(scan);
    }
}
