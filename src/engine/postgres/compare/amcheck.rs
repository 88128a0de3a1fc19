//! Implements `--deep`: runs PostgreSQL's `amcheck` to find corruption in the tables and B-tree
//! indexes of each server.
//!
//! `verify_heapam` must never be called with `check_toast`. The PostgreSQL manual warns that this
//! option can crash a server whose TOAST table is corrupt, and any server may be the primary by
//! then. Instead, TOAST tables and their indexes are checked as separate relations, and an ordinary
//! read follows the pointers into them.

use regent_core::verify::DatabaseAspect;

use super::reader;
use super::{ComparedCopyKind, Comparison};
use crate::error::SqlError;
use crate::postgres::connection::link::get;
use crate::postgres::names::REWIND_ROLE;

const BATCH_SIZE: usize = 500;
const AMCHECK_FUNCTIONS_SQL: &str = "SELECT extnamespace::regnamespace::text AS schema,
    coalesce(bool_or(has_function_privilege(p.oid, 'EXECUTE')) FILTER (WHERE proname = 'bt_index_check'
      AND pronargs = 2), false) AS checks_indexes,
    coalesce(bool_or(has_function_privilege(p.oid, 'EXECUTE')) FILTER (WHERE proname = \
      'verify_heapam'), false)
      AS checks_tables
  FROM pg_extension e JOIN pg_depend ON (refclassid, refobjid) = (e.tableoid, e.oid)
  JOIN pg_proc p ON (classid, objid) = (p.tableoid, p.oid) WHERE extname = 'amcheck' GROUP BY 1";
const CHECKED_RELATIONS_SQL: &str = "FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  LEFT JOIN pg_index ON indexrelid = c.oid WHERE relpersistence = 'p'
    AND (relkind IN ('r', 'm', 't') OR relkind = 'i' AND relam = 403 AND indisvalid AND indisready)";
/// SQL condition that selects the application's schemas.
pub(super) const APPLICATION_SCHEMAS_SQL: &str =
    "nspname !~ '^(pg_catalog|pg_toast|information_schema|regent|regent_upgrade)$'";

impl Comparison<'_> {
    /// Checks the current database for corruption on each server.
    pub async fn amcheck(&mut self) {
        for at in self.active_servers() {
            for done in [self.amcheck_on(at).await, self.scan_indexes(at).await] {
                if let Err(error) = done {
                    self.record_omission(
                        at,
                        self.qualified_name(""),
                        format!("amcheck: {}", error.server_message()),
                    );
                }
            }
        }
    }

    async fn amcheck_on(&mut self, at: usize) -> Result<(), SqlError> {
        let found = self.readers[at].query(AMCHECK_FUNCTIONS_SQL).await?.pop();
        let may = |column| found.as_ref().is_some_and(|row| get(row, column).unwrap_or(false));
        let Some(row) = found.as_ref().filter(|_| may("checks_indexes")) else {
            // A database without user tables, such as `template1`, does not need the extension.
            let any =
                format!("SELECT {CHECKED_RELATIONS_SQL} AND {APPLICATION_SCHEMAS_SQL} LIMIT 1");
            if self.readers[at].query(&any).await?.is_empty() {
                return Ok(());
            }
            let why = match self.copy_kind {
                ComparedCopyKind::Site { .. } => {
                    "amcheck: run `regent verify --deep` for each site, with that site's service \
                     name"
                        .to_owned()
                }
                _ => format!(
                    "amcheck: run CREATE EXTENSION amcheck; \
                     GRANT EXECUTE ON FUNCTION bt_index_check(regclass, boolean), verify_heapam \
                       TO {REWIND_ROLE}"
                ),
            };
            self.record_omission(at, self.qualified_name(""), why);
            return Ok(());
        };
        let (schema, checks_tables) = (get::<String>(row, "schema")?, may("checks_tables"));
        if !checks_tables && self.version >= 14 {
            let why = format!(
                "amcheck of tables: run GRANT EXECUTE ON FUNCTION verify_heapam TO {REWIND_ROLE}"
            );
            self.record_omission(at, self.qualified_name(""), why);
        }
        self.check_relations(at, &schema, checks_tables).await
    }

    /// Checks each table and B-tree index on one server. `schema` is the schema of the `amcheck`
    /// extension.
    async fn check_relations(
        &mut self,
        at: usize,
        schema: &str,
        checks_tables: bool,
    ) -> Result<(), SqlError> {
        let mut after = 0;
        loop {
            let sql = format!(
                "SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind = 'i' AS is_index,
                   reltoastrelid <> 0 AND relispopulated AND {APPLICATION_SCHEMAS_SQL} AS has_toast,
                   8192::int8 * (relpages + coalesce((SELECT relpages FROM pg_class WHERE oid = \
                     indrelid), 0)) AS bytes
                 {CHECKED_RELATIONS_SQL} AND c.oid > {after} ORDER BY c.oid LIMIT {BATCH_SIZE}"
            );
            let page = self.readers[at].query(&sql).await?;
            for row in &page {
                let (name, is_index): (String, bool) = (get(row, "name")?, get(row, "is_index")?);
                after = get::<u32>(row, "oid")?;
                let checks = [
                    is_index.then(|| {
                        format!(
                            "SELECT NULL::text FROM {schema}.bt_index_check({after}::oid, true)"
                        )
                    }),
                    (!is_index && checks_tables).then(|| {
                        format!(
                            "SELECT format('page %s: %s', blkno, msg)
                              FROM {schema}.verify_heapam({after}::oid,
                               on_error_stop => true, check_toast => false) LIMIT 1"
                        )
                    }),
                    // If there are copies, the row comparison has already read every TOASTed value.
                    (self.copies.is_empty() && get(row, "has_toast")?).then(|| {
                        format!("SELECT NULL::text, count(concat(t.*)) FROM ONLY {name} t")
                    }),
                ];
                for sql in checks.into_iter().flatten() {
                    (self.progress)(format!(
                        "checking {} on {}",
                        self.qualified_name(&name),
                        self.names[at]
                    ));
                    let found = self.readers[at].query(&sql).await;
                    let found = found.map(|rows| rows.first().and_then(|row| row.try_get(0).ok()));
                    self.record_check_result(at, (after, &name), found).await?;
                    self.apply_rate_limit(get(row, "bytes")?).await;
                }
            }
            if page.len() < BATCH_SIZE {
                return Ok(());
            }
        }
    }

    /// Records the result of checking one relation. A failed check is ignored only if the relation
    /// has been dropped meanwhile.
    pub(super) async fn record_check_result(
        &mut self,
        at: usize,
        (oid, name): (u32, &str),
        found: Result<Option<String>, SqlError>,
    ) -> Result<(), SqlError> {
        match found {
            Ok(None) => {}
            Ok(Some(damage)) => self.record_difference(
                at,
                DatabaseAspect::Damage,
                self.qualified_name(name),
                damage,
                Vec::new(),
            ),
            Err(error) if reader::is_corruption(&error) => {
                self.record_difference(
                    at,
                    DatabaseAspect::Damage,
                    self.qualified_name(name),
                    error.server_message(),
                    Vec::new(),
                );
            }
            Err(error) => {
                let there = format!("SELECT FROM pg_class WHERE oid = {oid}");
                if !self.readers[at].query(&there).await?.is_empty() {
                    self.record_omission(
                        at,
                        self.qualified_name(name),
                        format!("amcheck: {}", error.server_message()),
                    );
                }
            }
        }
        Ok(())
    }
}
