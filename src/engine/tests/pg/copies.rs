//! Tests clones and rewinds on realistic hosts, which have host-specific settings, separate disks,
//! symbolic links or little free space.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use regent_engine::{DiskError, Engine, RebuildError, ServerStartRole, SyncStandbyNames};

use crate::rig::{LONG, Node, Rig, epoch, give};

fn append(node: &Node, file: &str, text: &str) {
    let path = node.options.data_dir.join(file);
    let old = fs::read_to_string(&path).unwrap_or_default();
    fs::write(&path, old + text).unwrap();
    give(&path);
}

async fn shows(node: &Node, rig: &Rig, setting: &str) -> String {
    let sql = format!("SELECT current_setting('{setting}')");
    node.agent(rig).await.query_one(&sql, &[]).await.unwrap().get(0)
}

/// Makes `new` the primary, and gives `old` a write that it alone has.
async fn part(old: &mut Node, new: &Node) -> String {
    new.pg.detach(&new.handle(), LONG).await.unwrap();
    new.pg.finish_replay(&new.handle(), LONG).await.unwrap();
    new.pg.set_sync_names(&SyncStandbyNames::Unprotected, &new.handle(), LONG).await.unwrap();
    new.pg.promote(2, &new.handle(), LONG).await.unwrap();
    new.pg.write_epoch(epoch(2), &new.handle(), LONG).await.unwrap();
    old.pg.commit_canary(LONG).await.unwrap();
    old.crash();
    new.history(2).await
}

