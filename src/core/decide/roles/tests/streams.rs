//! The names under which the instances of a service stream (D18).

use std::collections::BTreeSet;

use super::bench::*;
use crate::id::Incarnation;
use crate::spec::Mode;
use crate::state::annex::Annex;
use crate::state::version::ANNEX_LEVEL;

/// The names while `a` leads, and these agents are of this release.
fn names(current: &[&str], life: impl FnOnce(&mut Incarnation), service: &str) -> Vec<String> {
    let bench = Bench::established(spec(Mode::Quorum));
    let agent_levels = current.iter().map(|it| (name(it), ANNEX_LEVEL)).collect();
    let (annex, mut spec) = (Annex { agent_levels, ..Annex::default() }, spec(Mode::Quorum));
    let mut incarnation = bench.state.cluster().incarnation;
    life(&mut incarnation);
    spec.name = service.parse().unwrap();
    annex.stream_names(incarnation, &spec, bench.role()).into_values().collect()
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
