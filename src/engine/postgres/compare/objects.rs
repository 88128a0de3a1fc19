//! Builds the SQL that lists a database's objects, each with its owner, privileges and definition.
//!
//! The `pg_get_*` functions are called in their pretty form, which prints only the parentheses that
//! affect the meaning. That way a site (one half of an active-active pair) that was created with
//! `pg_dump` prints the same text as its source.

use super::ComparedCopyKind;
use super::catalog::{CatalogQueries, sorted_array_sql};

/// Catalogs whose objects are compared by their raw rows, each with its schema column and owner
/// column, or `0` if it has none.
const ROW_COMPARED_CATALOGS: [(&str, &str, &str); 11] = [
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
/// SQL condition that excludes objects that PostgreSQL creates implicitly with another object,
/// because later versions create more of them.
const NOT_IMPLICIT: &str = "NOT EXISTS (SELECT FROM pg_depend
  WHERE (classid, objid, deptype) = (x.tableoid, x.oid, 'i'))";
/// SQL for the catalog row `x` without its OID columns, plus the names of the objects that it
/// depends on. A collation's version is omitted because it depends on the host.
const ROW_FIELDS_SQL: &str = "concat(to_jsonb(x) - 'collversion' - ARRAY(SELECT attname::text \
    FROM pg_attribute
      WHERE attrelid = x.tableoid AND atttypid::regtype::text ~ '^(oid|int2vector|pg_node_tree|aclitem)'),
    ARRAY(SELECT pg_describe_object(refclassid, refobjid, refobjsubid) COLLATE \"C\" FROM pg_depend
      WHERE (classid, objid) = (x.tableoid, x.oid) ORDER BY 1))";
/// SQL for the definition of the function or aggregate `x`. Parentheses may be stripped, because a
/// SQL-standard body has no pretty form and a dump moves the parentheses of `IN` and `BETWEEN`.
const ROUTINE_DEFINITION_SQL: &str = r"CASE WHEN prokind <> 'a' THEN (SELECT
      CASE WHEN it ~ 'ARRAY\[| [<>]=? ' THEN translate(it, '()', '') ELSE it END
      FROM pg_get_functiondef(x.oid) it)
    ELSE (SELECT concat(to_jsonb(a) - '{aggfnoid,aggsortop,aggtranstype,aggmtranstype}'::text[],
      aggsortop::regoperator, aggtranstype::regtype, aggmtranstype::regtype)
      FROM pg_aggregate a WHERE aggfnoid = x.oid) END";
/// SQL for the definition of the type `x`: a domain's default, a base type's functions, or a
/// range's subtype.
const TYPE_DEFINITION_SQL: &str = "concat(typtype, pg_get_expr(typdefaultbin, 0, true), \
    typcollation::regcollation, typinput,
    typoutput, (SELECT (rngsubtype::regtype, rngcollation::regcollation, opcname, rngcanonical, rngsubdiff)
      FROM pg_range JOIN pg_opclass o ON o.oid = rngsubopc WHERE rngtypid = x.oid))";
/// SQL for the dictionaries of the text search configuration `x`.
const TEXT_SEARCH_MAPPING_SQL: &str =
    "ARRAY(SELECT (maptokentype, mapdict::regdictionary) FROM pg_ts_config_map
    WHERE mapcfg = x.oid ORDER BY maptokentype, mapseqno)";

fn column_names_sql(table: &str, numbers: &str) -> String {
    format!(
        "(SELECT string_agg(coalesce(quote_ident(attname), '?'), ', ' ORDER BY n)
          FROM unnest({numbers}) WITH ORDINALITY u (num, n)
          LEFT JOIN pg_attribute ON (attrelid, attnum) = ({table}, num))"
    )
}

