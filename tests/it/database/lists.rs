//! Tests clients that list all hosts in their connection string instead of using a router. An
//! instance that must not serve reads, or that lags far behind, must never block such clients.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::network::CLIENT_NAME;
use regent_lab::process::ProcessSignal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::cut::{can_cut, cut};
use super::rig::Rig;
use crate::cluster::until;

/// What `psql` prints when it asks these instances for a session, in this order, and runs `sql`.
fn psql(rig: &Rig, order: &[usize], attrs: &str, sql: &str) -> Result<String, String> {
    let of = |part: fn(&regent_lab::databases::LabInstance) -> String| {
        order.iter().map(|at| part(&rig.instances()[*at])).collect::<Vec<_>>().join(",")
    };
    let (hosts, ports) = (of(|it| it.host.clone()), of(|it| it.port.to_string()));
    let whole = format!(
        "host={hosts} port={ports} user={} dbname={} target_session_attrs={attrs} connect_timeout=2",
        rig.access.user, rig.access.dbname
    );
    let out = Command::new("psql")
        .env("PGPASSWORD", &rig.access.password)
        .args(["-XAtqc", sql])
        .arg(whole)
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if out.status.success() { Ok(text(&out.stdout)) } else { Err(text(&out.stderr)) }
}

/// Another password for streams, or the right one again.
fn change_password(passfile: &Path, from: &str, to: &str) {
    let text = std::fs::read_to_string(passfile).unwrap();
    let change = |line: &str| match line.contains(":regent_replication:") {
        true => line.replace(from, to),
        false => line.to_owned(),
    };
    let changed: Vec<String> = text.lines().map(change).collect();
    // In place: owner and rights stay.
    std::fs::write(passfile, changed.join("\n") + "\n").unwrap();
}

const PORT: &str = "SELECT inet_server_port()";

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_cannot_stream_sends_writers_on_and_lets_nobody_read_old_data() {
    let mut rig = Rig::up("lists", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let standby = (primary + 1) % 3;
    let (there, here) = (rig.instances()[standby].port, rig.instances()[primary].port);
    let passfile = rig.instances()[standby].passfile();
    change_password(&passfile, ":regent_replication:", ":regent_replication:wrong");
    rig.kill_postmaster(standby).await;

    let mut said = Err(String::new());
    until("a writer to come past the standby", async || {
        said = psql(&rig, &[standby, primary], "read-write", PORT);
        said.is_ok()
    })
    .await;
    assert_eq!(said, Ok(here.to_string()));
    // Until the standby lets clients log in, it refuses the login itself, and libpq asks no further host.
    until("the standby to let clients log in", async || {
        let refused = psql(&rig, &[standby], "any", PORT).expect_err("it is not to be read");
        refused.contains("serializable")
    })
    .await;
    let began = Instant::now();
    assert_eq!(psql(&rig, &[standby, primary], "read-write", PORT), Ok(here.to_string()));
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());

    change_password(&passfile, ":regent_replication:wrong", ":regent_replication:");
    until("reads at the standby", async || {
        psql(&rig, &[standby], "any", PORT) == Ok(there.to_string())
    })
    .await;
    // The setting that kept readers out must be gone when the standby becomes the primary.
    rig.redundant().await;
    let to = rig.name(standby);
    let service = Rig::service();
    let ask = ["switchover", service.as_str(), "--to", to.as_str(), "--reason", "a test"];
    let out = rig.cluster.verb(&ask);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let isolation = "SHOW default_transaction_isolation";
    until("a writer at the new primary", async || {
        psql(&rig, &[standby], "read-write", isolation) == Ok("read committed".to_owned())
    })
    .await;
    rig.heal().await;
}

/// The clients reach the old primary and its successor, because they use another network than the cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_is_cut_off_from_its_cluster_alone_gives_way_to_its_successor() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("lists-cut", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let order = [old, (old + 1) % 3, (old + 2) % 3];
    let began = cut(&rig, rig.name(old).as_str(), &[CLIENT_NAME]);
    let address = "SELECT host(inet_server_addr())";
    until("the old primary to shut clients out", async || {
        psql(&rig, &order, "read-write", address).is_err()
    })
    .await;
    // The old primary stays closed for a while, in case the cut ends soon.
    while let Err(why) = psql(&rig, &order, "read-write", address) {
        assert!(began.elapsed() < Duration::from_secs(40), "{why}\n{}", rig.log(old));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_ne!(psql(&rig, &order, "read-write", address), Ok(rig.instances()[old].host.clone()));
    assert!(rig.log(old).contains("so that clients try the next host"), "{}", rig.log(old));
    rig.heal().await;
    rig.redundant().await;
}

/// What an instance's agent answers a load balancer.
async fn status(address: &str, path: &str) -> Option<u16> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let ask = format!("GET {path} HTTP/1.1\r\nhost: agent\r\nconnection: close\r\n\r\n");
    stream.write_all(ask.as_bytes()).await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    answer.split(' ').nth(1)?.parse().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_receives_nothing_is_behind_by_all_that_its_primary_wrote() {
    let rig = Rig::up("lag", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let standby = (primary + 1) % 3;
    let agent = rig.instances()[standby].http.clone();
    until("reads at the standby", async || status(&agent, "/replica?lag=16MB").await == Some(200))
        .await;
    let receiver = rig.postgres(standby).into_iter().find(|process| {
        let title = std::fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
        String::from_utf8_lossy(&title).contains(": walreceiver")
    });
    let receiver = receiver.expect("it streams");
    receiver.signal(ProcessSignal::Freeze).unwrap();
    let fill =
        "CREATE TABLE filler AS SELECT repeat(md5(n::text), 64) FROM generate_series(1, 40000) n";
    psql(&rig, &[primary], "read-write", fill).unwrap();
    until("the standby to call itself behind", async || {
        status(&agent, "/replica?lag=16MB").await == Some(503)
    })
    .await;
    let service = Rig::service();
    let routes = ["routes", service.as_str()];
    let name = rig.name(standby);
    until("the read routes to leave it out", async || {
        let routes = rig.cluster.json(&routes);
        !routes["routes"]["reads"].to_string().contains(&format!("\"{name}\""))
    })
    .await;
    receiver.signal(ProcessSignal::Thaw).unwrap();
    until("reads at the standby again", async || {
        status(&agent, "/replica?lag=16MB").await == Some(200)
    })
    .await;
}
