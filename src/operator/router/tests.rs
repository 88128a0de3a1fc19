//! Tests which updates the router writes to Kubernetes as routing tables change, pods change and
//! time passes.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::route_tier::Distance;
use serde_json::{Value, json};

use super::deploy::rbac_role;
use super::slice::{self, InstanceEndpoints};
use super::view::{RoutingTable, RoutingView};
use crate::coordinator::Coordinator;
use crate::object::{INSTANCE_LABEL, array_at, string_at};

/// Each letter is an instance.
fn table(revision: u64, primary: &str, standbys: &str) -> RoutingTable {
    let endpoint = |name: char| v1::RouteEndpoint { instance: name.into(), ..Default::default() };
    let tiers = [(Distance::Remote, standbys), (Distance::Primary, primary)].into_iter();
    let reads = tiers.filter(|it| !it.1.is_empty()).map(|(distance, names)| v1::RouteTier {
        distance: distance.into(),
        endpoints: names.chars().map(endpoint).collect(),
    });
    let write = primary.chars().next().map(endpoint);
    RoutingTable {
        stamp: v1::Stamp { incarnation: 1, incarnation_id: 11, ..Default::default() },
        routes: v1::Routes { revision, write, reads: reads.collect(), ..Default::default() },
    }
}

fn pod(instance: &str, ip: &str, phase: &str) -> Option<(String, Value)> {
    let status = json!({ "podIP": ip, "phase": phase });
    slice::pod_endpoint(
        &json!({ "metadata": { "labels": { INSTANCE_LABEL: instance } }, "status": status }),
    )
}

struct Rig {
    view: RoutingView,
    slices: [Value; 2],
    pods: InstanceEndpoints,
    now: Instant,
}

impl Rig {
    /// The primary is `a`, at revision 10.
    fn new() -> Self {
        let pods = ["a", "b", "c"].iter().filter_map(|it| pod(it, it, "Running")).collect();
        let mut rig = Self {
            view: RoutingView::new(3),
            slices: [json!({}), json!({})],
            pods,
            now: Instant::now(),
        };
        assert_eq!(rig.hear(&[0, 1, 2], table(10, "a", "bc")), "rw=a");
        assert_eq!(rig.after(2_000), "ro=bc");
        rig
    }

    fn hear(&mut self, nodes: &[usize], table: RoutingTable) -> String {
        nodes.iter().for_each(|node| self.view.record_table(*node, Some(table.clone())));
        self.after(0)
    }

    /// The writes.
    fn after(&mut self, ms: u64) -> String {
        self.now += Duration::from_millis(ms);
        let (desired, mut writes) = (self.view.desired_routes(self.now), Vec::new());
        for (slice, (name, route)) in
            self.slices.iter_mut().zip([("rw", desired.write), ("ro", desired.reads)])
        {
            let Some(next) = slice::updated_slice(slice, route.as_ref(), &self.pods) else {
                continue;
            };
            let addresses: String = array_at(&next, "/endpoints")
                .iter()
                .map(|it| string_at(it, "/addresses/0"))
                .collect();
            writes.push(format!("{name}={addresses}"));
            *slice = next;
        }
        writes.join(" ")
    }
}

#[test]
fn the_first_write_of_a_failover_is_the_new_primary_although_a_node_is_silent() {
    let mut rig = Rig::new();
    assert_eq!(rig.hear(&[1, 2], table(11, "a", "")), "");
    assert_eq!(rig.hear(&[1, 2], table(12, "", "")), "");
    assert_eq!(rig.after(1_000), "");
    assert_eq!(rig.hear(&[2], table(15, "b", "c")), "rw=b");
    assert_eq!(rig.after(2_000), "ro=c");
}

#[test]
fn the_service_is_emptied_after_two_seconds_or_for_a_switchover_that_waits() {
    let (mut rig, mut closed) = (Rig::new(), table(12, "", "bc"));
    assert_eq!(rig.hear(&[0], closed.clone()) + &rig.after(5_000), "");
    assert_eq!(rig.hear(&[1], closed.clone()) + &rig.after(1_999), "");
    assert_eq!(rig.after(1), "rw=");
    closed.routes.drains = true;
    assert_eq!(Rig::new().hear(&[0], closed), "rw=");
}

