//! Tests how Regent handles the backup program's warnings about damaged backups and unreadable
//! repositories.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::restores::{archived, drill};
use super::site::{Site, give, refused, said, well};
use crate::cluster::within;

/// The agent lists the archive once a minute.
const LONG: Duration = Duration::from_secs(120);
const COLD: &str = "CREATE TABLE cold AS SELECT n, md5(n::text) FROM generate_series(1, 5000) n";
const COUNT: &str = "SELECT count(md5) FROM cold";

impl Site {
    fn back_up(&self, at: usize) -> String {
        let out = self.backup(at, &["-o", "json"]);
        well(&out);
        let taken: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
        taken["backup"]["id"].as_str().unwrap().to_owned()
    }

    async fn doctor_says(&self, code: &str, is_there: bool) {
        let doctor = || said(&self.rig.cluster.verb(&["doctor", SERVICE_NAME]));
        within(LONG, code, async || doctor().contains(&format!("[{code}]")) == is_there).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_backup_is_a_condition_and_a_restore_takes_or_names_a_clean_one() {
    let site = Site::up("damaged-backup", ReplicationMode::Quorum, |text, _| text).await;
    let at = site.rig.redundant().await;
    site.sql(at, COLD).await;
    site.sql(at, "VACUUM FREEZE cold").await;
    let (oldest, clean) = (site.back_up(at), site.back_up(at));
    let file = site.sql(at, "CHECKPOINT; SELECT pg_relation_filepath('cold')").await;
    let path = site.rig.instances()[at].data_dir().join(&file);
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"bad", 14_000).unwrap();

    let taken = well(&site.backup(at, &[]));
    assert!(taken.contains(&format!("is damaged: invalid page checksums in {file}")), "{taken}");
    let damaged = taken.split("taken: ").nth(1).unwrap().split(' ').next().unwrap();
    assert!(well(&site.backup(at, &["--if-older-than", "1h"])).contains("a recent backup exists"));
    assert_eq!(well(&site.backup(at, &["--list"])).matches("DAMAGED").count(), 1);
    site.doctor_says("backup_damaged", true).await;
    archived(&site, at).await;
    let plan = well(&site.database("restore", "--to end"));
    assert!(plan.contains(&format!("backup {clean} of")) && plan.contains("is damaged"), "{plan}");

    // The standbys refuse the damaged page, and the backup program misses a file.
    let restore =
        |words: &str| site.database("restore", &format!("--to end {words} --yes --reason x"));
    refused(&restore(&format!("--backup {damaged}")), &format!("next one: --backup {clean}"));
    fs::remove_file(site.store().join(format!("repo/backup/{SERVICE_NAME}/{clean}/bundle/1")))
        .unwrap();
    refused(&restore(""), &format!("next one: --backup {oldest}"));
    refused(&restore("--backup yesterday"), "has no backup yesterday");
    well(&restore(&format!("--backup {oldest}")));
    let at = site.rig.redundant().await;
    for one in 0..3 {
        assert_eq!(site.sql(one, COUNT).await, "5000");
    }
    site.back_up(at);
    site.doctor_says("backup_damaged", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_unreadable_repository_of_two_is_a_condition_and_the_other_does_not_pass_for_the_end() {
    let site = Site::up("two-repositories", ReplicationMode::Quorum, |text, _| text).await;
    let (at, store) = (site.rig.redundant().await, site.store());
    let conf = fs::read_to_string(store.join("conf")).unwrap();
    let second = format!("repo2-path={}/second\nrepo2-retention-full=9\n", store.display());
    fs::write(store.join("new"), conf + &second).unwrap();
    fs::rename(store.join("new"), store.join("conf")).unwrap();
    site.sql(at, COLD).await;
    let backup = site.back_up(at);
    archived(&site, at).await;

    let infos =
        ["", ".copy"].map(|it| store.join(format!("second/backup/{SERVICE_NAME}/backup.info{it}")));
    let whole = fs::read(&infos[0]).unwrap();
    infos.iter().for_each(|path| fs::write(path, "garbage").unwrap());
    site.doctor_says("archive_unreadable", true).await;
    assert!(well(&site.backup(at, &["--list"])).contains("cannot be read: repo2"));
    refused(&site.database("restore", "--to end"), &format!("with --backup {backup}"));
    assert!(drill(&site, "SELECT true", 600_000)["reason"].as_str().unwrap().contains("repo2"));
    let rest = well(&site.database("restore", &format!("--to end --backup {backup} --rehearse")));
    assert!(rest.contains("cannot be read: repo2"), "{rest}");

    for path in &infos {
        fs::write(path, &whole).unwrap();
        give(path, &store);
    }
    site.doctor_says("archive_unreadable", false).await;
}
