//! Mutation tests of the engine's rules for cascading replication (D20), clone freshness (D21) and
//! takeover role creation (O5). Each scenario runs once with its rule and once without it, to show
//! that the scenario detects the difference.

use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::mutant::{Mutant, with_rule_disabled};
use regent_engine::{
    CloneRequest, CloneSource, Engine, ExternalPrimarySource, ExternalStandbyOperations,
    RebuildOperations, ReplicationName, ServerChangeError, ServerStartRole, SyncStandbyNames,
    Upstream,
};

use crate::rig::{LONG, Rig, any, epoch};

/// The rule is left out only in this thread, so the runtime has no others.
fn run<T>(mutant: Option<Mutant>, case: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    with_rule_disabled(mutant, || runtime.block_on(case))
}

/// A standby still streams from its relay, which has become the primary and has the standby in its sync set.
/// Returns whether a commit returns within this time.
async fn relayed_stream_acknowledges(within: Duration) -> bool {
    let rig = Rig::new();
    let (relay, mut standby) = (rig.primary("a").await, rig.node("b"));
    standby.pg.clone_from(&relay.source(), false, &|_| ()).await.unwrap();
    let upstream = Upstream { me: ReplicationName::relayed("b"), ..relay.upstream_of("b") };
    let stream = upstream.me.as_str().to_owned();
    standby.start(&ServerStartRole::Standby { upstream: Some(upstream) }).await;
    relay.streams_to(&stream).await;
    // The change ends with a commit under the new names.
    match relay.pg.set_sync_names(&any(1, &["b"]), &relay.handle(), within).await {
        Ok(_) => true,
        Err(ServerChangeError::TimedOut(_)) => false,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_stream_from_a_relay_acknowledges_no_commit() {
    assert!(!run(None, relayed_stream_acknowledges(Duration::from_secs(3))));
    assert!(run(Some(Mutant::RelayedName), relayed_stream_acknowledges(LONG)));
}

/// Clones a standby after a commit on the primary. Returns whether the clone has that commit, or `None` if
/// the engine refuses the source.
async fn clone_has_commit(source_streams: bool) -> Option<bool> {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let (source, mut clone) = (rig.standby("b", &primary).await, rig.node("c"));
    if !source_streams {
        source.pg.detach(&source.handle(), LONG).await.unwrap();
    }
    primary.pg.write_epoch(epoch(2), &primary.handle(), LONG).await.unwrap();
    let order = CloneRequest {
        from: CloneSource::Standby(source.source()),
        primary: primary.source(),
        instance: String::new(),
        discard: false,
    };
    clone.pg.clone_by(&order, &|_| ()).await.unwrap()?;
    clone.start(&ServerStartRole::Standby { upstream: None }).await;
    Some(clone.pg.observe(LONG).await.unwrap().position.epoch == epoch(2))
}

#[test]
fn a_clone_of_a_standby_has_each_commit_of_the_primary_or_is_refused() {
    assert_eq!(run(None, clone_has_commit(true)), Some(true));
    assert_eq!(run(None, clone_has_commit(false)), None);
    assert_eq!(run(Some(Mutant::CloneHasMark), clone_has_commit(false)), Some(false));
}

/// Promotes a copy of another Regent's service, whose epoch is 9, under epoch 2. Returns the epoch that the
/// new primary reports.
async fn epoch_after_takeover() -> Epoch {
    let rig = Rig::new();
    let source = rig.primary("a").await;
    source.pg.write_epoch(epoch(9), &source.handle(), LONG).await.unwrap();
    let mut copy = rig.node_with("b", |options| options.socket_dir = Some(rig.base.clone()));
    copy.pg.set_external_source(Some(ExternalPrimarySource {
        hosts: vec![source.source()],
        user: "regent_replication".to_owned(),
        superuser: "dba".to_owned(),
        stream: "regent:b".to_owned(),
        slot: None,
        ca: None,
        tag: 7,
    }));
    copy.pg.become_copy().await.unwrap();
    copy.pg.clone_from(&source.source(), false, &|_| ()).await.unwrap();
    copy.start(&ServerStartRole::Standby { upstream: None }).await;
    assert_eq!(copy.pg.observe(LONG).await.unwrap().position.epoch, Epoch::NONE);
    let server = copy.handle();
    copy.pg.finish_replay(&server, LONG).await.unwrap();
    copy.pg.set_sync_names(&SyncStandbyNames::Unprotected, &server, LONG).await.unwrap();
    copy.pg.promote(2, &server, LONG).await.unwrap();
    copy.pg.write_epoch(epoch(2), &server, LONG).await.unwrap();
    copy.pg.observe(LONG).await.unwrap().position.epoch
}

#[test]
fn a_takeover_removes_the_epochs_of_another_regent() {
    assert_eq!(run(None, epoch_after_takeover()), epoch(2));
    assert_eq!(run(Some(Mutant::ForeignEpochsRemoved), epoch_after_takeover()), epoch(9));
}
