//! Tests that a release returns an adopted cluster's configuration to its original place, and that
//! no outdated setting takes effect again.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use regent_engine::postgres::{AdoptionOptions, Postgres, PostgresOptions};
use regent_engine::{ServerStartRole, SyncStandbyNames};

use crate::disk::by_hand;
use crate::rig::{Node, Rig, give};

/// Values that an earlier manager left behind, and that Regent overrides.
const OUTDATED: &str = "synchronous_standby_names = 'gone'\nprimary_slot_name = 'old'\n\
                        primary_conninfo = 'host=old.invalid'\nrestore_command = 'old %f %p'\n\
                        synchronous_commit = off\nwal_receiver_status_interval = 7s\n";

fn run(node: &Node, program: &str, args: &[&str]) -> String {
    let out = by_hand(node, program, args);
    assert!(out.status.success(), "{program}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

fn put(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    give(path);
}

/// Creates a stopped cluster as Patroni leaves it, with its configuration in `etc`, and returns the
/// path of its `postgresql.conf`.
fn create(node: &Node, etc: &Path) -> PathBuf {
    let dir = &node.options.data_dir;
    run(
        node,
        "initdb",
        &["-k", "-N", "-U", "postgres", "-A", "trust", "-D", dir.to_str().unwrap()],
    );
    fs::create_dir_all(etc).unwrap();
    give(etc);
    let (d, e) = (dir.display(), etc.display());
    put(&etc.join("pg_hba.conf"), "local all all trust\n");
    put(&etc.join("pg_ident.conf"), "");
    // The adoption comments out the outdated lines, except in a file such as this one.
    put(&etc.join("own.conf"), OUTDATED);
    put(
        &etc.join("postgresql.base.conf"),
        &format!("data_directory = '{d}'\nexternal_pid_file = '{d}.pid'\ninclude 'own.conf'\n"),
    );
    let config = etc.join("postgresql.conf");
    let files = format!("hba_file = '{e}/pg_hba.conf'\nident_file = '{e}/pg_ident.conf'\n");
    put(&config, &format!("include 'postgresql.base.conf'\nwork_mem = 9MB\n{OUTDATED}{files}"));
    fs::set_permissions(&config, fs::Permissions::from_mode(0o644)).unwrap();
    config
}

async fn adopt(node: &Node, config_file: Option<&Path>) {
    let (superuser, config_file) = ("postgres".to_owned(), config_file.map(Path::to_owned));
    node.pg.adopt(&AdoptionOptions { superuser, config_file, replace_access: true }).await.unwrap();
}

async fn run_under_regent(node: &mut Node) {
    node.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    node.stop();
}

/// Returns a setting's value, which must not depend on whether the server is told where `config` is.
fn setting(node: &Node, config: &Path, name: &str) -> String {
    let args = ["-C", name, "-D", node.options.data_dir.to_str().unwrap()];
    let value = run(node, "postgres", &args);
    let explicit = format!("--config-file={}", config.display());
    assert_eq!(run(node, "postgres", &[&args[..], &[&explicit]].concat()), value, "{name}");
    value
}

fn assert_nothing_outdated(node: &Node, config: &Path) {
    for name in
        ["synchronous_standby_names", "primary_conninfo", "primary_slot_name", "restore_command"]
    {
        assert_eq!(setting(node, config, name), "", "{name}");
    }
    assert_eq!(setting(node, config, "synchronous_commit"), "on");
    assert_eq!(setting(node, config, "work_mem"), "9216");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_revives_no_outdated_setting_and_names_the_others_that_return() {
    let rig = Rig::new();
    let mut node = rig.node("a");
    let config = create(&node, &node.options.data_dir);
    adopt(&node, None).await;
    run_under_regent(&mut node).await;

    let released = node.pg.release_data_directory().await.unwrap();

    assert_eq!(released.config_file, config);
    assert_nothing_outdated(&node, &config);
    let notes = released.notes.join("\n");
    assert!(notes.contains("check their values: wal_receiver_status_interval\n"), "{notes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_outside_the_data_directory_returns_there_after_each_adoption() {
    let rig = Rig::new();
    let mut node = rig.node("a");
    let etc = rig.base.join("etc");
    let config = create(&node, &etc);
    let record = node.options.state_dir.join("adopted");
    adopt(&node, Some(&config)).await;
    run_under_regent(&mut node).await;
    // Release 0.3.0 did not record the paths.
    fs::remove_file(record.join("locations")).unwrap();
    put(&etc.join("pg_hba.conf"), "# edited in vain\n");

    let released = node.pg.release_data_directory().await.unwrap();

    assert_eq!((&released.config_file, &released.hba_file), (&config, &etc.join("pg_hba.conf")));
    assert_nothing_outdated(&node, &config);
    assert_eq!(Path::new(&setting(&node, &config, "hba_file")), released.hba_file);
    assert!(fs::read_to_string(&released.hba_file).unwrap().contains("regent_replication"));
    assert!(setting(&node, &config, "external_pid_file").ends_with(".pid"));
    let kept = fs::read_to_string(etc.join("pg_hba.conf.before-release")).unwrap();
    assert_eq!(kept, "# edited in vain\n");
    assert_ne!(config.metadata().unwrap().permissions().mode() & 0o044, 0, "others can read it");
    assert!(!etc.join("postgresql.conf.before-regent").exists());

    // The rehearsal is over, and the real migration finds the file without being told.
    let edited = fs::read_to_string(&config).unwrap() + "temp_buffers = 200\n";
    put(&config, &edited);
    adopt(&node, None).await;
    assert!(!config.exists(), "nothing can start the server with this file");
    assert_eq!(fs::read_to_string(record.join("postgresql.conf")).unwrap(), edited);
    run_under_regent(&mut node).await;
    node.pg.release_data_directory().await.unwrap();
    assert_nothing_outdated(&node, &config);
    assert_eq!(setting(&node, &config, "temp_buffers"), "200");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_does_not_return_to_the_directory_of_another_major_version() {
    let rig = Rig::new();
    let mut node = rig.node("a");
    let config = create(&node, &rig.base.join("postgresql/9/main"));
    adopt(&node, Some(&config)).await;
    run_under_regent(&mut node).await;

    let released = node.pg.release_data_directory().await.unwrap();

    assert_eq!(released.config_file, node.options.data_dir.join("postgresql.conf"));
    assert!(!config.exists());
    assert!(released.notes[0].contains("another major version"), "{:?}", released.notes);
    assert_eq!(Path::new(&setting(&node, &released.config_file, "hba_file")), released.hba_file);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adoption_can_be_undone_exactly_until_a_server_has_run() {
    let rig = Rig::new();
    let mut node = rig.node("a");
    let (dir, etc) = (node.options.data_dir.clone(), rig.base.join("etc"));
    let config = create(&node, &etc);
    put(&dir.join("postgresql.auto.conf"), "primary_slot_name = 'mine'\n");
    let texts = || {
        let names = ["postgresql.conf", "postgresql.base.conf", "pg_hba.conf"];
        let paths =
            names.map(|it| etc.join(it)).into_iter().chain([dir.join("postgresql.auto.conf")]);
        paths.map(|it| fs::read_to_string(it).ok()).collect::<Vec<_>>()
    };
    let before = texts();
    adopt(&node, Some(&config)).await;
    assert_ne!(texts(), before);
    assert!(node.pg.is_unused_since_adoption().unwrap());

    node.pg.undo_adoption().await.unwrap();

    assert_eq!(texts(), before);
    assert_eq!(setting(&node, &config, "primary_slot_name"), "mine");
    adopt(&node, None).await;
    run_under_regent(&mut node).await;
    assert!(!node.pg.is_unused_since_adoption().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_writes_no_secret_into_a_file_that_others_can_read() {
    let rig = Rig::new();
    let secret = ("app.signing".to_owned(), "hunter2".to_owned());
    let mut node = rig.node_with("a", |options| options.settings.extend([secret]));
    let config = create(&node, &rig.base.join("etc"));
    adopt(&node, Some(&config)).await;
    run_under_regent(&mut node).await;

    node.pg.release_data_directory().await.unwrap();

    assert_eq!(setting(&node, &config, "app.signing"), "hunter2");
    assert_eq!(config.metadata().unwrap().permissions().mode() & 0o077, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_writes_the_access_rules_that_were_in_effect_and_each_only_once() {
    let rig = Rig::new();
    let mut node = rig.node("a");
    let config = create(&node, &rig.base.join("etc"));
    put(&config.with_file_name("pg_hba.conf"), "local all postgres peer\nlocal all kept trust\n");
    let (superuser, config_file) = ("postgres".to_owned(), Some(config));
    let keep = AdoptionOptions { superuser, config_file, replace_access: false };
    node.pg.adopt(&keep).await.unwrap();
    run_under_regent(&mut node).await;
    put(&node.options.data_dir.join("adopted_hba.conf"), "local all all mistyped\n");

    // The command runs in a new process, which has not validated the rules yet.
    let options = PostgresOptions { access: Default::default(), ..node.options.clone() };
    let released = Postgres::new(options).unwrap().release_data_directory().await.unwrap();

    let rules = fs::read_to_string(released.hba_file).unwrap();
    assert!(rules.contains("kept trust") && !rules.contains("mistyped"), "{rules}");
    assert_eq!(rules.matches("local all postgres peer").count(), 1, "{rules}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undone_adoption_leaves_a_standby_the_limits_that_its_wal_requires() {
    let rig = Rig::new();
    let node = rig.node("a");
    let dir = &node.options.data_dir;
    let config = create(&node, &rig.base.join("etc"));
    // The control file keeps the limit of 10 from initdb, as if the primary ran with it.
    let lowered = fs::read_to_string(&config).unwrap() + "max_wal_senders = 3\n";
    adopt(&node, Some(&config)).await;
    put(&config.with_added_extension("before-regent"), &lowered);
    put(&dir.join("standby.signal"), "");

    node.pg.undo_adoption().await.unwrap();

    assert_eq!(setting(&node, &config, "max_wal_senders"), "10");
    assert_ne!(config.metadata().unwrap().permissions().mode() & 0o044, 0, "others can read it");
}
