//! Tests the agent's health check port over real connections.
#![allow(clippy::unwrap_used)]
use regent_core::agent::PrimaryRouteValidity;
use regent_core::id::PartitionName;
use regent_core::time::Micros;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;
use crate::roster::{Roster, RosterMember};
use crate::status::ServedPartitions;

pub fn page(published: PublishedStatus) -> SharedPage {
    let tags = [("zone", "a"), ("nofailover", "false")].map(|(a, b)| (a.into(), b.into())).into();
    let configured_tags = [("zone", "b"), ("rack", "7")].map(|(a, b)| (a.into(), b.into())).into();
    let member = |name: &str, is_primary| RosterMember {
        name: name.into(),
        address: format!("{name}.example.org:5432"),
        is_primary,
        is_sync: !is_primary,
        is_reachable: true,
    };
    let members = vec![member("pg1", true), member("pg2", false)];
    let roster = Roster {
        service: "orders".into(),
        me: "pg1".into(),
        members,
        tags,
        configured_tags,
        instruction: None,
    };
    let renewed_until = Some(regent_fencer::clock::now().plus(Micros::from_ms(60_000)));
    let [own, other] = ["emea", "amer"].map(|name| name.parse::<PartitionName>().unwrap());
    let partitions = ServedPartitions { writes: vec![own.clone()], reads: vec![own, other] };
    Arc::new(Mutex::new(StatusPage {
        published,
        writable_validity: PrimaryRouteValidity::Paused,
        roster,
        renewed_until,
        partitions,
        ..StatusPage::default()
    }))
}

async fn served(published: PublishedStatus) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, page(published), EndpointSources::default()));
    address
}

/// What is answered to these bytes until the end of the connection.
async fn said(to: std::net::SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = Vec::new();
    let read = tokio::time::timeout(std::time::Duration::from_secs(10), async {
        stream.read_to_end(&mut answer).await
    });
    let _ = read.await.expect("the connection ends");
    String::from_utf8_lossy(&answer).into_owned()
}

