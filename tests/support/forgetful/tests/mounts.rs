//! Tests filling a simulated disk from a directory, mounting it over that directory, and unmounting
//! it while it is still in use.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

use nix::mount::{MsFlags, mount, umount};
use regent_forgetful::{Disk, Mount, Stall, go_without, unmount_leftover};

use crate::ground::{USER, cycle_power, durable, fresh_path, mounted, until};

#[test]
fn a_copy_of_a_directory_is_durable_and_hides_the_directory_until_the_unmount() {
    if go_without() {
        return;
    }
    let top = fresh_path();
    fs::create_dir_all(top.join("dir")).unwrap();
    fs::write(top.join("dir/file"), b"once").unwrap();
    fs::hard_link(top.join("dir/file"), top.join("hard")).unwrap();
    symlink("dir/file", top.join("soft")).unwrap();
    for (name, mode) in [("", 0o700), ("dir", 0o750), ("hard", 0o640)] {
        chown(top.join(name), Some(USER), Some(USER + 1)).unwrap();
        fs::set_permissions(top.join(name), Permissions::from_mode(mode)).unwrap();
    }
    let poll = || {
        let all = ["", "dir", "hard", "soft"].map(|it| top.join(it).symlink_metadata().unwrap());
        all.map(|it| (it.uid(), it.gid(), it.mode(), it.modified().unwrap()))
    };
    let before = poll();
    let mount = Mount::over(&Disk::copy_of(&top).unwrap(), &top).unwrap();
    cycle_power(&mount);
    assert_eq!(poll(), before);
    assert_eq!(fs::read(top.join("soft")).unwrap(), b"once");
    fs::write(top.join("hard"), b"two").unwrap();
    assert_eq!(fs::read(top.join("soft")).unwrap(), b"two");
    drop(mount);
    assert_eq!(fs::read(top.join("soft")).unwrap(), b"once");
    fs::remove_dir_all(top).unwrap();
}

#[test]
fn the_last_clone_unmounts_although_a_sync_is_stalled() {
    let Some(mount) = mounted() else { return };
    let (path, clone) = (mount.path.clone(), mount.clone());
    let file = durable(&path.join("file"), b"once");
    std::thread::spawn(move || clone.disk().stall(Stall::Syncs)).join().unwrap();
    let syncing = std::thread::spawn(move || file.sync_all());
    until("the stall", || mount.disk().counters().stalled_now_count == 1);
    drop(mount);
    assert!(syncing.join().unwrap().is_err());
    assert!(!path.exists());
}

#[test]
fn a_mount_refuses_a_second_one_and_never_removes_its_successor() {
    let Some(first) = mounted() else { return };
    let refused = Mount::over(&Disk::default(), &first.path).err().unwrap();
    assert_eq!(refused.kind(), ErrorKind::ResourceBusy);
    assert!(unmount_leftover(&first.path).unwrap());
    let second = Mount::at(&Disk::default(), &first.path);
    drop(first);
    durable(&second.path.join("file"), b"once");
    assert_eq!(second.disk().counters().sync_count, 2);
}

#[test]
fn a_dead_mount_is_removed_and_another_file_system_stays() {
    if go_without() {
        return;
    }
    let (path, flags) = (fresh_path(), MsFlags::empty());
    assert!(!unmount_leftover(&path).unwrap());
    fs::create_dir(&path).unwrap();
    mount(Some("tmpfs"), &path, Some("tmpfs"), flags, None::<&str>).unwrap();
    // A killed process leaves this: a mount whose device is closed.
    let fuse = fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", fuse.as_raw_fd());
    mount(Some("regent-forgetful-1-0"), &path, Some("fuse"), flags, Some(&*options)).unwrap();
    drop(fuse);
    assert!(fs::read_dir(&path).is_err());
    assert!(unmount_leftover(&path).unwrap());
    assert!(!unmount_leftover(&path).unwrap());
    umount(&path).unwrap();
    fs::remove_dir(path).unwrap();
}
