//! Tests the parsing, defaults and validation of the agent's configuration file.

#![allow(clippy::unwrap_used)]
use super::*;

fn parse(change: impl Fn(&str) -> String) -> Result<AgentConfig, AgentConfigError> {
    let text = r#"
service = "orders"
instance = "pg1"
nodes = ["127.0.0.1:7400"]
state_dir = "agent"
[tls]
cert = "a.crt"
key = "a.key"
ca = "ca.crt"
trust_domain = "lab"
[http]
address = "127.0.0.1:8008"
[postgres]
data_dir = "data"
listen_host = "127.0.0.1"
port = 5432
passfile = "regent.pgpass"
"#;
    let name = format!("regent-agent-config-{}-{}", std::process::id(), rand::random::<u64>());
    let dir = std::env::temp_dir().join(name);
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("agent.toml");
    std::fs::write(&path, change(text)).unwrap();
    let config = AgentConfig::read(&path);
    std::fs::remove_dir_all(&dir).unwrap();
    config
}

#[test]
fn paths_are_relative_to_the_file_and_defaults_are_the_protocols() {
    let config = parse(str::to_owned).unwrap();
    assert!(config.postgres.data_dir.is_absolute() && config.tls.key.ends_with("a.key"));
    assert_eq!((config.report_interval_ms, config.fence_budget_ms), (200, 250));
}

#[test]
fn routers_receive_an_address_that_is_reachable_from_other_hosts() {
    let reported = |address: &str, advertise: Option<&str>| {
        HttpConfig {
            address: address.into(),
            advertise: advertise.map(Into::into),
            ..HttpConfig::default()
        }
        .advertised_address()
    };
    assert_eq!(reported("10.0.0.1:8008", None), "10.0.0.1:8008");
    assert_eq!(
        (reported("0.0.0.0:8008", None), reported("[::]:81", None)),
        (":8008".into(), ":81".into())
    );
    assert_eq!(reported("0.0.0.0:8008", Some("db1.lan:80")), "db1.lan:80");
    let any = |address: &str| {
        HttpConfig { address: address.into(), ..HttpConfig::default() }
            .advertised_address_for_port(81)
    };
    assert_eq!((any("127.0.0.1:0"), any("0.0.0.0:0")), ("127.0.0.1:81".into(), ":81".into()));
    assert_eq!(any("127.0.0.1:8008"), "127.0.0.1:8008");
}

#[test]
fn what_is_wrong_is_named() {
    let of = |change: &dyn Fn(&str) -> String| parse(change).unwrap_err();
    let typo = of(&|text| text.replace("port = 5432", "prot = 5432"));
    assert!(std::error::Error::source(&typo).unwrap().to_string().contains("prot"), "{typo}");
    let none = of(&|text| text.replace("[\"127.0.0.1:7400\"]", "[]"));
    assert!(none.to_string().starts_with("nodes:"), "{none}");
    let inside = of(&|text| text.replace("state_dir = \"agent\"", "state_dir = \"data/agent\""));
    assert!(inside.to_string().starts_with("state_dir:"), "{inside}");
    for said in ["db1.lan", "db1.lan:0"] {
        let key = format!("[http]\nadvertise = {said:?}");
        let wrong = of(&|text: &str| text.replace("[http]", &key));
        assert!(wrong.to_string().starts_with("http.advertise:"), "{said:?}: {wrong}");
    }
    let wrong = of(&|text| text.replace("127.0.0.1:8008", "127.0.0.1"));
    assert!(wrong.to_string().starts_with("http.address:"), "{wrong}");
    for (line, field) in [
        ("wal_keep_mib = 2147483648", "postgres.wal_keep_mib:"),
        ("max_senders = 262144", "postgres.max_senders:"),
        ("restore_command = \"a\\nb\"", "postgres.restore_command:"),
    ] {
        let refused = of(&|text| format!("{text}{line}\n"));
        assert!(refused.to_string().starts_with(field), "{refused}");
    }
    for (device, timeout_ms, field) in [
        ("/dev/no-such-watchdog", 1_000, "watchdog.device:"),
        ("/etc/hosts", 1_000, "watchdog.device:"),
        ("/dev/null", 1_500, "watchdog.timeout_ms:"),
        ("/dev/null", 90_000, "watchdog.timeout_ms:"),
    ] {
        let with = of(&|text| {
            format!("{text}[watchdog]\ndevice = {device:?}\ntimeout_ms = {timeout_ms}\n")
        });
        assert!(with.to_string().starts_with(field), "{with}");
    }
    let fed = |text: &str| format!("{text}[watchdog]\ndevice = \"/dev/null\"\ntimeout_ms = 1000\n");
    assert!(parse(fed).unwrap().watchdog.is_some());
}

#[test]
fn a_variable_for_postgres_needs_a_plain_name() {
    let with = |line: &str| parse(|text| format!("{text}environment = {{ {line} }}\n"));
    assert!(with("AWS_REGION = 'eu-west-1'").is_ok());
    for (line, why) in [
        ("'A=B' = 'c'".to_owned(), "is not a valid variable name"),
        (format!("A = '{}'", "x".repeat(9_000)), "limit of 8192 bytes"),
    ] {
        let error = format!("{:?}", with(&line).unwrap_err());
        assert!(error.contains(why), "{error}");
    }
}
