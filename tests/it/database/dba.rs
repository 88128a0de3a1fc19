//! A test cluster that allows superuser logins, with helpers to run SQL and commands as a DBA
//! would.

use std::process::Command;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::rig::Rig;
use crate::cluster::until;

/// As [`Rig::up`], with a socket, and a rule that trusts `postgres`.
pub async fn up(what: &str) -> Rig {
    let (mut rig, ground) = Rig::laid_out(what, ReplicationMode::Quorum).await;
    let rules = r#"[postgres]
socket_dir = "."
client_hba = ["host all,replication postgres all trust", "host all all all scram-sha-256"]
"#;
    for instance in rig.instances() {
        let text = std::fs::read_to_string(instance.config_file()).unwrap();
        std::fs::write(instance.config_file(), text.replace("[postgres]\n", rules)).unwrap();
    }
    rig.start(&ground).await;
    rig
}

/// How the superuser connects to an instance.
pub fn dsn(rig: &Rig, at: usize) -> String {
    let instance = &rig.instances()[at];
    format!("host={} port={} user=postgres", instance.host, instance.port)
}

/// Runs each statement by itself, as the superuser.
pub fn sql(rig: &Rig, at: usize, statements: &[&str]) -> String {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", &dsn(rig, at)]);
    let out = psql.args(statements.iter().flat_map(|it| ["-c", it])).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).trim().to_owned()
}

/// Runs a verb on the service. Returns what it has printed, on both streams.
pub fn verb(rig: &Rig, verb: &str, more: &[&str]) -> String {
    let out = rig.cluster.verb(&[&[verb, SERVICE_NAME, "--reason", "a test"], more].concat());
    let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert!(out.status.success(), "{said}");
    said
}

/// Waits until `explain` has all these words.
pub async fn explained(rig: &Rig, words: &[&str]) {
    until(&format!("{words:?} in explain"), async || {
        let said = rig.cluster.json(&["explain", SERVICE_NAME]).to_string();
        words.iter().all(|it| said.contains(it))
    })
    .await;
}
