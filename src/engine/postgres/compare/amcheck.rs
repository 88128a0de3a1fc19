//! `--deep`: PostgreSQL's `amcheck` looks for damage in the tables and B-tree indexes of each server.

use regent_core::verify::Aspect;

use super::reader;
use super::{Comparison, Likeness};
use crate::error::SqlError;
use crate::postgres::connection::link::get;
use crate::postgres::names::REWIND;

const PAGE: usize = 500;
const FUNCTIONS: &str = "SELECT extnamespace::regnamespace::text AS schema,
    coalesce(bool_or(has_function_privilege(p.oid, 'EXECUTE')) FILTER (WHERE proname = 'bt_index_check'
      AND pronargs = 2), false) AS checks_indexes,
    coalesce(bool_or(has_function_privilege(p.oid, 'EXECUTE')) FILTER (WHERE proname = \
      'verify_heapam'), false)
      AS checks_tables
  FROM pg_extension e JOIN pg_depend ON (refclassid, refobjid) = (e.tableoid, e.oid)
  JOIN pg_proc p ON (classid, objid) = (p.tableoid, p.oid) WHERE extname = 'amcheck' GROUP BY 1";
const RELATIONS: &str = "FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  LEFT JOIN pg_index ON indexrelid = c.oid
  WHERE relpersistence = 'p' AND nspname !~ '^(pg_catalog|pg_toast|information_schema|regent|regent_upgrade)$'
    AND (relkind IN ('r', 'm') OR relkind = 'i' AND relam = 403 AND indisvalid AND indisready)";

impl Comparison<'_> {
    /// Checks the present database on each server.
    pub async fn amcheck(&mut self) {
        for at in self.taking_part() {
            if let Err(error) = self.amcheck_on(at).await {
                self.omit(at, self.named(""), format!("amcheck: {}", error.words()));
            }
        }
    }

    async fn amcheck_on(&mut self, at: usize) -> Result<(), SqlError> {
        if self.readers[at].ask(&format!("SELECT {RELATIONS} LIMIT 1")).await?.is_empty() {
            return Ok(());
        }
        let found = self.readers[at].ask(FUNCTIONS).await?.pop();
        let may = |column| found.as_ref().is_some_and(|row| get(row, column).unwrap_or(false));
        let Some(row) = found.as_ref().filter(|_| may("checks_indexes")) else {
            let why = match self.likeness {
                Likeness::Site { .. } => {
                    "amcheck: run `regent verify --deep` for each site".to_owned()
                }
                _ => format!(
                    "amcheck: run CREATE EXTENSION amcheck; \
                     GRANT EXECUTE ON FUNCTION bt_index_check(regclass, boolean), verify_heapam TO {REWIND}"
                ),
            };
            self.omit(at, self.named(""), why);
            return Ok(());
        };
        let (schema, checks_tables, mut after) =
            (get::<String>(row, "schema")?, may("checks_tables"), 0);
        if !checks_tables && self.version >= 14 {
            let why = format!(
                "amcheck of tables: run GRANT EXECUTE ON FUNCTION verify_heapam TO {REWIND}"
            );
            self.omit(at, self.named(""), why);
        }
        loop {
            let sql = format!(
                "SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind = 'i' AS is_index,
                   8192::int8 * (relpages + coalesce((SELECT relpages FROM pg_class WHERE oid = \
                     indrelid), 0)) AS bytes
                 {RELATIONS} AND c.oid > {after} ORDER BY c.oid LIMIT {PAGE}"
            );
            let page = self.readers[at].ask(&sql).await?;
            for row in &page {
                let (name, is_index): (String, bool) = (get(row, "name")?, get(row, "is_index")?);
                after = get::<u32>(row, "oid")?;
                // The join gives no row for a relation that was dropped meanwhile.
                let one = format!(
                    "(SELECT oid::regclass AS id FROM pg_class WHERE oid = {after} OFFSET 0) it"
                );
                let sql = match is_index {
                    true => format!(
                        "SELECT NULL::text AS damage FROM {one}, {schema}.bt_index_check(id, true)"
                    ),
                    false if checks_tables => format!(
                        "SELECT format('page %s: %s', blkno, msg) AS damage
                         FROM {one}, {schema}.verify_heapam(id, true, true) LIMIT 1"
                    ),
                    false => continue,
                };
                (self.progress)(format!("checks {} on {}", self.named(&name), self.names[at]));
                self.check(at, &name, &sql).await;
                self.pace(get(row, "bytes")?).await;
            }
            if page.len() < PAGE {
                return Ok(());
            }
        }
    }

    async fn check(&mut self, at: usize, name: &str, sql: &str) {
        match self.readers[at].ask(sql).await.map(|mut rows| rows.pop()) {
            Ok(row) => {
                if let Some(damage) = row.and_then(|row| get::<String>(&row, "damage").ok()) {
                    self.differ(at, Aspect::Damage, self.named(name), damage, Vec::new());
                }
            }
            Err(error) if reader::is_damage(&error) => {
                self.differ(at, Aspect::Damage, self.named(name), error.words(), Vec::new());
            }
            Err(error) => self.omit(at, self.named(name), format!("amcheck: {}", error.words())),
        }
    }
}
