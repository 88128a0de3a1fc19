//! Tests that each fault switch of the simulated disk has its documented effect and updates its
//! counter.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::spawn;
use std::time::{Duration, Instant};

use nix::libc::{EIO, ENOSPC, O_DSYNC, O_SYNC};
use nix::sys::statvfs::statvfs;
use regent_forgetful::{Forgotten, Stall};

use crate::ground::{cycle_power, durable, errno, mounted, sync, until};

#[test]
fn a_power_cut_fails_calls_and_reports_what_it_forgot() {
    let Some(mount) = mounted() else { return };
    let at = |name| mount.path.join(name);
    let mut kept = durable(&at("kept"), b"once");
    durable(&at("removed"), b"back");
    kept.write_all(b" more").unwrap();
    fs::write(at("new"), b"new").unwrap();
    fs::remove_file(at("removed")).unwrap();
    let expected = Forgotten {
        bytes: 8,
        files: vec!["kept".into(), "new".into()],
        names: vec!["new".into()],
        revived_names: vec![PathBuf::from("removed")],
    };
    assert_eq!(mount.disk().cut_power(), expected);
    assert_eq!(errno(kept.sync_all()), Some(EIO));
    assert_eq!(errno(kept.read_at(&mut [0], 0)), Some(EIO));
    assert_eq!(errno(File::open(at("kept"))), Some(EIO));
    mount.power_on().unwrap();
    assert!(kept.write_all(b"late").is_err());
    assert_eq!(fs::read(at("kept")).unwrap(), b"once");
    assert_eq!(fs::read(at("removed")).unwrap(), b"back");
    assert!(!at("new").exists());
    let counters = mount.disk().counters();
    assert_eq!((counters.forgotten_bytes, counters.forgotten_name_count), (8, 2));
}

#[test]
fn a_synchronous_write_is_durable_without_fsync_and_other_blocks_are_not() {
    let Some(mount) = mounted() else { return };
    for flag in [O_DSYNC, O_SYNC] {
        let path = mount.path.join(flag.to_string());
        durable(&path, b"old").write_all_at(b"new", 0).unwrap();
        let file = File::options().write(true).custom_flags(flag).open(&path).unwrap();
        file.write_all_at(b"kept", 8192).unwrap();
        cycle_power(&mount);
        let content = fs::read(&path).unwrap();
        assert_eq!((&content[..3], &content[8192..]), (&b"old"[..], &b"kept"[..]));
    }
}

#[test]
fn a_lying_disk_keeps_nothing() {
    let Some(mount) = mounted() else { return };
    mount.disk().lie(true);
    durable(&mount.path.join("file"), b"once");
    cycle_power(&mount);
    assert!(!mount.path.join("file").exists());
}

#[test]
fn a_slow_sync_ends_after_its_delay_or_when_the_disk_heals() {
    let Some(mount) = mounted() else { return };
    let (disk, file) = (mount.disk(), durable(&mount.path.join("file"), b"once"));
    let (delay, began_at) = (Duration::from_millis(50), Instant::now());
    disk.delay_syncs(delay);
    file.sync_data().unwrap();
    assert!(began_at.elapsed() >= delay);
    disk.delay_syncs(Duration::from_secs(3600));
    let syncing = spawn(move || file.sync_data());
    until("the second delay", || disk.counters().delayed_sync_count == 2);
    assert_eq!(fs::read(mount.path.join("file")).unwrap(), b"once");
    disk.heal();
    syncing.join().unwrap().unwrap();
    assert_eq!(disk.counters().sync_count, 4);
}

#[test]
fn a_stalled_sync_waits_for_its_release_while_other_calls_are_answered() {
    let Some(mount) = mounted() else { return };
    let (disk, path) = (mount.disk(), mount.path.join("file"));
    let mut file = durable(&path, b"once");
    disk.stall(Stall::Syncs);
    file.write_all(b" more").unwrap();
    let syncing = spawn(move || file.sync_all());
    until("the stall", || disk.counters().stalled_now_count == 1);
    assert_eq!(fs::read(&path).unwrap(), b"once more");
    assert_eq!(fs::metadata(&path).unwrap().len(), 9);
    fs::write(mount.path.join("other"), b"other").unwrap();
    assert!(!syncing.is_finished());
    disk.stall(Stall::Nothing);
    syncing.join().unwrap().unwrap();
    assert_eq!((disk.counters().stalled_count, disk.counters().stalled_now_count), (1, 0));
    cycle_power(&mount);
    assert_eq!(fs::read(&path).unwrap(), b"once more");
}

