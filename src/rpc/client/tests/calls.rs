//! Tests client calls against fake coordinators. The client must follow leader hints, respect
//! deadlines, and retry without applying a write twice.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::fake::{Fake, Mode};
use crate::client::{CallError, Client, ClientOptions, Safety, Session, SessionOptions};
use crate::convert::common::Freshness;
use crate::method;
use crate::pb::v1;

fn requests(fake: &Fake, call: &str) -> Vec<(usize, u64, u64)> {
    let state = fake.state();
    let of = |s: &&(usize, &str, u64, u64)| s.1 == call;
    state.seen.iter().filter(of).map(|(at, _, client, serial)| (*at, *client, *serial)).collect()
}

#[tokio::test]
async fn a_leader_hint_is_followed_even_to_a_node_that_was_not_named() {
    let fake = Fake::start(2).await;
    fake.state().modes[0] = Mode::Hint(fake.addresses[1].clone());
    let client = fake.client(&fake.addresses[..1], ClientOptions::default());
    Session::open(&client, SessionOptions::default()).await.unwrap();
    let seen = requests(&fake, "open_session");
    assert_eq!(seen.len(), 2, "{seen:?}");
    assert_eq!((seen[0].0, seen[1].0), (0, 1));
    assert_eq!((seen[0].1, seen[0].2), (seen[1].1, seen[1].2), "another request id");
    assert_eq!(client.endpoints().len(), 2);
}

#[tokio::test]
async fn a_write_whose_answer_was_lost_happens_once() {
    let fake = Fake::start(3).await;
    fake.all(&Mode::LosesAnswers);
    let client = fake.any();
    let opening = tokio::spawn(async move {
        Session::open(&client, SessionOptions::default()).await.map(|s| s.id())
    });
    crate::testing::eventually("two attempts", || requests(&fake, "open_session").len() >= 2).await;
    fake.all(&Mode::Sound);
    let id = opening.await.unwrap().unwrap();
    let ids: HashSet<_> =
        requests(&fake, "open_session").iter().map(|(_, c, s)| (*c, *s)).collect();
    assert_eq!(ids.len(), 1, "every attempt carries the same request id");
    let state = fake.state();
    let opened = state.done.iter().filter(|(_, outcome)| **outcome == id.0).count();
    assert_eq!(opened, 1);
}

#[tokio::test]
async fn a_frozen_node_costs_one_attempt_and_not_the_deadline() {
    let fake = Fake::start(3).await;
    let client = fake.any();
    let election = "orders".parse().unwrap();
    // Warm connections, so that only the freeze is measured.
    for _ in 0..3 {
        client.leader(&election, Freshness::Linearizable).await.unwrap();
    }
    fake.state().modes[0] = Mode::Frozen;
    for _ in 0..6 {
        let begun = Instant::now();
        client.leader(&election, Freshness::Linearizable).await.unwrap();
        assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
        let nodes = &client.inner.nodes;
        nodes.advance_past(nodes.current().0);
    }
}

/// A port that refuses connections. No other test can get it while the socket lives.
fn closed_port() -> tokio::net::TcpSocket {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

#[tokio::test]
async fn a_node_that_is_gone_is_passed_over() {
    let fake = Fake::start(1).await;
    let gone = closed_port();
    let endpoints = vec![gone.local_addr().unwrap().to_string(), fake.addresses[0].clone()];
    for _ in 0..4 {
        let client = fake.client(&endpoints, ClientOptions::default());
        Session::open(&client, SessionOptions::default()).await.unwrap();
    }
}

#[tokio::test]
async fn a_client_polls_its_certificate_files_until_it_is_dropped() {
    let fake = Fake::start(1).await;
    let tls = fake.pki.tls(regent_core::authz::AccessRole::Client, "app");
    let open = || {
        let options = ClientOptions::default();
        crate::client::Client::new(&fake.addresses, std::sync::Arc::clone(&tls), options).unwrap()
    };
    let (one, two) = (open(), open());
    let shared = std::sync::Arc::downgrade(&tls.keep_fresh());
    drop(one);
    assert!(shared.upgrade().is_some(), "the second client still needs it");
    drop(two);
    let ended = || shared.upgrade().is_none() && std::sync::Arc::strong_count(&tls) == 1;
    crate::testing::eventually("nobody looks any more", ended).await;
}

async fn close_in_turn(
    client: &Client,
    safety: Safety,
) -> Result<v1::CloseSessionResponse, CallError> {
    let request =
        v1::CloseSessionRequest { request: client.reserve_request_id().1, ..Default::default() };
    client.call(safety, method::CLOSE_SESSION, &request).await
}

#[tokio::test]
async fn a_command_reaches_each_endpoint_in_order_although_hints_name_an_unreachable_address() {
    let fake = Fake::start(3).await;
    let closed = closed_port();
    fake.state().modes[..2].fill(Mode::Hint(closed.local_addr().unwrap().to_string()));
    let client = fake.any().in_turn();
    close_in_turn(&client, Safety::Once).await.unwrap();
    let asked = Vec::from_iter(requests(&fake, "close_session").iter().map(|it| it.0));
    assert_eq!(asked, [0, 1, 2]);
    assert_eq!(client.endpoints(), fake.addresses, "the hint is forgotten");
}

#[tokio::test]
async fn a_command_gives_one_attempt_all_its_time_and_begins_the_next_call_elsewhere() {
    let fake = Fake::start(2).await;
    fake.state().modes[0] = Mode::Frozen;
    let client = fake.any().in_turn();
    let hurried = client.with_timeout(3 * ClientOptions::default().attempt);
    let error = close_in_turn(&hurried, Safety::Read).await.unwrap_err();
    assert_eq!((error.attempts, error.status.message()), (1, "no answer in time"));
    close_in_turn(&client, Safety::Read).await.unwrap();
}
