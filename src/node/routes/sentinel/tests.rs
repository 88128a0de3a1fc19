//! Tests the replies and events of the Sentinel port, without a network.
#![allow(clippy::unwrap_used)]

use regent_core::id::{NodeId, ServiceName};

use super::events::{EventAnnouncer, matches_pattern};
use super::session::SentinelSession;
use super::view::{ClusterView, ListedServer, SentinelSource, ServiceView};

struct Known {
    service: ServiceView,
    cluster: ClusterView,
}

impl SentinelSource for Known {
    fn names(&self) -> Vec<ServiceName> {
        vec![self.service.name.clone()]
    }

    fn service(&self, name: &ServiceName) -> Option<ServiceView> {
        (*name == self.service.name).then(|| self.service.clone())
    }

    fn cluster(&self) -> ClusterView {
        self.cluster.clone()
    }
}

fn server(address: &str, is_up: bool) -> ListedServer {
    ListedServer { address: address.into(), is_up }
}

fn known() -> Known {
    let service = ServiceView {
        name: "s".parse().unwrap(),
        epoch: 7,
        primary: Some("a:1".into()),
        standbys: vec![server("b:1", true), server("c:1", false)],
    };
    let cluster = ClusterView {
        own: NodeId(1),
        port: 26379,
        uptime_s: 5,
        peers: vec![(NodeId(2), server("[fd00::2]:9", true))],
        other_count: 2,
        majority: 2,
        answering_voter_count: 3,
    };
    Known { service, cluster }
}

fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

/// Returns the strings of an encoded reply, separated by spaces.
fn strings(reply: &str) -> String {
    Vec::from_iter(reply.lines().filter(|line| !line.starts_with(['*', '$']))).join(" ")
}

fn ask(known: &Known, command: &str) -> String {
    strings(&SentinelSession::default().answer(&words(command), known, false))
}

#[test]
fn a_standby_names_its_primary_and_is_flagged_while_it_is_down() {
    assert_eq!(
        ask(&known(), "SENTINEL replicas s"),
        "name b:1 ip b port 1 flags slave role-reported slave master-link-status ok \
         master-host a master-port 1 slave-priority 100 \
         name c:1 ip c port 1 flags s_down,slave,disconnected role-reported slave \
         master-link-status err master-host a master-port 1 slave-priority 100"
    );
}

#[test]
fn a_service_without_a_primary_is_shown_as_down_and_gives_no_address() {
    let mut known = known();
    assert!(ask(&known, "INFO").contains("name=s,status=ok,address=a:1,slaves=2,sentinels=3"));
    known.service.primary = None;
    assert!(ask(&known, "info Sentinel").contains("name=s,status=sdown,address=?:0,"));
    assert!(ask(&known, "SENTINEL masters").starts_with("name s ip ? port 0 flags s_down,master"));
    assert!(ask(&known, "SENTINEL master s").starts_with("-ERR"));
    assert_eq!(ask(&known, "SENTINEL get-master-addr-by-name s"), "");
    assert!(!ask(&known, "SENTINEL replicas s").contains("master-link-status ok"));
}

#[test]
fn info_returns_only_the_sections_that_were_asked_for() {
    let sections = |command| ask(&known(), command).matches('#').count();
    assert_eq!(["INFO", "INFO ALL", "INFO server", "INFO replication"].map(sections), [2, 2, 1, 0]);
}

#[test]
fn an_unknown_service_has_no_sentinels_and_no_quorum() {
    for command in ["SENTINEL sentinels other", "SENTINEL ckquorum other", "SENTINEL ckquorum"] {
        let reply = SentinelSession::default().answer(&words(command), &known(), true);
        assert_eq!(reply, "-ERR No such master with that name\r\n");
    }
}

#[test]
fn each_change_is_published_once_and_only_while_there_is_a_primary() {
    let (mut known, mut announcer) = (known(), EventAnnouncer::default());
    let mut events = |known: &Known| {
        let events = announcer.update(&known.service, &known.cluster);
        let lines = events.iter().map(|it| format!("{} {}", it.channel, it.payload));
        Vec::from_iter(lines.map(|line| line.replace(&"0".repeat(39), "")))
    };
    assert_eq!(events(&known).last().unwrap(), "+sentinel sentinel 2 fd00::2 9 @ s a 1");
    assert!(events(&known).is_empty());

    known.service.standbys[1].is_up = true;
    known.cluster.peers[0].1.is_up = false;
    assert_eq!(
        events(&known),
        ["-sdown slave c:1 c 1 @ s a 1", "+sdown sentinel 2 fd00::2 9 @ s a 1"]
    );

    (known.service.primary, known.service.standbys) = (None, Vec::new());
    assert!(events(&known).is_empty());

    known.service.primary = Some("b:1".into());
    known.service.standbys = vec![server("a:1", false), server("c:1", true)];
    assert_eq!(
        events(&known),
        [
            "+switch-master s a 1 b 1",
            "+slave slave a:1 a 1 @ s b 1",
            "+sdown slave a:1 a 1 @ s b 1",
            "+slave slave c:1 c 1 @ s b 1"
        ]
    );

    known.service.standbys = vec![server("a:1", true)];
    assert_eq!(
        events(&known),
        [
            "+convert-to-slave slave a:1 a 1 @ s b 1",
            "-sdown slave a:1 a 1 @ s b 1",
            "+sdown slave c:1 c 1 @ s b 1"
        ]
    );
}

#[test]
fn a_subscriber_gets_only_the_events_that_it_has_subscribed_to() {
    let (known, mut session) = (known(), SentinelSession::default());
    session.answer(&words("PSUBSCRIBE switch-master [-+]sdown"), &known, false);
    session.answer(&words("SUBSCRIBE +switch-master +s*"), &known, false);
    let events = EventAnnouncer::default().update(&known.service, &known.cluster);
    assert_eq!(
        strings(&session.event_messages(&events)),
        "message +switch-master s a 1 a 1 pmessage [-+]sdown +sdown slave c:1 c 1 @ s a 1"
    );
}

#[test]
fn patterns_match_as_they_do_in_redis() {
    for pattern in ["*", "+s*", "*down", "?sdown", "[-+]sdown", "+[r-t]d*n", "[^-]sdown", "\\+s*"] {
        assert!(matches_pattern(pattern, "+sdown"), "{pattern}");
    }
    let slow = "*".repeat(4_000) + "x";
    for pattern in ["", "sdown", "+sdow", "+sdown?", "[^+]sdown", "[", "+sdown\\", slow.as_str()] {
        assert!(!matches_pattern(pattern, "+sdown"), "{pattern}");
    }
}
