//! Tests the names that instances use for their replication streams under the replication stream
//! identity rule (D18).

use std::collections::BTreeSet;

use super::bench::*;
use crate::id::Incarnation;
use crate::spec::ReplicationMode;
use crate::state::extras::ServiceExtras;
use crate::state::version::SERVICE_EXTRAS_LEVEL;

/// The names while `a` leads, and these agents are of this release.
fn names(current: &[&str], life: impl FnOnce(&mut Incarnation), service: &str) -> Vec<String> {
    let bench = Bench::established(spec(ReplicationMode::Quorum));
    let agent_levels = current.iter().map(|it| (name(it), SERVICE_EXTRAS_LEVEL)).collect();
    let (extras, mut spec) =
        (ServiceExtras { agent_levels, ..ServiceExtras::default() }, spec(ReplicationMode::Quorum));
    let mut incarnation = bench.state.cluster_row().incarnation;
    life(&mut incarnation);
    spec.name = service.parse().unwrap();
    extras.stream_names(incarnation, &spec, bench.role()).into_values().collect()
}

#[test]
fn a_stream_keeps_its_plain_name_while_the_agent_at_either_end_is_of_an_older_release() {
    let is_tagged = |current| -> Vec<_> {
        names(current, |_| (), "s").iter().map(|it| it.contains(':')).collect()
    };
    assert_eq!(is_tagged(&["b", "c"]), [false; 3]);
    assert_eq!(is_tagged(&["a", "c"]), [true, false, true]);
}

#[test]
fn no_instance_of_another_service_or_cluster_has_the_same_name() {
    let all = ["a", "b", "c"];
    let found =
        [names(&all, |_| (), "s"), names(&all, |_| (), "t"), names(&all, |it| it.id ^= 1, "s")];
    assert_eq!(found.iter().flatten().collect::<BTreeSet<_>>().len(), 9, "{found:?}");
    assert_eq!(found[0], names(&all, |_| (), "s"));
}
