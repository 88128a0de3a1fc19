//! Preserves the service's own logical replication subscriptions across an upgrade or a restore.
//! Staged copies never run these subscriptions, under the staged copy isolation rule (R6).
//!
//! When upgrading from a version before 17, `pg_upgrade` keeps neither a subscription's table list
//! nor its position. The apply worker would then confirm each change to the publisher and discard
//! it, so this module carries both over.

use super::server::Psql;
use crate::capability::CutoverPhaseError;

/// The first version from which `pg_upgrade` carries subscriptions over.
const FIRST_VERSION_KEEPING_SUBSCRIPTIONS: u32 = 17;
const FROM_LOCAL_SUBSCRIPTIONS: &str =
    "FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid AND datname = current_database()";

/// Warning shown for each subscription when a service is restored to an earlier point in time.
pub(super) const MISSED_CHANGES_WARNING: &str =
    "will be missing the changes that it received after the restored point: copy its tables again";

/// Subscription state that must be recreated in the new cluster after `pg_upgrade`.
#[derive(Default)]
pub(super) struct SavedSubscriptions {
    /// Pairs of a database name and the SQL script to run in that database.
    scripts: Vec<(String, String)>,
    /// Instructions for the operator to follow after the upgrade.
    pub notes: Vec<String>,
}

async fn has_subscriptions(server: &Psql) -> Result<bool, CutoverPhaseError> {
    let sql = "SELECT count(*) FROM pg_subscription WHERE subname <> 'regent_upgrade'";
    Ok(server.run("postgres", sql).await? != "0")
}

/// Fails if a subscription is still doing the initial copy of a table, because an upgrade cannot
/// preserve that progress.
async fn ensure_tables_synced(server: &Psql) -> Result<(), CutoverPhaseError> {
    let sql = format!(
        "SELECT format('subscription %I still copies %s', subname, \
         srrelid::regclass) {FROM_LOCAL_SUBSCRIPTIONS}
           JOIN pg_subscription_rel ON srsubid = s.oid WHERE srsubstate <> 'r' LIMIT 5"
    );
    let sentence = |(database, it)| {
        format!("in database {database}, {it}: let it finish, or drop the subscription")
    };
    CutoverPhaseError::fail_if_any(
        server.run_in_each_database(&sql).await?.into_iter().map(sentence).collect(),
    )
}

/// Reads the subscriptions of a cluster before its upgrade.
pub(super) async fn read(old: &Psql) -> Result<SavedSubscriptions, CutoverPhaseError> {
    let mut carried = SavedSubscriptions::default();
    if !has_subscriptions(old).await? {
        return Ok(carried);
    }
    ensure_tables_synced(old).await?;
    if old.programs.version >= FIRST_VERSION_KEEPING_SUBSCRIPTIONS {
        return Ok(carried);
    }
    let own = "FROM pg_subscription WHERE subname = %L AND subdbid =
        (SELECT oid FROM pg_database WHERE datname = current_database());";
    let script = format!(
        "SELECT format($f$INSERT INTO pg_subscription_rel SELECT oid, %L::regclass, 'r', %L {own}$f$,
             srrelid::regclass, srsublsn, subname)
           {FROM_LOCAL_SUBSCRIPTIONS} JOIN pg_subscription_rel ON srsubid = s.oid;
         SELECT format($f$SELECT pg_replication_origin_advance('pg_' || oid, %L) {own}$f$,
             remote_lsn, subname)
           {FROM_LOCAL_SUBSCRIPTIONS} JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid"
    );
    let enabled = format!(
        "SELECT format('ALTER SUBSCRIPTION %I ENABLE', subname) {FROM_LOCAL_SUBSCRIPTIONS} WHERE subenabled"
    );
    for (_, database) in old.databases().await? {
        for statement in old.run(&database, &enabled).await?.lines() {
            carried.notes.push(format!(
                "the upgrade disables a subscription but keeps its LSN: afterwards, run \
                 `{statement}` in database {database}"
            ));
        }
        let script = old.run(&database, &script).await?;
        carried.scripts.extend((!script.is_empty()).then_some((database, script)));
    }
    Ok(carried)
}

impl SavedSubscriptions {
    /// Restores the table lists and replication positions of the subscriptions in the upgraded
    /// cluster.
    pub async fn restore_in_upgraded_cluster(&self, new: &Psql) -> Result<(), CutoverPhaseError> {
        for (database, script) in &self.scripts {
            new.run(database, &format!("\\o /dev/null\n{script}")).await?;
        }
        Ok(())
    }
}

/// Returns a note for the operator about each enabled subscription in a restored copy. If the copy
/// comes from another service, also disables the subscriptions so that they do not consume that
/// service's replication slots.
pub(super) async fn handle_restored_copy(
    copy: &Psql,
    is_own: bool,
) -> Result<Vec<String>, CutoverPhaseError> {
    if !has_subscriptions(copy).await? {
        return Ok(Vec::new());
    }
    let names = copy
        .run_in_each_database(&format!(
            "SELECT subname {FROM_LOCAL_SUBSCRIPTIONS} WHERE subenabled"
        ))
        .await?;
    let what = if is_own {
        MISSED_CHANGES_WARNING
    } else {
        let disable = format!(
            "SELECT format('ALTER SUBSCRIPTION %I DISABLE', subname) {FROM_LOCAL_SUBSCRIPTIONS} \\gexec\n"
        );
        copy.run_in_each_database(&disable).await?;
        "is disabled, because its replication slot belongs to the original service"
    };
    Ok(names
        .iter()
        .map(|(database, name)| format!("subscription {name} of {database} {what}"))
        .collect())
}
