//! Tests access control when two teams share one cluster: each identity can read and change only
//! the services and elections bound to it.

use regent_core::authz::AccessRole;

use crate::approvals::{person, says};
use crate::cluster::{Cluster, until};
use crate::declarations::{file, well};

const BOB: (AccessRole, &str) = (AccessRole::Operator, "bob");
const ROOT: (AccessRole, &str) = (AccessRole::Admin, "root");

#[tokio::test(flavor = "multi_thread")]
async fn a_bound_identity_reads_and_changes_only_its_own_services_and_elections() {
    let cluster = Cluster::up("bindings", 1).await;
    let theirs = file(&cluster, "theirs", "tags = ['red']");
    well(&cluster, &["services", "apply", "-f", &theirs]);
    well(&cluster, &["election", "prefer", "red/cron", "--zone", "a"]);
    says(&cluster, BOB, "can switchover theirs", "yes: the role operator has the permission");
    says(&cluster, BOB, "bindings set operator/bob --tag red", "may not");
    says(&cluster, ROOT, "bindings set operator/bob --tag blue --election-prefix blue/", "blue/*");
    says(&cluster, ROOT, "bindings set client/* --nothing", "client/*");
    says(&cluster, ROOT, "bindings set router/lb --service own", "router/lb");

    let own = file(&cluster, "own", "tags = ['blue']");
    says(&cluster, BOB, &format!("services apply -f {own}"), "is declared at");
    says(&cluster, BOB, "election prefer blue/cron --zone a", "blue/cron");
    says(&cluster, BOB, "freeze add --service own --until +1h --reason so", "own");
    let taken = file(&cluster, "theirs", "tags = ['blue']");
    for line in [
        &format!("services apply -f {taken}"),
        &format!("services apply --dry-run -f {taken}"),
        "services show theirs",
        "services watch",
        "services delete theirs --yes",
        "pause theirs --reason so",
        "explain theirs",
        "routes theirs",
        "freeze add --all --until +1h --reason so",
        "evacuate --zone a --reason so",
        "election show red/cron",
        "election observe --prefix blu",
        "election delete red/cron",
        "election campaign red/cron",
    ] {
        let out = person(&cluster, BOB.0, BOB.1, line).output().unwrap();
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(
            out.status.code() == Some(1) && said.contains("has no access to"),
            "{line}: {said}"
        );
    }
    for (line, mine) in [
        ("services list", "own"),
        ("recovery report", "own"),
        ("election list", "blue/"),
        ("status", ""),
    ] {
        let out = person(&cluster, BOB.0, BOB.1, line).output().unwrap();
        let said = String::from_utf8_lossy(&out.stdout);
        assert!(
            said.contains(mine) && !said.contains("theirs") && !said.contains("red/"),
            "{line}: {said}"
        );
    }
    says(
        &cluster,
        (AccessRole::Client, "any"),
        "election campaign blue/cron",
        "client/* is restricted to no service and no election",
    );
    says(
        &cluster,
        (AccessRole::Client, "any"),
        "can apply own --identity operator/bob",
        "may only look up its own",
    );
    says(&cluster, (AccessRole::Router, "lb"), "routes theirs", "has no access to service theirs");
    says(
        &cluster,
        ROOT,
        "can apply theirs --identity operator/bob",
        "no: operator/bob has no access",
    );
    // A node records such refusals once a second.
    until("a refused read in the audit chain", async || {
        cluster.json(&["audit", "list"]).to_string().contains("outside its binding")
    })
    .await;

    says(&cluster, ROOT, "bindings remove operator/bob", "is removed");
    says(&cluster, BOB, "services list", "theirs");
}