impl CatalogQueries<'_> {
    /// Returns one query per kind of database object, each with the columns
    /// `class, id, owner, acl, shown, hidden, version`.
    pub fn object_queries(&self) -> Vec<String> {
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
        let relations = self.relation_condition();
        let whole =
            |more: &str| self.definition_sql("x", &format!("concat({ROW_FIELDS_SQL}, {more})"));
        let of_table =
            |catalog: &str, table: &str| format!("{catalog} x JOIN pg_class c ON c.oid = {table}");
        let user_made =
            |space: &str| format!("x.oid >= 16384 AND {}", self.schema_condition(space));
        // On a physical copy, privileges on built-in functions must match too.
        let own_or_granted = |acl: &str| match self.is_physical_copy() {
            true => format!("(x.oid >= 16384 OR {acl} IS NOT NULL)"),
            false => "x.oid >= 16384".to_owned(),
        };
        let granted = if self.is_physical_copy() {
            "x.oid < 16384 AND x.relacl IS NOT NULL"
        } else {
            "false"
        };
        let filter = if self.version >= 15 { "pg_get_expr(prqual, prrelid, true)" } else { "NULL" };
        let mut all = vec![
            one(
                "pg_namespace x",
                "nspowner",
                &acl("nspacl", "'n'", "nspowner"),
                ("NULL", "NULL"),
                &self.schema_condition("x.oid"),
            ),
            one(
                "pg_class x JOIN pg_class c ON c.oid = x.oid",
                "x.relowner",
                &acl("x.relacl", "CASE x.relkind WHEN 'S' THEN 's' ELSE 'r' END::\"char\"", "x.relowner"),
                (
                    &self.relation_properties_sql(),
                    &self.definition_sql(
                        "x.reltablespace, x.relam, x.relpersistence",
                        "concat(x.relkind, pg_get_partkeydef(x.oid))",
                    ),
                ),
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
                        column_names_sql("indrelid", "indkey::int2[]")
                    ),
                    &self.definition_sql(
                        "indexprs, indpred, indclass, indoption",
                        "concat(pg_get_indexdef(x.oid, 0, true), indisreplident)",
                    ),
                ),
                // `pg_upgrade` does not carry over invalid indexes.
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
                          END, {})",
                        self.definition_sql("x", ROUTINE_DEFINITION_SQL),
                    ),
                ),
                &format!(
                    "{} AND {} AND {NOT_IMPLICIT}",
                    own_or_granted("proacl"),
                    self.schema_condition("pronamespace"),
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
                    &self.definition_sql("x", TYPE_DEFINITION_SQL),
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
                           nullif(confdeltype, ' '), CASE WHEN condeferrable THEN 'deferrable' END,
                           CASE WHEN NOT convalidated THEN 'not valid' END)",
                        column_names_sql("conrelid", "conkey")
                    ),
                    &self.definition_sql("conbin, condeferred", "pg_get_constraintdef(x.oid, true)"),
                ),
                // PostgreSQL 18 stores NOT NULL constraints as rows, and names the partitions'
                // copies of a foreign key differently, so both are skipped.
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
                    &self.definition_sql("tgqual, tgargs, tgattr", "pg_get_triggerdef(x.oid, true)"),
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
                        sorted_array_sql("polroles::regrole[]::text[]"),
                    ),
                    &self.definition_sql(
                        "polqual, polwithcheck",
                        "concat(pg_get_expr(polqual, polrelid, true), '|',
                           pg_get_expr(polwithcheck, polrelid, true))",
                    ),
                ),
                &relations,
            ),
            one(
                &of_table("pg_rewrite", "ev_class"),
                "0",
                "NULL",
                (
                    "'enabled ' || ev_enabled::text",
                    &self.definition_sql("ev_action, ev_qual", "pg_get_ruledef(x.oid, true)"),
                ),
                &relations,
            ),
            one("pg_extension x", "0", "NULL", ("'version ' || extversion", "NULL"), "extname <> 'plpgsql'"),
            one(
                "pg_event_trigger x",
                "evtowner",
                "NULL",
                (
                    "concat_ws(' ', evtevent, evtfoid::regproc, 'enabled', evtenabled)",
                    &sorted_array_sql("evttags"),
                ),
                "evtname !~ '^regent_'",
            ),
            one("pg_publication x", "0", "NULL", ("NULL", &whole("NULL")), "pubname !~ '^regent_'"),
            one(
                "pg_publication_rel x JOIN pg_publication p ON p.oid = prpubid",
                "0",
                "NULL",
                ("NULL", &whole(filter)),
                "pubname !~ '^regent_'",
            ),
            one(
                "pg_cast x",
                "0",
                "NULL",
                ("NULL", &whole("castfunc::regprocedure")),
                &format!("x.oid >= 16384 AND {NOT_IMPLICIT}"),
            ),
            one(
                "pg_language x",
                "lanowner",
                &acl("lanacl", "'l'", "lanowner"),
                ("NULL", &whole("NULL")),
                "x.oid >= 16384 AND lanname <> 'plpgsql'",
            ),
            one(
                "pg_foreign_server x",
                "srvowner",
                &acl("srvacl", "'S'", "srvowner"),
                ("NULL", &sorted_array_sql("srvoptions")),
                "true",
            ),
            one(
                "pg_default_acl x",
                "defaclrole",
                "defaclacl",
                ("NULL", "NULL"),
                &self.schema_condition("defaclnamespace"),
            ),
        ];
        for (catalog, space, owner) in ROW_COMPARED_CATALOGS {
            let more = match catalog {
                "pg_statistic_ext" => "pg_get_statisticsobjdef(x.oid)",
                "pg_ts_config" => TEXT_SEARCH_MAPPING_SQL,
                _ => "NULL",
            };
            all.push(one(
                &format!("{catalog} x"),
                owner,
                "NULL",
                ("NULL", &whole(more)),
                &user_made(space),
            ));
        }
        if self.with_shared {
            let is_site = matches!(self.copy_kind, ComparedCopyKind::Site { .. });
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

    /// Returns SQL for the properties of the table, view or sequence `x`.
    fn relation_properties_sql(&self) -> String {
        format!(
            "concat_ws(' ', CASE WHEN x.relkind = 'r' AND x.relpersistence = 'u' THEN 'unlogged' END,
               CASE WHEN x.relrowsecurity THEN 'row security' END,
               CASE WHEN x.relforcerowsecurity THEN 'forced' END,
               CASE WHEN x.relkind = 'r' AND x.relreplident <> 'd' THEN 'replica identity ' || \
                 x.relreplident::text END,
               (SELECT 'below ' || string_agg(inhparent::regclass::text, ', ' ORDER BY inhseqno)
                 FROM pg_inherits WHERE inhrelid = x.oid), pg_get_expr(x.relpartbound, 0), {})",
            sorted_array_sql("x.reloptions")
        )
    }
}