async fn follows(node: &mut Node, upstream: &Node) {
    node.start(&ServerStartRole::Standby { upstream: Some(upstream.upstream_of(node.name)) }).await;
    upstream.streams_to(node.name).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_several_versions_takes_the_programs_of_its_source() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let mut new = rig.node_with("b", |options| options.bin_dir = None);
    match new.pg.clone_from(&old.source(), false, &|_| ()).await {
        Ok(_) => {
            assert_eq!(new.pg.programs().version, old.pg.programs().version);
            follows(&mut new, &old).await;
        }
        // It has no others.
        Err(error) => {
            let is_clear = matches!(error, RebuildError::Disk(DiskError::OtherVersion { .. }));
            assert!(is_clear && !new.options.data_dir.exists(), "{error:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_keeps_its_own_settings_through_a_rewind_and_a_clone() {
    let rig = Rig::new();
    let mut old = rig.primary("a").await;
    let mut new = rig.standby("b", &old).await;
    append(&old, "postgresql.conf", "\nwork_mem = '11MB'\ninclude_dir = 'conf.d'\n");
    fs::create_dir(old.options.data_dir.join("conf.d")).unwrap();
    give(&old.options.data_dir.join("conf.d"));
    append(&old, "conf.d/mine.conf", "temp_buffers = '9MB'\n");
    append(&new, "postgresql.conf", "\nwork_mem = '22MB'\n");
    append(&old, "dump.sql", &"x".repeat(2 << 20));
    let history = part(&mut old, &new).await;
    let reviews = async {
        loop {
            let _ = old.pg.review(true).await;
        }
    };
    let source = new.source();
    tokio::select! {
        rewound = old.pg.rewind(&source, 2, &history) => drop(rewound.unwrap()),
        () = reviews => {}
    }
    assert_eq!(fs::metadata(old.options.data_dir.join("dump.sql")).unwrap().len(), 2 << 20);
    assert!(!rig.base.join("a.old-1").exists());
    follows(&mut old, &new).await;
    assert_eq!(shows(&old, &rig, "work_mem").await, "11MB");
    assert_eq!(shows(&old, &rig, "temp_buffers").await, "9MB");

    // Emptied by hand, it is cloned with what the last review found in order.
    old.pg.review(true).await.unwrap();
    old.crash();
    fs::remove_dir_all(&old.options.data_dir).unwrap();
    old.pg.clone_from(&new.source(), false, &|_| ()).await.unwrap();
    follows(&mut old, &new).await;
    assert_eq!(shows(&old, &rig, "work_mem").await, "11MB");
    assert_eq!(shows(&old, &rig, "temp_buffers").await, "9MB");

    // Settings that the server refuses do not keep a host from coming back.
    new.pg.review(true).await.unwrap();
    let kept = new.options.state_dir.join("own/postgresql.conf");
    fs::write(&kept, "work_mom = 1\n").unwrap();
    new.crash();
    fs::remove_dir_all(&new.options.data_dir).unwrap();
    old.pg.detach(&old.handle(), LONG).await.unwrap();
    old.pg.finish_replay(&old.handle(), LONG).await.unwrap();
    old.pg.set_sync_names(&SyncStandbyNames::Unprotected, &old.handle(), LONG).await.unwrap();
    old.pg.promote(3, &old.handle(), LONG).await.unwrap();
    new.pg.clone_from(&old.source(), false, &|_| ()).await.unwrap();
    follows(&mut new, &old).await;
    assert_eq!(shows(&new, &rig, "work_mem").await, "11MB", "the primary's");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_host_leaves_out_what_only_the_primary_includes() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    append(&primary, "postgresql.conf", "\ninclude_dir = '/etc/only/on/that/host'\n");
    let standby = rig.standby("b", &primary).await;
    let text = fs::read_to_string(standby.options.data_dir.join("postgresql.conf")).unwrap();
    assert!(text.contains("# not on this host: include_dir"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tablespaces_and_wal_keep_their_disks() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let disk = |name: &str| {
        let path = rig.base.join(name);
        fs::create_dir(&path).unwrap();
        give(&path);
        path
    };
    let (one, wal) = (disk("disk1"), disk("wal"));
    let sql = format!("CREATE TABLESPACE far LOCATION '{}'", one.display());
    let admin = primary.admin(&rig).await;
    admin.batch_execute(&sql).await.unwrap();
    admin.batch_execute("CREATE TABLE f (n int) TABLESPACE far").await.unwrap();
    admin.batch_execute("INSERT INTO f VALUES (7)").await.unwrap();
    let mut standby = rig.node_with("b", |options| options.wal_dir = Some(wal.join("b")));
    let mut last = None;
    for _ in 0..3 {
        standby.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap();
        follows(&mut standby, &primary).await;
        let sql = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'far'";
        let at: String = standby.agent(&rig).await.query_one(sql, &[]).await.unwrap().get(0);
        assert!(at.starts_with(one.to_str().unwrap()) && Path::new(&at) != one, "{at}");
        let link = fs::read_link(standby.options.data_dir.join("pg_wal")).unwrap();
        assert!(link.starts_with(&wal), "{}", link.display());
        assert_ne!(last.replace(link.clone()), Some(link), "the copy has the outdated WAL");
        standby.crash();
    }
    // Each copy leaves only its own directories, and never touches the primary's.
    let of = |dir: &Path| fs::read_dir(dir).unwrap().count();
    assert_eq!(of(&wal), 1);
    let copies = fs::read_dir(&rig.base).unwrap().flatten();
    let copies = copies.filter(|it| it.file_name().to_string_lossy().starts_with("disk1.regent"));
    assert_eq!(copies.count(), 1);
    admin.batch_execute("SELECT n FROM f").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_stays_a_link_and_its_disk_gets_the_copy() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let disk = rig.base.join("disk");
    fs::create_dir(&disk).unwrap();
    give(&disk);
    symlink(disk.join("pg"), rig.base.join("b")).unwrap();
    let mut standby = rig.node("b");
    for _ in 0..2 {
        standby.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap();
        follows(&mut standby, &primary).await;
        standby.crash();
    }
    assert!(rig.base.join("b").is_symlink() && disk.join("pg/PG_VERSION").is_file());
}

/// A small file system, unmounted at the end.
struct Disk<'a>(&'a Path);

impl<'a> Disk<'a> {
    fn new(at: &'a Path, size: &str) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("NOT RUN: a file system of its own needs root");
            return None;
        }
        fs::create_dir_all(at).unwrap();
        let options = format!("size={size}");
        mount(Some("regent"), at, Some("tmpfs"), MsFlags::empty(), Some(options.as_str())).unwrap();
        give(at);
        Some(Self(at))
    }
}

impl Drop for Disk<'_> {
    fn drop(&mut self) {
        // Children of a killed server may still have files open there.
        let _ = umount2(self.0, MntFlags::MNT_DETACH);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_accepts_new_file_systems_but_keeps_the_files_that_fsck_has_recovered() {
    let rig = Rig::new();
    let (data, wal) = (rig.base.join("a"), rig.base.join("wal"));
    let Some(_disks) = Disk::new(&data, "200m").zip(Disk::new(&wal, "100m")) else { return };
    for dir in [&data, &wal] {
        std::os::unix::fs::chown(dir, Some(0), Some(0)).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(dir.join("lost+found")).unwrap();
    }
    let mut one = rig.node_with("a", |it| it.wal_dir = Some(wal.clone()));
    let recovered = data.join("lost+found/#12");
    fs::write(&recovered, "").unwrap();
    let refusal = one.pg.init(&rig.secrets).await.unwrap_err().to_string();
    assert!(refusal.contains("lost+found"), "{refusal}");
    fs::remove_file(recovered).unwrap();

    assert!(one.options.clear_for_init().unwrap().is_some());
    one.pg.init(&rig.secrets).await.unwrap();
    one.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    assert_eq!(fs::read_link(data.join("pg_wal")).unwrap(), wal.join("wal"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_may_be_a_mount_point() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let home = rig.base.join("b");
    let Some(_disk) = Disk::new(&home, "400m") else { return };
    let mut standby = rig.node("b");
    for _ in 0..2 {
        standby.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap();
        follows(&mut standby, &primary).await;
        let left = fs::read_dir(&home).unwrap().flatten();
        let left = left.filter(|it| it.path().is_dir()).map(|it| it.file_name());
        assert!(left.into_iter().all(|name| !name.to_string_lossy().starts_with("regent")));
        standby.crash();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_space_for_two_copies_the_old_one_is_removed_only_if_others_have_the_data() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let sql = "INSERT INTO t SELECT g FROM generate_series(1, 1500000) g";
    primary.app(&rig).await.batch_execute(sql).await.unwrap();
    let home = rig.base.join("small");
    let Some(_disk) = Disk::new(&home, "300m") else { return };
    let mut standby = rig.node_with("b", |options| options.data_dir = home.join("data"));
    standby.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap();
    follows(&mut standby, &primary).await;
    standby.crash();
    let refused = standby.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap_err();
    assert!(matches!(refused, RebuildError::LastCopy { .. }), "{refused}");
    assert!(home.join("data/PG_VERSION").is_file(), "the old copy is untouched");
    standby.pg.clone_from(&primary.source(), true, &|_| ()).await.unwrap();
    follows(&mut standby, &primary).await;
    standby.crash();
    let sql = "INSERT INTO t SELECT g FROM generate_series(1, 6000000) g";
    primary.app(&rig).await.batch_execute(sql).await.unwrap();
    let refused = standby.pg.clone_from(&primary.source(), true, &|_| ()).await.unwrap_err();
    assert!(matches!(refused, RebuildError::InsufficientSpace { .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_gets_the_directories_of_new_tablespaces() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let here = rig.base.join("x/ts");
    fs::create_dir_all(&here).unwrap();
    give(&here);
    let sql = format!("CREATE TABLESPACE far LOCATION '{}'", here.display());
    primary.admin(&rig).await.batch_execute(&sql).await.unwrap();
    fs::rename(&here, rig.base.join("x/away")).unwrap();
    let other = rig.node("b");
    let absent = other.pg.make_tablespaces(&primary.source(), LONG).await.unwrap();
    assert!(absent.is_empty() && here.is_dir());
    fs::remove_dir_all(rig.base.join("x")).unwrap();
    let absent = other.pg.make_tablespaces(&primary.source(), LONG).await.unwrap();
    assert_eq!(absent, [here], "its disk is missing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_replaces_no_directory_that_is_not_regents() {
    let rig = Rig::new();
    let (primary, mut other) = (rig.primary("a").await, rig.primary("other").await);
    let is_refused = async |node: &Node, why: &str| {
        let error = node.pg.clone_from(&primary.source(), true, &|_| ()).await.unwrap_err();
        assert!(
            matches!(&error, RebuildError::NotOurs { why: said, .. } if said.contains(why)),
            "{error}"
        );
    };
    let notes = rig.node("notes");
    for dir in [&notes.options.data_dir, &notes.options.state_dir] {
        fs::create_dir(dir).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).unwrap();
        give(dir);
    }
    append(&notes, "notes.txt", "mine");
    is_refused(&notes, "not Regent's").await;
    fs::write(notes.options.state_dir.join("regent.incomplete"), "clone\n").unwrap();
    is_refused(&notes, "not Regent's").await;
    assert_eq!(fs::read_to_string(notes.options.data_dir.join("notes.txt")).unwrap(), "mine");

    is_refused(&other, "in use").await;
    other.crash();
    is_refused(&other, "has system identifier").await;
    let mut standby = rig.standby("b", &primary).await;
    standby.crash();
    fs::set_permissions(&standby.options.data_dir, fs::Permissions::from_mode(0o755)).unwrap();
    is_refused(&standby, "mode 755").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_leaves_the_files_of_operators_in_and_beside_the_data() {
    let rig = Rig::new();
    let mut old = rig.primary("a").await;
    let new = rig.standby("b", &old).await;
    append(&old, "pg_dump.sql", &"x".repeat(2 << 20));
    let copy = rig.base.join("a.old-7");
    fs::create_dir(&copy).unwrap();
    fs::copy(old.options.data_dir.join("regent.generation"), copy.join("regent.generation"))
        .unwrap();
    part(&mut old, &new).await;
    old.pg.clone_from(&new.source(), false, &|_| ()).await.unwrap();
    assert!(rig.base.join("a.old-8/base").is_dir(), "it has a commit that the source lacks");

    // A damaged cluster is kept in turn, and the one before it goes.
    fs::remove_file(old.options.data_dir.join("PG_VERSION")).unwrap();
    old.pg.clone_from(&new.source(), false, &|_| ()).await.unwrap();
    let names = |dir: &str| -> Vec<_> {
        fs::read_dir(rig.base.join(dir)).unwrap().map(|it| it.unwrap().file_name()).collect()
    };
    assert_eq!(names("a.old-7"), ["regent.generation"]);
    assert_eq!(names("a.old-8"), ["pg_dump.sql"]);
    assert!(rig.base.join("a.old-9/base").is_dir());
    follows(&mut old, &new).await;
}
