//! Tests Raft membership changes, leadership transfers, and members that may not vote.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use regent_core::id::NodeId;

use super::mesh::{Cluster, member, until};
use crate::ConsensusConfig;
use crate::api::{ConsensusError, ConsensusStatus};

fn plain(_: &mut ConsensusConfig) {}

fn why(error: ConsensusError) -> String {
    match error {
        ConsensusError::Membership(why) => why,
        other => panic!("{other}"),
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_to_the_node_that_was_named_and_back_to_any() {
    let cluster = Cluster::of(3, plain).await;
    let old = cluster.leader().await;
    let to = (1..=3).find(|id| *id != old).unwrap();
    let started = tokio::time::Instant::now();
    let new = cluster.node(old).transfer_leader(Some(NodeId(to))).await.unwrap();
    assert_eq!(new, NodeId(to));
    assert!(started.elapsed() < Duration::from_millis(50), "{:?}", started.elapsed());
    cluster.write("there").await;
    let next = cluster.node(to).transfer_leader(None).await.unwrap();
    assert_ne!(next, NodeId(to));
    cluster.write("back").await;
    let refused = cluster.node(to).transfer_leader(None).await.unwrap_err();
    assert!(matches!(refused, ConsensusError::NotLeader { leader: Some(_) }), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn leadership_goes_to_nobody_who_could_not_be_elected() {
    let mut cluster = Cluster::of(3, plain).await;
    let old = cluster.leader().await;
    let [slow, dead] = [0, 1].map(|n| (old + n) % 3 + 1);
    let node = cluster.node(old);
    cluster.slow_down(slow, Duration::from_millis(20));
    let last = futures::future::join_all((0..20).map(|i| cluster.write_on(old, format!("{i}"))));
    let last = last.await.into_iter().max().unwrap();
    let matched = |id: u64| {
        cluster.status(old).matched.iter().any(|(node, at)| *node == NodeId(id) && *at >= last)
    };
    assert!(!matched(slow), "the third made the quorum");
    let term = cluster.status(old).term;
    assert_eq!(node.transfer_leader(Some(NodeId(slow))).await.unwrap(), NodeId(slow));
    assert_eq!(cluster.status(slow).term, term + 1, "elected at the first attempt");

    cluster.heal();
    cluster.crash(dead, 1);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let node = cluster.node(slow);
    let refused = why(node.transfer_leader(Some(NodeId(dead))).await.unwrap_err());
    assert!(refused.contains("does not answer"), "{refused}");
    assert_eq!(cluster.leader().await, slow, "it still leads");
    assert_eq!(cluster.status(slow).term, term + 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_elected_again_while_it_hands_over_tries_again() {
    let mut again = 0;
    for _ in 0..20 {
        let mut cluster = Cluster::of(2, plain).await;
        let old = cluster.leader().await;
        let to = 3 - old;
        let term = cluster.status(old).term;
        // The votes for the new leader come too late, as from a disk that takes long.
        cluster.slow_down(to, Duration::from_millis(100));
        let node = cluster.node(old);
        let (handed, first) = tokio::join!(node.transfer_leader(Some(NodeId(to))), async {
            until("another election", || cluster.status(old).term > term).await;
            cluster.crash(to, 1);
            cluster.heal();
            cluster.start(to).await;
            let mut status = node.subscribe_status();
            let led = |s: &ConsensusStatus| s.term > term && s.leader.is_some();
            status.wait_for(led).await.unwrap().leader.unwrap()
        });
        assert_eq!(handed.unwrap(), NodeId(to));
        again += u32::from(first == NodeId(old));
    }
    assert!(again > 0, "no old leader was elected again: nothing was tried");
}

#[tokio::test(start_paused = true)]
async fn a_new_node_is_added_promoted_and_removed() {
    let mut cluster = Cluster::of(3, plain).await;
    for i in 0..20 {
        cluster.write(&format!("{i}")).await;
    }
    let leader = cluster.node(cluster.leader().await);
    assert!(why(leader.promote_learner(NodeId(4)).await.unwrap_err()).contains("not a member"));
    cluster.start(4).await;
    leader.add_learner(NodeId(4), member(4)).await.unwrap();
    until("it catches up", || cluster.status(4).applied >= cluster.status(1).applied).await;
    leader.promote_learner(NodeId(4)).await.unwrap();
    until("it has a vote", || {
        cluster.status(4).members.iter().any(|(id, _, votes)| *id == NodeId(4) && *votes)
    })
    .await;
    assert!(!cluster.status(4).is_joint_config);
    leader.remove_member(NodeId(4)).await.unwrap();
    until("it is gone", || leader.subscribe_status().borrow().members.len() == 3).await;
    let last = cluster.write("after").await;
    cluster.stop(4).await;
    cluster.converge(last).await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_answers_and_is_behind_is_promoted_only_when_it_has_caught_up() {
    let mut cluster = Cluster::of(3, |c| c.promote_lag_entries = 5).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    cluster.start(4).await;
    node.add_learner(NodeId(4), member(4)).await.unwrap();
    until("it catches up", || cluster.status(4).applied >= cluster.status(leader).applied).await;
    // A way there and back is less than a heartbeat's deadline: it is slow, not silent.
    cluster.slow_down(4, Duration::from_millis(20));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let writes = (0..40).map(|i| cluster.write_on(leader, format!("{i}")));
    let last = futures::future::join_all(writes).await.into_iter().max().unwrap();
    let refused = why(node.promote_learner(NodeId(4)).await.unwrap_err());
    assert!(refused.contains("entries behind, at most 5 are allowed"), "{refused}");
    until("the leader knows that it has caught up", || {
        cluster.status(leader).matched.iter().any(|(id, at)| *id == NodeId(4) && *at >= last)
    })
    .await;
    node.promote_learner(NodeId(4)).await.unwrap();
    until("it has a vote", || {
        cluster.status(leader).members.iter().any(|(id, _, votes)| *id == NodeId(4) && *votes)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_just_elected_changes_the_membership() {
    let mut cluster = Cluster::of(3, plain).await;
    cluster.start(4).await;
    let old = cluster.leader().await;
    let new = (1..=3).find(|id| *id != old).unwrap();
    cluster.slow_down(new, Duration::from_millis(20));
    let transfer = async { cluster.node(old).transfer_leader(Some(NodeId(new))).await.unwrap() };
    let change = async {
        loop {
            match cluster.node(new).add_learner(NodeId(4), member(4)).await {
                Err(ConsensusError::NotLeader { .. }) => {}
                outcome => return outcome,
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(transfer, change).1.unwrap();
    assert_eq!(cluster.status(new).members.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_is_silent_is_not_promoted() {
    let mut cluster = Cluster::of(3, |c| c.promote_lag_entries = 5).await;
    let leader = cluster.node(cluster.leader().await);
    cluster.start(4).await;
    cluster.isolate(4);
    leader.add_learner(NodeId(4), member(4)).await.unwrap();
    assert!(why(leader.promote_learner(NodeId(4)).await.unwrap_err()).contains("does not answer"));
    for i in 0..10 {
        cluster.write(&format!("{i}")).await;
    }
    cluster.heal();
    until("it may be promoted", || cluster.status(4).applied >= cluster.status(1).applied).await;
    leader.promote_learner(NodeId(4)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_would_lose_the_quorum_is_refused() {
    let mut cluster = Cluster::of(3, plain).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.crash(others[0], 1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let node = cluster.node(leader);
    let refused = why(node.remove_member(NodeId(others[1])).await.unwrap_err());
    assert!(refused.contains("only 1 are reachable"), "{refused}");
    // The dead one may go.
    node.remove_member(NodeId(others[0])).await.unwrap();
    cluster.write("two are left").await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_asked_to_remove_itself_hands_over_and_its_successor_removes_it() {
    let cluster = Cluster::of(3, plain).await;
    let old = cluster.leader().await;
    let error = cluster.node(old).remove_member(NodeId(old)).await.unwrap_err();
    let ConsensusError::NotLeader { leader: Some((new, _)) } = error else { panic!("{error}") };
    assert_ne!(new, NodeId(old));
    cluster.write("led by another").await;
    cluster.node(new.0).remove_member(NodeId(old)).await.unwrap();
    until("it is gone", || cluster.status(new.0).members.len() == 2).await;
    assert!(
        why(cluster.node(new.0).remove_member(NodeId(9)).await.unwrap_err())
            .contains("not a member")
    );
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_heard_from_nobody_yet_waits_before_it_refuses_a_removal() {
    let cluster = Cluster::of(3, plain).await;
    let old = cluster.leader().await;
    let [new, third] = [0, 1].map(|n| (old + n) % 3 + 1);
    cluster.slow_down(third, Duration::from_millis(20));
    cluster.node(old).transfer_leader(Some(NodeId(new))).await.unwrap();
    let begun = tokio::time::Instant::now();
    cluster.node(new).remove_member(NodeId(old)).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(20), "it had heard from node {third} already");
}

#[tokio::test(start_paused = true)]
async fn the_last_voter_cannot_be_removed() {
    let cluster = Cluster::of(1, plain).await;
    assert!(
        why(cluster.node(1).remove_member(NodeId(1)).await.unwrap_err()).contains("last voter")
    );
}

#[tokio::test(start_paused = true)]
async fn a_change_that_was_interrupted_half_way_is_finished_by_the_leader() {
    let mut cluster = Cluster::of(3, plain).await;
    let leader = cluster.leader().await;
    cluster.start(4).await;
    cluster.node(leader).add_learner(NodeId(4), member(4)).await.unwrap();
    until("it catches up", || cluster.status(4).applied >= cluster.status(leader).applied).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    // A replacement needs two commits, unlike one more voter. The caller goes away between them.
    let (node, old) = (cluster.node(leader), NodeId(leader % 3 + 1));
    let left =
        tokio::time::timeout(Duration::from_micros(900), node.replace_voter(NodeId(4), old)).await;
    assert!(left.is_err(), "{left:?}");
    until("it is half-way", || cluster.status(leader).is_joint_config).await;
    until("it settles", || {
        let status = cluster.status(leader);
        let votes = |id| status.members.iter().any(|(member, _, votes)| *member == id && *votes);
        !status.is_joint_config && votes(NodeId(4)) && !votes(old)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_not_vote_gives_no_vote_and_never_leads() {
    let mut cluster = Cluster::of(3, plain).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.node(others[0]).set_votes_allowed(false);
    cluster.crash(leader, 1);
    tokio::time::sleep(Duration::from_secs(5)).await;
    for id in &others {
        assert!(!cluster.status(*id).is_leader, "node {id} was elected without a quorum");
    }
    cluster.node(others[0]).set_votes_allowed(true);
    cluster.leader().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_is_made_once() {
    let cluster = Cluster::of(3, plain).await;
    let members = [(NodeId(1), member(1))].into();
    assert!(why(cluster.node(1).initialize(members).await.unwrap_err()).contains("already"));
    assert!(cluster.node(2).is_initialized().await.unwrap());
}
