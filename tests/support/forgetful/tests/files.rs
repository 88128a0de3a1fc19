//! Tests that the simulated disk has the ordinary file system behaviour that a database and its
//! agent rely on.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::SystemTime;

use nix::libc::ENOTEMPTY;

use crate::ground::{USER, cycle_power, durable, errno, mounted, sync, until};

#[test]
fn another_user_writes_only_where_owner_and_mode_allow_it() {
    let Some(mount) = mounted() else { return };
    let (dir, path) = (mount.path.join("dir"), mount.path.join("dir/file"));
    let touch = || Command::new("touch").arg(&path).uid(USER).gid(USER).output().unwrap().status;
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, Permissions::from_mode(0o700)).unwrap();
    assert!(!touch().success());
    chown(&dir, Some(USER), None).unwrap();
    assert!(touch().success());
    mount.disk().settle();
    cycle_power(&mount);
    let (dir, file) = (fs::metadata(dir).unwrap(), fs::metadata(&path).unwrap());
    assert_eq!((dir.uid(), dir.gid(), dir.mode() & 0o7777), (USER, 0, 0o700));
    assert_eq!((file.uid(), file.gid()), (USER, USER));
}

#[test]
fn links_and_sockets_move_with_their_directory() {
    let Some(mount) = mounted() else { return };
    let at = |name| mount.path.join(name);
    fs::create_dir(at("dir")).unwrap();
    fs::write(at("dir/file"), b"once").unwrap();
    fs::hard_link(at("dir/file"), at("hard")).unwrap();
    symlink("file", at("dir/soft")).unwrap();
    let _listener = UnixListener::bind(at("dir/socket")).unwrap();
    fs::rename(at("dir"), at("moved")).unwrap();
    fs::write(at("hard"), b"two").unwrap();
    assert_eq!(fs::read(at("moved/soft")).unwrap(), b"two");
    assert_eq!(fs::metadata(at("hard")).unwrap().nlink(), 2);
    UnixStream::connect(at("moved/socket")).unwrap();
    fs::create_dir(at("empty")).unwrap();
    assert_eq!(errno(fs::rename(at("empty"), at("moved"))), Some(ENOTEMPTY));
    assert_eq!(errno(fs::remove_dir(at("moved"))), Some(ENOTEMPTY));
}

#[test]
fn a_write_moves_the_modification_time() {
    let Some(mount) = mounted() else { return };
    let (began_at, file) = (SystemTime::now(), durable(&mount.path.join("file"), b""));
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert_eq!(file.metadata().unwrap().mtime(), 0);
    file.write_all_at(b"once", 0).unwrap();
    assert!(file.metadata().unwrap().modified().unwrap() >= began_at);
}

#[test]
fn a_removed_file_is_readable_while_open_and_is_freed_when_closed() {
    let Some(mount) = mounted() else { return };
    let path = mount.path.join("file");
    let file = durable(&path, b"once");
    fs::remove_file(&path).unwrap();
    sync(&mount.path).unwrap();
    assert_eq!(file.read_at(&mut [0; 9], 0).unwrap(), 4);
    assert_eq!(file.metadata().unwrap().nlink(), 0);
    drop(file);
    until("the memory to be freed", || mount.disk().memory_bytes() == 0);
}

#[test]
fn a_removed_tree_is_freed_once_its_removal_is_durable() {
    let Some(mount) = mounted() else { return };
    let dir = mount.path.join("outer/inner");
    fs::create_dir_all(&dir).unwrap();
    // The names need more than one answer of the disk, so the listing goes on between removals.
    for number in 0..300 {
        File::create(dir.join(format!("{number:0200}"))).unwrap().write_all_at(b"x", 0).unwrap();
    }
    mount.disk().settle();
    fs::remove_dir_all(mount.path.join("outer")).unwrap();
    assert_eq!(mount.disk().memory_bytes(), 300 * 4096);
    sync(&mount.path).unwrap();
    until("the memory to be freed", || mount.disk().memory_bytes() == 0);
}
