//! Tests the backup hook for Barman's cloud tools against a MinIO server on loopback. Regent treats
//! all backup programs alike, so the other restore tests use only pgBackRest.

use std::cell::OnceCell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use regent_core::spec::ReplicationMode;

use super::conformance;
use super::restores::{archived, drill};
use super::site::{Site, program, programs, well};
use crate::cluster::until;

const HOOK: &str = include_str!("../../../../deploy/hooks/barman");
/// No tool may ask a cloud for credentials.
const LOGIN: [&str; 3] = [
    "AWS_ACCESS_KEY_ID=regent",
    "AWS_SECRET_ACCESS_KEY=regent-test",
    "AWS_EC2_METADATA_DISABLED=true",
];

/// Stores a copy of the only backup's `backup.info`, as Barman 3.18 writes it for an incremental
/// backup. The argument is the store's endpoint.
const ADD_INCREMENTAL_BACKUP: &str = r#"
import sys, boto3
s3 = boto3.client("s3", endpoint_url=sys.argv[1])
found = s3.list_objects_v2(Bucket="archive", Prefix="pg/orders/base/")["Contents"]
key = next(it["Key"] for it in found if it["Key"].endswith("/backup.info"))
lines = s3.get_object(Bucket="archive", Key=key)["Body"].read().decode().splitlines()
lines = [it for it in lines if not it.startswith("parent_backup_id=")]
text = "\n".join([*lines, "parent_backup_id=" + key.split("/")[-2]])
s3.put_object(Bucket="archive", Key="pg/orders/base/29990101T000000/backup.info", Body=text.encode())
"#;

/// The S3 server of a lab.
struct Minio {
    process: Child,
    endpoint: String,
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

impl Minio {
    /// Serves the bucket `archive` from the store, and makes Barman the store's backup program.
    fn start(server: &str, store: &Path) -> Self {
        let port = regent_lab::ports::find_free(1).unwrap()[0];
        fs::create_dir_all(store.join("repo/archive")).unwrap();
        let mut minio = Command::new(server);
        minio.args(["server", "--address", &format!("127.0.0.1:{port}")]).arg(store.join("repo"));
        minio.envs([("MINIO_ROOT_USER", "regent"), ("MINIO_ROOT_PASSWORD", "regent-test")]);
        minio.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]).env("HOME", store);
        let process = minio.stdout(Stdio::null()).spawn().unwrap();
        let (hook, endpoint) =
            (store.join("barman"), format!("--endpoint-url=http://127.0.0.1:{port}"));
        fs::write(&hook, HOOK).unwrap();
        fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).unwrap();
        // Another version of Barman is tried by the Python of its installation.
        let python = std::env::var("REGENT_BARMAN_PYTHON").unwrap_or("/usr/bin/python3".to_owned());
        let own = [&python, hook.to_str().unwrap(), "s3://archive/pg", &endpoint, "--gzip"];
        let words = [&["/usr/bin/env"], &LOGIN[..], &own, &["--retention=REDUNDANCY 9"]].concat();
        fs::write(store.join("program"), format!("{words:?}")).unwrap();
        Self { process, endpoint }
    }
}

/// `None` after a note that MinIO cannot be had. `more` is added to each table `[postgres]`.
async fn up(what: &str, more: &str) -> Option<(Site, Minio)> {
    let out =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/need-barman")).output().unwrap();
    eprint!("{}", String::from_utf8_lossy(&out.stderr));
    let server = out.status.success().then(|| String::from_utf8(out.stdout).unwrap())?;
    let minio = OnceCell::new();
    let site = Site::up(what, ReplicationMode::Quorum, |text, dir| {
        let store = dir.ancestors().map(|it| it.join("store")).find(|it| it.exists()).unwrap();
        minio.get_or_init(|| Minio::start(server.trim(), &store));
        let line = text.lines().find(|it| it.starts_with("program")).unwrap();
        let text = text.replace(line, &format!("program = {}", program(&store)));
        text.replace("[postgres]\n", &format!("[postgres]\n{more}\n"))
    });
    let site = site.await;
    until("MinIO", async || site.backup(0, &["--list"]).status.success()).await;
    Some((site, minio.into_inner()?))
}

/// No other lab upgrades a service that has an archive, because Debian's pgBackRest is too old for
/// PostgreSQL 18.
#[tokio::test(flavor = "multi_thread")]
async fn the_hook_conforms_continues_an_archive_of_barman_and_outlasts_an_upgrade() {
    let Some(newer) = programs("18") else { return };
    let more = format!("other_bin_dirs = [{newer:?}]");
    let Some((site, minio)) = up("barman-upgrade", &more).await else { return };
    let at = site.rig.redundant().await;
    conformance::passes(&site, 10);

    // A backup that Barman took by itself, in an archive without the hook's marker.
    site.sql(at, "CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (1)").await;
    let one = &site.rig.instances()[at];
    let mut backup = Command::new("env");
    backup.args(LOGIN).args([
        "barman-cloud-backup",
        "--immediate-checkpoint",
        "-U",
        "postgres",
        "-h",
    ]);
    backup.arg(&one.dir).args([
        "-p",
        &one.port.to_string(),
        &minio.endpoint,
        "s3://archive/pg",
        "orders",
    ]);
    well(&backup.output().unwrap());
    archived(&site, at).await;
    fs::remove_dir_all(site.store().join("repo/archive/pg/orders/regent-system")).unwrap();
    let report = drill(&site, "SELECT n = 1 FROM t", 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");

    well(&site.database("upgrade", "--to 18 --yes --reason newer"));
    let at = site.rig.redundant().await;
    well(&site.backup(at, &[]));
    let listed = well(&site.backup(at, &["--list"]));
    assert!(
        listed.contains("PostgreSQL 18") && listed.contains("does not reach the current data"),
        "{listed}"
    );
    well(&site.database("back", "--yes --reason slower"));
    let at = site.rig.redundant().await;
    well(&site.backup(at, &[]));
    site.sql(at, "INSERT INTO t VALUES (2)").await;
    archived(&site, at).await;
    let report = drill(&site, "SELECT sum(n) = 3 FROM t", 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_over_a_switchover_brings_deleted_rows_back() {
    let Some((site, minio)) = up("barman-restore", "").await else { return };
    let first = site.rig.redundant().await;
    well(&site.backup(first, &[]));
    // The restore must not choose this newer backup, because it is useless without its parent.
    let mut add = Command::new("env");
    add.args(LOGIN).args(["/usr/bin/python3", "-c", ADD_INCREMENTAL_BACKUP]);
    well(&add.arg(minio.endpoint.trim_start_matches("--endpoint-url=")).output().unwrap());
    let listed = well(&site.backup(first, &["--list"]));
    assert!(listed.contains("29990101T000000 is incremental"), "{listed}");
    site.sql(first, "CREATE TABLE t AS SELECT generate_series(1, 500) n").await;
    let primary = site.switch_over(first).await;
    let moment = site.moment(primary).await;
    site.sql(primary, "DELETE FROM t").await;
    let done = well(&site.database("restore", &format!("--to {moment} --yes --reason mistake")));
    assert!(done.contains("discarded: app.public.t: 0 inserted, 0 updated, 500 deleted"), "{done}");
    site.rig.redundant().await;
    for at in 0..3 {
        assert_eq!(site.sql(at, "SELECT count(*) FROM t").await, "500");
    }
}
