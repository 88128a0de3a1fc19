//! Tests failovers that could lose more data than the service's policy allows. Regent must request
//! approval and respect the approvers' decision.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_rpc::pb::v1;

use super::load::Load;
use super::rig::Rig;
use super::timeouts::ttl;
use crate::cluster::{Cluster, until};

/// A service in lease mode that may lose nothing without being asked.
async fn strict(what: &str) -> Rig {
    let rig = Rig::up(what, ReplicationMode::Lease).await;
    rig.declare(|policy| (policy.loss_bound.max_ms, policy.loss_bound.max_bytes) = (0, 0)).await;
    rig
}

async fn question(rig: &Rig) -> v1::Operation {
    let mut asked = None;
    until("a question", async || {
        asked = rig.questions().await.pop();
        asked.is_some()
    })
    .await;
    asked.unwrap()
}

fn answer(cluster: &Cluster, verb: &str, operation: &v1::Operation) {
    let approval = operation.approval.as_ref().unwrap();
    let id = approval.id.to_string();
    let listed = cluster.verb(&["approvals", "list"]);
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    assert!(listed.contains(&id) && listed.contains(&approval.candidate), "{listed}");
    let out = cluster.verb(&[verb, SERVICE_NAME, &id, "--reason", "a test"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_loss_promotes_nobody_and_the_old_primary_goes_on_when_it_is_back() {
    let mut rig = strict("deny").await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let fault = Instant::now();
    rig.kill_host(old);

    let asked = question(&rig).await;
    answer(&rig.cluster, "deny", &asked);
    until("the denial to be known", async || {
        rig.operations().await.iter().any(|one| {
            let answer = one.approval.as_ref().and_then(|approval| approval.answer.as_ref());
            answer.is_some_and(|answer| !answer.granted)
        })
    })
    .await;
    // The test needs this whole time: it is longer than a question or a grant would take.
    tokio::time::sleep(ttl() + Duration::from_secs(1)).await;
    assert!(load.writer.ledger().first_ack(fault + Duration::from_secs(1)).is_none());
    assert!(rig.view().await.primary().is_none());

    assert_eq!(rig.heal().await, old, "it holds everything: it is primary again");
    load.progress(100).await;
    load.all_kept(&rig).await;
}

/// `make test` runs these.
mod basic {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_loss_beyond_the_bound_is_asked_for_and_an_approval_promotes() {
        let mut rig = strict("approve").await;
        rig.declare(|policy| policy.approvals.explicit_fence_waiver = None).await;
        let old = rig.redundant().await;
        let load = Load::start(&rig).await;
        // Without root the fencer can be weak. Then the approval stands in for the lapse.
        let proof = match rig.seen(old).await.armed {
            true => "its armed lease lapsed",
            false => "an approval named the unproven fence",
        };
        let fault = Instant::now();
        rig.kill_host(old);

        let asked = question(&rig).await;
        let at = rig.at(&asked.approval.as_ref().unwrap().candidate);
        assert_ne!(at, old);
        assert!(
            load.writer.ledger().first_ack_from_other_host(fault, Some(old)).is_none(),
            "{asked:?}"
        );
        // Only one role change can be open: while this one is, each further request is refused.
        for args in [
            &[
                "switchover",
                SERVICE_NAME,
                "--to",
                rig.name((old + 1) % 3).as_str(),
                "--reason",
                "a test",
            ][..],
            &["failover", SERVICE_NAME, "--yes", "--reason", "a test"][..],
        ] {
            let out = rig.cluster.verb(args);
            let why = String::from_utf8_lossy(&out.stderr).into_owned();
            assert!(
                !out.status.success() && why.contains(&asked.id.to_string()),
                "{args:?}: {why}"
            );
        }
        assert_eq!(rig.questions().await.len(), 1, "and the first is as it was");
        answer(&rig.cluster, "approve", &asked);
        assert_eq!(load.resumed(fault, Some(old)).await.host, at);
        load.progress(100).await;
        assert_eq!(rig.heal().await, at);

        let operation = rig.finished().await;
        assert_eq!(operation.complete, "an approval allows the loss", "{operation:?}");
        assert_eq!(operation.out, proof, "{operation:?}");
        let said = operation.approval.unwrap().answer.unwrap();
        assert!(said.granted && said.reason == "a test", "{said:?}");
        // The approval allowed a loss whose bytes and time Regent could not bound. But only the
        // processes died here, so everything that they had sent is there.
        let (_, verdict) = load.ended(&rig).await;
        assert!(verdict.twice.is_empty() && verdict.refused_but_there.is_empty(), "{verdict:?}");
    }
}
