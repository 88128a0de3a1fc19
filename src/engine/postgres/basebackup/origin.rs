//! Inspects the source of a clone: the size of its data, the locations of its tablespaces, and the
//! number of other instances that have its data.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::SqlError;
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::PostgresOptions;
use crate::postgres::replication::external_primary;

/// Timeout for measuring the source. Listing a million files takes several seconds.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Query that sums the sizes of the files to be cloned, by part: '' is the data directory, 'pg_wal'
/// the WAL, and a number the tablespace with that OID. It lists files because the rewind role may
/// not query database sizes.
const SIZES_SQL: &str = "WITH RECURSIVE file (path, size, isdir) AS (
    SELECT name, stat.size, stat.isdir
      FROM pg_ls_dir('.', true, false) AS name, pg_stat_file(name, true) AS stat
      WHERE name <> 'lost+found'
    UNION ALL
    SELECT file.path || '/' || name, stat.size, stat.isdir
      FROM file, pg_ls_dir(file.path, true, false) AS name,
        pg_stat_file(file.path || '/' || name, true) AS stat
      WHERE file.isdir AND file.path !~ '(^|/)pgsql_tmp')
  SELECT CASE WHEN path ~ '^pg_wal/' THEN 'pg_wal' WHEN path ~ '^pg_tblspc/'
      THEN split_part(path, '/', 2) ELSE '' END AS part, sum(size)::bigint AS bytes
    FROM file WHERE NOT isdir GROUP BY 1";
const TABLESPACES_SQL: &str =
    "SELECT oid::text AS id, spcname::text AS name, pg_tablespace_location(oid) AS at
  FROM pg_tablespace WHERE pg_tablespace_location(oid) LIKE '/%'";
/// Query that counts the streaming standbys. It uses replication slots, because every role can see
/// them.
const STANDBY_COUNT_SQL: &str = "SELECT count(*) AS count FROM pg_replication_slots
  WHERE slot_type = 'physical' AND active AND slot_name LIKE 'regent\\_%'";

/// A tablespace of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourceTablespace {
    pub id: String,
    pub name: String,
    pub location: PathBuf,
    pub bytes: u64,
}

/// The sizes, tablespaces and version of a clone's source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CloneSourceInfo {
    /// Size of the data directory in bytes, excluding WAL and tablespaces.
    pub base_bytes: u64,
    pub wal_bytes: u64,
    pub tablespaces: Vec<SourceTablespace>,
    /// Number of healthy copies of the data: the source and the standbys that stream from it.
    pub copies: usize,
    /// The source's PostgreSQL major version, if known.
    pub version: Option<u32>,
}

impl CloneSourceInfo {
    pub(super) fn bytes(&self) -> u64 {
        self.base_bytes + self.tablespaces.iter().map(|space| space.bytes).sum::<u64>()
    }
}

/// Lists the source's tablespaces outside its data directory. Their sizes are left at zero.
pub(crate) async fn list_tablespaces(
    link: &SqlSession,
    by: Instant,
) -> Result<Vec<SourceTablespace>, SqlError> {
    let rows = link.rows("list the source's tablespaces", TABLESPACES_SQL, by).await?;
    let space = |row: &tokio_postgres::Row| {
        let location = PathBuf::from(get::<String>(row, "at")?);
        Ok(SourceTablespace { id: get(row, "id")?, name: get(row, "name")?, location, bytes: 0 })
    };
    rows.iter().map(space).collect()
}

/// Queries the source for its sizes, tablespaces, version and number of standbys.
pub(crate) async fn inspect_source(
    options: &PostgresOptions,
    source: &CopySourceServer,
) -> Result<CloneSourceInfo, SqlError> {
    if let Some(it) = options.external_source_at(&source.host, source.port) {
        // An external primary offers only a replication login, which reveals neither sizes nor
        // tablespaces.
        let (_, version) =
            external_primary::fetch_external_history(options, (source, &it), CONNECT_TIMEOUT)
                .await?;
        return Ok(CloneSourceInfo { version, ..CloneSourceInfo::default() });
    }
    let link = SqlSession::connect_remote(
        options,
        source,
        CONNECT_TIMEOUT,
        Instant::now() + CONNECT_TIMEOUT,
    )
    .await?;
    let by = Instant::now() + MEASURE_TIMEOUT;
    let sql = "SELECT current_setting('server_version_num')::int / 10000 AS version";
    let version = link.row("ask for the source's version", sql, by).await?;
    let version = u32::try_from(get::<i32>(&version, "version")?).ok();
    let tablespaces = list_tablespaces(&link, by).await?;
    let mut origin = CloneSourceInfo { version, tablespaces, ..CloneSourceInfo::default() };
    for row in link.rows("measure the source's files", SIZES_SQL, by).await? {
        let bytes = get::<i64>(&row, "bytes")?.unsigned_abs();
        match get::<&str>(&row, "part")? {
            "" => origin.base_bytes = bytes,
            "pg_wal" => origin.wal_bytes = bytes,
            id => match origin.tablespaces.iter_mut().find(|space| space.id == id) {
                Some(space) => space.bytes = bytes,
                None => origin.base_bytes += bytes,
            },
        }
    }
    let standbys = link.row("count the source's standbys", STANDBY_COUNT_SQL, by).await?;
    origin.copies = 1 + usize::try_from(get::<i64>(&standbys, "count")?).unwrap_or(0);
    Ok(origin)
}
