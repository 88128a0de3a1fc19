//! Tests how an xDS client is classified as Envoy or gRPC, and how its metadata is parsed.

use super::*;
use envoy_types::pb::envoy::config::core::v3::Locality as Place;

fn text(text: &str) -> Value {
    message!(Value { kind: Some(Is::StringValue(text.into())) })
}

fn map(fields: &[(&str, Value)]) -> Value {
    let fields = fields.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
    message!(Value { kind: Some(Is::StructValue(message!(Struct { fields }))) })
}

fn envoy(regent: Value) -> Node {
    message!(Node {
        id: "web-17".into(),
        user_agent_name: "envoy".into(),
        locality: Some(message!(Place {
            region: "eu".into(),
            zone: "a".into(),
            sub_zone: "h".into()
        })),
        metadata: Some(message!(Struct { fields: [("regent".to_owned(), regent)].into() }))
    })
}

#[test]
fn an_envoy_says_where_it_is_and_where_it_listens() {
    let orders = map(&[("write", text("127.0.0.1:6432")), ("read", text("[::1]:6433"))]);
    let stock = map(&[("read", text("127.0.0.1:6434"))]);
    let node = envoy(map(&[("services", map(&[("orders", orders), ("stock", stock)]))]));
    let client = XdsClient::from_node(&node).expect("it is readable");
    assert_eq!(client.kind, ClientKind::Envoy);
    assert_eq!(client.locality.to_string(), "eu/a/h");
    let listens: Vec<_> =
        client.listen_addresses.iter().map(|(name, at)| format!("{name} {at}")).collect();
    let expected =
        ["orders.write 127.0.0.1:6432", "orders.read [::1]:6433", "stock.read 127.0.0.1:6434"];
    assert_eq!(listens, expected);
}

#[test]
fn whoever_is_no_envoy_is_taken_for_grpc_and_its_metadata_is_not_read() {
    for agent in ["gRPC Go", "gRPC C-core", "", "somebody"] {
        let mut node = envoy(text("no map"));
        node.user_agent_name = agent.into();
        node.client_features = vec!["envoy.lb.does_not_support_overprovisioning".into()];
        let client = XdsClient::from_node(&node).expect("it is readable");
        assert_eq!(
            (client.kind, client.listen_addresses.len()),
            (ClientKind::Grpc, 0),
            "{agent:?}"
        );
    }
    assert_eq!(XdsClient::from_node(&Node::default()), Ok(XdsClient::default()));
}

#[test]
fn what_a_client_calls_itself_commands_no_terminal() {
    let node = message!(Node { id: "a\u{1b}[2Jb\n".into() });
    assert_eq!(XdsClient::from_node(&node).map(|client| client.id).as_deref(), Ok("a [2Jb "));
}

#[test]
fn an_envoy_that_wants_nothing_is_fine() {
    let without = message!(Node { metadata: None, ..envoy(text("")) });
    for node in [without, envoy(map(&[])), envoy(map(&[("services", map(&[]))]))] {
        assert_eq!(XdsClient::from_node(&node).map(|client| client.listen_addresses.len()), Ok(0));
    }
}

#[test]
fn what_cannot_be_read_is_refused_with_its_path() {
    let service = |name: &str, sides: Value| map(&[("services", map(&[(name, sides)]))]);
    let twice = map(&[("write", text("127.0.0.1:1")), ("read", text("127.0.0.1:1"))]);
    let cases = [
        (text("x"), "node.metadata.regent: it must be a map"),
        (map(&[("service", map(&[]))]), "node.metadata.regent.service: unknown field"),
        (map(&[("services", text("x"))]), "node.metadata.regent.services: it must be a map"),
        (service("-", map(&[])), "node.metadata.regent.services.-: it contains '-'"),
        (service("a", text("x")), "node.metadata.regent.services.a: it must be a map"),
        (service("a", map(&[("wrte", text("x"))])), "….services.a.wrte: unknown field"),
        (service("a", map(&[("read", map(&[]))])), "….services.a.read: it must be a string"),
        (service("a", map(&[("read", text("db:1"))])), "….a.read: \"db:1\" is not an IP address"),
        (service("a", twice), "….a.read: a.write already listens on 127.0.0.1:1"),
    ];
    for (regent, expected) in cases {
        let error = XdsClient::from_node(&envoy(regent)).expect_err(expected).to_string();
        assert!(error.contains(expected.trim_start_matches('…')), "{error} is not {expected}");
    }
}