async fn code(to: std::net::SocketAddr, method: &str, path: &str) -> u16 {
    let ask = format!("{method} {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let answer = said(to, ask.as_bytes()).await;
    answer.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line")
}

pub fn primary() -> PublishedStatus {
    PublishedStatus { run: "primary", open: true, answers: true, ..PublishedStatus::default() }
}

fn standby(is_sync: bool) -> PublishedStatus {
    PublishedStatus {
        run: "standby",
        reads: true,
        takes_reads: true,
        answers: true,
        lag_bytes: 2 << 20,
        is_sync,
        ..PublishedStatus::default()
    }
}

#[tokio::test]
async fn a_primary_says_yes_only_for_the_partitions_that_it_writes() {
    let (primary, standby) = (served(primary()).await, served(standby(true)).await);
    for (partition, codes) in [("emea", [200, 200]), ("amer", [503, 200]), ("apac", [503, 503])] {
        let write = code(primary, "GET", &format!("/primary?partition={partition}")).await;
        let read = code(standby, "GET", &format!("/replica?partition={partition}")).await;
        assert_eq!([write, read], codes, "{partition}");
    }
}

#[tokio::test]
async fn every_path_says_what_it_says_to_patronis_users() {
    let all = [
        ("/", [200, 503, 503, 503]),
        ("/primary", [200, 503, 503, 503]),
        ("/master", [200, 503, 503, 503]),
        ("/leader", [200, 503, 503, 503]),
        ("/read-write", [200, 503, 503, 503]),
        ("/replica", [503, 200, 200, 503]),
        ("/replica?lag=2097152", [503, 200, 200, 503]),
        ("/replica?lag=2MB", [503, 200, 200, 503]),
        ("/replica?lag=2047kB", [503, 503, 503, 503]),
        ("/replica?lag=much", [400, 400, 400, 400]),
        ("/read-only?lag=10MiB", [400, 400, 400, 400]),
        ("/primary?lag=much", [200, 503, 503, 503]),
        ("/replica?lag=", [503, 200, 200, 503]),
        ("/replica?lag=10mb", [503, 200, 200, 503]),
        ("/replica?lag=1mb", [503, 503, 503, 503]),
        ("/replica?lag=10%20MB", [503, 200, 200, 503]),
        ("/replica?lag=1+MB", [503, 503, 503, 503]),
        ("/replica?lag=1.5MB", [503, 503, 503, 503]),
        ("/replica?lag=0x1FFFFF", [503, 503, 503, 503]),
        ("/replica?lag=2MB&lag=1MB", [503, 200, 200, 503]),
        // vip-manager's default request.
        ("//leader", [200, 503, 503, 503]),
        ("//", [200, 503, 503, 503]),
        ("/primary/", [200, 503, 503, 503]),
        ("/db/master", [200, 503, 503, 503]),
        ("/replicas/?lag=1MB", [503, 503, 503, 503]),
        ("//replica/?lag=2MB", [503, 200, 200, 503]),
        ("//async", [503, 503, 200, 503]),
        ("//standby-leader/", [503, 503, 503, 503]),
        ("/read-only/", [200, 200, 200, 503]),
        ("//read-only-sync", [200, 200, 503, 503]),
        ("/healthz", [200, 200, 200, 503]),
        ("//patroni/", [200, 200, 200, 200]),
        ("/liveness/leader?tag_rack=8", [200, 200, 200, 200]),
        ("/leader?tag_rack=8", [200, 503, 503, 503]),
        ("/primary?tag_zone=b", [503, 503, 503, 503]),
        ("/sync", [503, 200, 503, 503]),
        ("/synchronous", [503, 200, 503, 503]),
        ("/async", [503, 503, 200, 503]),
        ("/asynchronous", [503, 503, 200, 503]),
        ("/quorum", [503, 200, 503, 503]),
        ("/read-only-sync", [200, 200, 503, 503]),
        ("/read-only-quorum", [200, 200, 503, 503]),
        ("/standby-leader", [503, 503, 503, 503]),
        ("/standby_leader", [503, 503, 503, 503]),
        ("/primary?tag_zone=a", [200, 503, 503, 503]),
        ("/replica?tag_zone=a&lag=2MB", [503, 200, 200, 503]),
        ("/replica?tag_zone=a&tag_nofailover=true", [503, 503, 503, 503]),
        ("/replica?tag_unknown=a", [503, 503, 503, 503]),
        ("/replica?other=a", [503, 200, 200, 503]),
        ("/patroni", [200, 200, 200, 200]),
        ("/replica?tag_rack=7", [503, 200, 200, 503]),
        ("/replica?tag_zone=b", [503, 503, 503, 503]),
        // No node has answered.
        ("/cluster", [503, 503, 503, 503]),
        ("/config", [503, 503, 503, 503]),
        ("/read-only", [200, 200, 200, 503]),
        ("/readiness", [200, 200, 200, 503]),
        ("/health", [200, 200, 200, 503]),
        ("/liveness", [200, 200, 200, 200]),
        ("/metrics", [200, 200, 200, 200]),
        ("/other", [404, 404, 404, 404]),
    ];
    let pages = [primary(), standby(true), standby(false), PublishedStatus::default()];
    for (at, published) in pages.into_iter().enumerate() {
        let to = served(published).await;
        for (path, codes) in all {
            assert_eq!(code(to, "GET", path).await, codes[at], "{path} of the {at}.");
        }
    }
    let to = served(primary()).await;
    for method in ["HEAD", "OPTIONS"] {
        assert_eq!(code(to, method, "/primary").await, 200, "{method}");
    }
    assert_eq!(code(to, "POST", "/primary").await, 405);
}

#[tokio::test]
async fn scripts_for_patroni_find_the_primary_and_the_state() {
    let to = served(PublishedStatus { timeline: 3, end: 4096, ..primary() }).await;
    let page = async |path: &str| -> serde_json::Value {
        let ask = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        let answer = said(to, ask.as_bytes()).await;
        serde_json::from_str(answer.split_once("\r\n\r\n").expect("a body").1).unwrap()
    };
    let shown = page("/patroni").await;
    assert_eq!((&shown["role"], &shown["state"]), (&"primary".into(), &"running".into()));
    assert_eq!((&shown["timeline"], &shown["xlog"]["location"]), (&3.into(), &4096.into()));
    assert_eq!(shown["tags"], serde_json::json!({ "nofailover": false, "rack": 7, "zone": "a" }));
    let shown = page("/cluster").await;
    let members = shown["members"].as_array().unwrap();
    let leader = members.iter().find(|one| one["role"] == "leader").unwrap();
    assert_eq!((&leader["host"], &leader["port"]), (&"pg1.example.org".into(), &5432.into()));
    assert_eq!(
        (&members[1]["role"], &members[1]["state"]),
        (&"quorum_standby".into(), &"running".into())
    );
}

/// Scripts send writes there.
#[test]
fn the_page_of_all_instances_names_no_leader_that_may_have_lost_its_right() {
    let role = |page: &StatusPage, at: usize| {
        let now = page.status_at(regent_fencer::clock::now());
        patroni::cluster::cluster_json(page, &now, None)["members"][at]["role"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let shared = page(primary());
    let mut page = shared.lock();
    assert_eq!(role(&page, 0), "leader");
    page.writable_validity = PrimaryRouteValidity::Never;
    assert_eq!(role(&page, 0), "unknown", "its own right is over");
    // Seen from the standby.
    page.roster.me = "pg2".into();
    assert_eq!(role(&page, 0), "leader");
    page.renewed_until = Some(regent_fencer::clock::now());
    assert_eq!(role(&page, 0), "unknown", "another may lead by now");
}

#[tokio::test]
async fn agent_check_is_answered_on_the_same_port_and_nonsense_is_cut_off() {
    let to = served(primary()).await;
    assert_eq!(said(to, b"write\n").await, "up 100%\n");
    assert!(said(to, b"read\n").await.starts_with("down #"));
    for nonsense in ["wrote\n", "write", "rrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrr"] {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(nonsense.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer).await;
        assert!(answer.is_empty() || nonsense == "write", "{nonsense:?}: {answer:?}");
    }
    for nonsense in
        [&b"\x16\x03\x01\x02\x00\x01\x00"[..], b"GET", b"\0\0\0\0\r\n\r\n", b"G\r\n\r\n"]
    {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(nonsense).await.unwrap();
        let _ = stream.shutdown().await;
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        assert!(!answer.starts_with(b"HTTP/1.1 200"), "{nonsense:?}");
    }
    assert_eq!(code(to, "GET", "/primary").await, 200, "it still serves");
}

#[tokio::test]
async fn who_says_nothing_keeps_nobody_from_being_answered() {
    let to = served(primary()).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(to).await.unwrap());
    }
    assert_eq!(code(to, "GET", "/primary").await, 200);
}

#[tokio::test]
async fn a_standby_with_the_weight_0_is_ready_and_gets_no_reads() {
    let to = served(PublishedStatus { read_weight: Some(0), ..standby(true) }).await;
    for (path, expected) in
        [("/replica", 503), ("/quorum", 503), ("/read-only", 503), ("/readiness", 200)]
    {
        assert_eq!(code(to, "GET", path).await, expected, "{path}");
    }
}

#[test]
fn a_flag_of_patroni_is_there_only_while_it_is_set() {
    let conditions = [("restart_pending", "max_connections".to_owned())].into();
    for (published, is_set) in
        [(PublishedStatus { conditions, ..standby(true) }, true), (standby(false), false)]
    {
        let page = page(published).lock().clone();
        let now = page.status_at(regent_fencer::clock::now());
        let (shown, metrics) =
            (patroni::instance_json(&page, &now), patroni::metrics::render(&page, &now));
        for flag in ["pending_restart", "quorum_standby"] {
            assert_eq!(shown.get(flag).is_some(), is_set, "{flag}");
            let line =
                format!("patroni_{flag}{{scope=\"orders\",name=\"pg1\"}} {}\n", u8::from(is_set));
            assert!(metrics.contains(&line), "{metrics}");
        }
    }
}