/// Nodes of the release before send no new revision while their routes stay.
#[test]
fn a_node_that_is_cut_off_with_a_higher_revision_empties_nothing_and_stops_no_change() {
    let (mut rig, mut cut_off) = (Rig::new(), table(53, "", ""));
    cut_off.routes.unproven = true;
    assert_eq!(rig.hear(&[2], cut_off) + &rig.after(5_000), "");
    assert_eq!(rig.hear(&[0, 1], table(10, "a", "b")) + &rig.after(2_000), "ro=b");
}

#[tokio::test]
async fn a_slow_write_ends_and_a_lost_one_is_sent_again() {
    let ms = Duration::from_millis;
    let mut count = 0;
    let slow = async || tokio::time::sleep(ms(100)).await;
    assert!(super::follow::first_response(ms(20), slow).await.is_some());
    let lost_once = || {
        count += 1;
        tokio::time::sleep(ms(if count == 1 { 60_000 } else { 0 }))
    };
    assert!(super::follow::first_response(ms(20), lost_once).await.is_some());
    assert!(super::follow::first_response(ms(1), std::future::pending::<()>).await.is_none());
}

#[test]
fn a_slow_router_cannot_put_an_old_primary_back() {
    let (mut fast, mut slow) = (Rig::new(), Rig::new());
    assert_eq!(fast.hear(&[0], table(15, "b", "c")), "rw=b");
    slow.slices = fast.slices;
    assert_eq!(slow.after(5_000), "");
}

#[test]
fn a_new_incarnation_wins_with_a_lower_revision() {
    let (mut rig, mut restored) = (Rig::new(), table(3, "b", "bc"));
    (restored.stamp.incarnation, restored.stamp.incarnation_id) = (2, 5);
    assert!(rig.hear(&[0], restored).starts_with("rw=b"));
    rig.view.record_table(0, None);
    assert_eq!(rig.after(5_000), "");
}

#[test]
fn nodes_that_know_too_little_change_nothing() {
    let (mut holds, mut unknown) = (table(10, "", ""), table(10, "a", ""));
    (holds.routes.holds, unknown.routes.reads_unknown) = (true, true);
    for (nodes, table) in
        [(&[0, 1, 2][..], holds), (&[0, 1, 2], unknown), (&[0, 1], table(10, "", ""))]
    {
        let mut rig = Rig::new();
        assert_eq!(rig.hear(nodes, table) + &rig.after(5_000), "");
    }
    let mut cut_off = Rig { view: RoutingView::new(3), ..Rig::new() };
    assert_eq!(cut_off.hear(&[0], table(10, "", "")) + &cut_off.after(5_000), "");
}

#[test]
fn reads_go_to_the_primary_without_a_standby() {
    let mut rig = Rig::new();
    assert_eq!(rig.hear(&[0], table(10, "a", "")) + &rig.after(2_000), "ro=a");
}

#[test]
fn an_address_follows_its_pod_also_without_the_nodes() {
    let mut rig = Rig { view: RoutingView::new(3), ..Rig::new() };
    assert!(pod("a", "a", "Failed").is_none());
    rig.pods.remove("a");
    assert_eq!(rig.after(0), "rw=");
    rig.pods.extend(pod("a", "new", "Running"));
    assert_eq!(rig.after(0), "rw=new");
}

#[test]
fn routers_may_write_only_their_own_slices() {
    let of = Coordinator::example(json!({}));
    let slices = [
        json!({ "metadata": { "name": "web" } }),
        json!({ "metadata": of.owned_metadata("router", "orders-rw") }),
    ];
    assert!(!rbac_role(&of, &slices[..1]).to_string().contains("update"));
    assert_eq!(rbac_role(&of, &slices)["rules"][2]["resourceNames"], json!(["orders-rw"]));
}

#[test]
fn routers_may_publish_pod_addresses_on_openshift() {
    let role = rbac_role(&Coordinator::example(json!({})), &[]);
    let needed = json!({
        "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices/restricted"],
        "verbs": ["create"],
    });
    assert!(crate::object::array_at(&role, "/rules").contains(&needed), "{role}");
}