#[test]
fn a_power_cut_fails_stalled_syncs_and_writes_and_keeps_neither() {
    let Some(mount) = mounted() else { return };
    let (disk, paths) = (mount.disk(), ["one", "two"].map(|name| mount.path.join(name)));
    let [mut one, mut two] = paths.each_ref().map(|path| durable(path, b"once"));
    one.write_all(b" more").unwrap();
    disk.stall(Stall::SyncsAndWrites);
    let calls = [spawn(move || one.sync_all()), spawn(move || two.write_all(b" more"))];
    until("both stalls", || disk.counters().stalled_now_count == 2);
    assert_eq!(fs::read(&paths[1]).unwrap(), b"once");
    disk.cut_power();
    assert_eq!(calls.map(|call| errno(call.join().unwrap())), [Some(EIO); 2]);
    disk.heal();
    mount.power_on().unwrap();
    assert_eq!(paths.map(|path| fs::read(path).unwrap()), [b"once"; 2]);
}

#[test]
fn no_later_sync_makes_the_data_of_a_failed_sync_durable() {
    let Some(mount) = mounted() else { return };
    let (disk, path) = (mount.disk(), mount.path.join("file"));
    let file = durable(&path, b"old");
    file.write_all_at(b"new", 0).unwrap();
    disk.fail_syncs(true);
    assert_eq!([errno(file.sync_all()), errno(sync(&mount.path))], [Some(EIO); 2]);
    disk.fail_syncs(false);
    assert_eq!(fs::read(&path).unwrap(), b"new");
    file.write_all_at(b"later", 4096).unwrap();
    file.sync_all().unwrap();
    cycle_power(&mount);
    let content = fs::read(&path).unwrap();
    assert_eq!((&content[..3], &content[4096..]), (&b"old"[..], &b"later"[..]));
    assert_eq!((disk.counters().failed_sync_count, disk.counters().forgotten_bytes), (2, 3));
}

#[test]
fn a_full_disk_refuses_growth_and_allows_the_rest() {
    let Some(mount) = mounted() else { return };
    let at = |name| mount.path.join(name);
    let mut file = durable(&at("file"), b"once");
    mount.disk().set_full(true);
    let refused = [
        errno(file.write_all(b" more")),
        errno(file.set_len(5)),
        nix::fcntl::posix_fallocate(&file, 0, 5).err().map(|errno| errno as i32),
        errno(File::create(at("new"))),
        errno(fs::create_dir(at("new"))),
        errno(fs::hard_link(at("file"), at("new"))),
    ];
    assert_eq!(refused, [Some(ENOSPC); 6]);
    assert_eq!(mount.disk().counters().refused_write_count, 6);
    assert_eq!(statvfs(&mount.path).unwrap().blocks_available(), 0);
    file.write_all_at(b"over", 0).unwrap();
    file.sync_all().unwrap();
    fs::rename(at("file"), at("moved")).unwrap();
    mount.disk().set_full(false);
    file.write_all(b" more").unwrap();
    assert_eq!(fs::read(at("moved")).unwrap(), b"over more");
}

#[test]
fn a_flipped_bit_shows_in_an_open_file_and_after_a_power_cut() {
    let Some(mount) = mounted() else { return };
    let (disk, name) = (mount.disk(), Path::new("file"));
    let file = durable(&mount.path.join(name), b"once");
    let mut content = [0; 4];
    file.read_exact_at(&mut content, 0).unwrap();
    disk.flip_bit(name, 1, 5).unwrap();
    file.read_exact_at(&mut content, 0).unwrap();
    assert_eq!(&content, b"oNce");
    cycle_power(&mount);
    assert_eq!(fs::read(mount.path.join(name)).unwrap(), b"oNce");
    for (path, offset, bit) in [("file", 4, 0), ("file", 0, 8), ("missing", 0, 0), ("", 0, 0)] {
        assert!(disk.flip_bit(Path::new(path), offset, bit).is_err());
    }
    assert_eq!(disk.counters().flipped_bit_count, 1);
}
