//! An upgrade ends only if the new database equals the old one, and an ordinary database passes.

use std::time::Duration;

use regent_core::spec::Mode;

use super::site::{Site, ask, refused, well};
use super::upgrades::{is_tidy, up};
use crate::cluster::within;
use crate::database::verify::{CHURN, Churn};

/// Objects that versions print or store differently, and event triggers that refuse or record each statement.
const RICH: &str = include_str!("rich.sql");

/// Begins a logical upgrade, and waits until its copy follows the primary. Returns the copy's socket and
/// port.
async fn begin(site: &Site, primary: usize, to: &str) -> (std::path::PathBuf, u16) {
    well(&site.database("upgrade", &format!("--to {to} --yes --reason newer --no-wait")));
    let follows =
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'regent_upgrade'";
    let deadline = std::time::Instant::now() + Duration::from_secs(90);
    while site.sql(primary, follows).await == "0" {
        assert!(std::time::Instant::now() < deadline, "{}", site.cutover());
    }
    let dirs =
        std::fs::read_dir(&site.rig.instances()[primary].dir).unwrap().map(|it| it.unwrap().path());
    let pid_file = dirs
        .filter(|dir| dir.to_string_lossy().contains("staged"))
        .map(|dir| dir.join("postmaster.pid"));
    let text = pid_file.filter_map(|path| std::fs::read_to_string(path).ok()).next().unwrap();
    let lines: Vec<_> = text.lines().collect();
    (lines[4].into(), lines[3].parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_gives_an_upgrade_up_and_an_ordinary_database_passes() {
    let Some((site, to)) = up("upgrade-equal", Mode::Quorum).await else { return };
    let (primary, old) = (site.rig.redundant().await, site.versions().await);
    let outdated = "CREATE COLLATION aged (provider = icu, locale = 'und', version = '1'); \
        CREATE DOMAIN word AS text COLLATE aged";
    site.sql(primary, outdated).await;
    site.sql(primary, RICH).await;

    let (socket, port) = begin(&site, primary, &to).await;
    ask(&socket, port, "UPDATE shop.people SET name = 'wrong' WHERE email = 'P77@example.org'")
        .await;
    refused(&site.database("show", "--wait"), "app: shop.people: 1 changed");
    is_tidy(&site).await;

    // No event trigger sees these statements.
    begin(&site, primary, &to).await;
    site.sql(primary, "REASSIGN OWNED BY leaver TO app").await;
    refused(&site.database("show", "--wait"), "shop.");
    is_tidy(&site).await;
    assert_eq!(site.versions().await, old);

    let churn = Churn::start(&site, primary, &CHURN);
    for way in ["physical", "logical"] {
        let tried = well(&site.database("upgrade", &format!("--to {to} --way {way} --rehearse")));
        assert!(
            tried.contains("proof: ") && tried.contains("unlogged table shop.cache"),
            "{tried}"
        );
        assert!(tried.contains("the collation aged changes its version"), "{tried}");
        is_tidy(&site).await;
    }
    churn.stop().await;

    begin(&site, primary, &to).await;
    site.sql(primary, "ALTER SYSTEM SET work_mem = '9MB'").await;
    let rolled_back =
        "DO $$ BEGIN FOR i IN 1..20000 LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END $$";
    site.sql(primary, rolled_back).await;
    let last = site.sql(primary, "SELECT txid_current()").await;
    assert_eq!(site.versions().await, old, "too late");
    well(&site.database("show", "--wait"));
    within(Duration::from_secs(60), "the new version", async || site.versions().await == [&*to; 3])
        .await;
    let kept = format!(
        "SELECT concat_ws(' ', txid_current() > {last}, current_setting('work_mem'), \
          (SELECT count(*) FROM shop.audit))"
    );
    assert_eq!(site.sql(primary, &kept).await, "t 9MB 0");
    site.rig.redundant().await;
    // Only the primary's host has that value.
    site.sql(primary, "ALTER SYSTEM RESET work_mem").await;
    site.sql(primary, "SELECT pg_reload_conf()").await;
    well(&site.rig.cluster.verb(&["verify", "orders"]));
}
