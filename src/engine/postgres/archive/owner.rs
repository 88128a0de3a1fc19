//! Checks that the archive that this host sees belongs to the service.
//!
//! A host whose repository is not mounted sees an empty archive, and a test service with the same
//! name sees a foreign one. The backup program's `prepare` command would initialize the first and
//! take over the second. To prevent that, the table `regent.archive` records the system identifiers
//! that the service has archived. The table is replicated to every standby and survives upgrades.

use std::collections::BTreeSet;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio::time::Instant;

use crate::error::SqlError;
use crate::postgres::connection::link::{SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::AGENT_ROLE;

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds the SQL that replaces a service's recorded system identifiers with `systems`.
pub(in crate::postgres) fn record_systems_sql(service: &str, systems: &BTreeSet<u64>) -> String {
    let (service, systems) = (escape_literal(service), systems.iter().map(u64::to_string));
    format!(
        "BEGIN; SET LOCAL synchronous_commit = local;
         DO $$ BEGIN IF to_regclass('regent.archive') IS NULL THEN
           CREATE TABLE regent.archive (service text, system numeric, PRIMARY KEY (service, system));
           ALTER TABLE regent.archive OWNER TO {AGENT_ROLE};
         END IF; END $$;
         DELETE FROM regent.archive WHERE service = {service};
         INSERT INTO regent.archive SELECT {service}, unnest('{{{}}}'::numeric[]); COMMIT",
        systems.collect::<Vec<_>>().join(",")
    )
}

/// Fails unless the cluster with system identifier `own` may prepare an archive that contains the
/// systems `listed`. `known` contains the systems that the service has archived before.
pub(super) fn check_archive_ownership(
    own: u64,
    known: &BTreeSet<u64>,
    listed: &BTreeSet<u64>,
) -> Result<(), &'static str> {
    match (known.is_empty(), listed.is_empty()) {
        _ if listed.contains(&own) || !known.is_disjoint(listed) => Ok(()),
        (true, true) => Ok(()),
        (false, true) => {
            Err("this host sees an empty archive, although the service has archived before: mount \
                 or configure the repository. To start a new archive, run `regent agent backup \
                 --claim-archive`")
        }
        (_, false) => {
            Err("the archive belongs to another database with the same service name: configure \
                 another repository. To take the archive over, run `regent agent backup \
                 --claim-archive`")
        }
    }
}

impl Postgres {
    /// Returns the system identifiers that the database records as archived by this service.
    pub(in crate::postgres) async fn archived_systems(&self) -> Result<BTreeSet<u64>, SqlError> {
        let Some(archive) = &self.options.archive else { return Ok(BTreeSet::new()) };
        let by = Instant::now() + QUERY_TIMEOUT;
        let (link, what) = (self.monitor(by).await?, "read which archive the service uses");
        let sql = "SELECT to_regclass('regent.archive') IS NOT NULL AS is_there";
        if !get::<bool>(&link.row(what, sql, by).await?, "is_there")? {
            return Ok(BTreeSet::new());
        }
        let service = escape_literal(&archive.service);
        let sql = format!("SELECT system::text FROM regent.archive WHERE service = {service}");
        let rows = link.rows(what, &sql, by).await?;
        Ok(rows.iter().filter_map(|row| get::<&str>(row, "system").ok()?.parse().ok()).collect())
    }

    /// Records the system identifiers of the service's archive in the database. Runs only on a
    /// primary.
    pub(super) async fn record_systems(
        &self,
        service: &str,
        systems: &BTreeSet<u64>,
    ) -> Result<(), SqlError> {
        let link = SqlSession::open(
            &self.options,
            AGENT_ROLE,
            SessionPurpose::Facts,
            Instant::now() + QUERY_TIMEOUT,
        )
        .await?;
        link.execute("record which archive the service uses", &record_systems_sql(service, systems))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_data_begins_an_archive_and_only_its_heirs_take_it_over() {
        let may = |known: &[u64], listed: &[u64]| {
            check_archive_ownership(
                2,
                &known.iter().copied().collect(),
                &listed.iter().copied().collect(),
            )
            .is_ok()
        };
        assert!(may(&[], &[]), "a new service");
        assert!(may(&[], &[2]), "data of a release without the record");
        assert!(may(&[1], &[1]), "an upgrade");
        assert!(may(&[2], &[2, 3]), "the way back");
        assert!(!may(&[2], &[]), "a repository that is not mounted");
        assert!(!may(&[1], &[]), "the same after an upgrade");
        assert!(!may(&[], &[1]), "a test service of the same name");
    }
}
