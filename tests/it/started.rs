//! Tests that a started process reports its readiness to systemd and shows its version.

use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::init_first_primaries;

use crate::cluster::{Cluster, PATIENCE, REGENT};
use crate::database::rig::Rig;

/// Plays systemd for the process of `verb`, which listens at `address`.
fn is_ready_only_with_its_port(verb: &str, config: &Path, address: &str) {
    let path = config.with_file_name("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let mut command = Command::new(REGENT);
    command.args([verb, "--config"]).arg(config).env("NOTIFY_SOCKET", &path).stderr(Stdio::null());
    let mut said = [0; 64];

    let taken = TcpListener::bind(address).unwrap();
    assert!(!command.status().unwrap().success());
    systemd.set_nonblocking(true).unwrap();
    assert!(
        systemd.recv(&mut said).is_err(),
        "a process without its port has said that it is ready"
    );
    drop(taken);

    let mut child = command.spawn().unwrap();
    systemd.set_nonblocking(false).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let (count, is_listening) = (systemd.recv(&mut said), TcpStream::connect(address).is_ok());
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(String::from_utf8_lossy(&said[..count.unwrap()]).trim(), "READY=1");
    assert!(is_listening);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_and_an_agent_are_ready_once_they_listen_and_need_no_other_host_for_it() {
    let (rig, _) = Rig::laid_out("notify", ReplicationMode::Quorum).await;
    init_first_primaries(&rig.cluster.lab, &|_| {}).await.unwrap();
    for id in 1..=3 {
        rig.cluster.kill(id).await;
    }
    let (node, instance) = (rig.cluster.lab.coordinator(1).unwrap(), &rig.instances()[0]);
    is_ready_only_with_its_port("server", &node.config, &node.grpc);
    is_ready_only_with_its_port("agent", &instance.config_file(), &instance.http);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_and_its_nodes_show_version_and_commit() {
    let out = Command::new(REGENT).arg("--version").output().unwrap();
    let version = concat!(env!("CARGO_PKG_VERSION"), "+", env!("REGENT_COMMIT"));
    assert_eq!(String::from_utf8_lossy(&out.stdout).trim(), format!("regent {version}"));
    let cluster = Cluster::up("version", 1).await;
    let status = cluster.verb(&["status", "--nodes"]);
    assert!(String::from_utf8_lossy(&status.stdout).contains(version), "{status:?}");
}
