//! What `deploy` writes is what nodes, agents and clients read.

use std::path::PathBuf;

use clap::Parser as _;
use regent_agent::AgentConfig;
use regent_node::config::NodeConfig;

use super::*;
use crate::args::{Cli, Command};
use crate::config::ClientFile;

/// A directory that does not exist yet, and is removed at the end.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Self {
        Self(std::env::temp_dir().join(format!("regent-deploy-{}-{name}", std::process::id())))
    }

    fn deploy(&self, words: &str) -> Outcome {
        let line = format!("regent deploy --dir {} {words}", self.0.display());
        let cli = Cli::try_parse_from(line.split(' '))
            .map_err(|error| CliError::usage(error.to_string()))?;
        let Command::Deploy(args) = cli.command else { panic!("another verb") };
        make(&Layout::of(args, Some("example.org".to_owned()))?, &self.0)
    }

    fn names(&self, host: &str) -> String {
        let entries = fs::read_dir(self.0.join("hosts").join(host)).expect("its folder");
        let mut names: Vec<_> = entries.flatten().map(|it| it.file_name()).collect();
        names.sort();
        names.join(" ".as_ref()).to_string_lossy().into_owned()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn each_host_gets_the_files_of_its_parts_and_no_other_key() {
    let dir = Scratch::new("parts");
    let hosts = "a=10.0.0.1@eu/1 b=fd00::2@eu/2 --node c=10.0.0.3@us/1 --database d=10.0.0.4@eu/3";
    dir.deploy(&format!("--service shop/orders --admin a/b {hosts}")).expect("it is written");
    assert_eq!(dir.names("c"), "bundle.crt install node.crt node.key node.toml regent.service");
    assert_eq!(
        dir.names("d"),
        "agent.crt agent.key agent.toml bundle.crt install regent-agent.service"
    );
    let node = NodeConfig::load(&dir.0.join("hosts/c/node.toml")).expect("a node reads it");
    assert_eq!((node.node_id.0, node.initial_members.len()), (3, 3));
    let agent = AgentConfig::read(&dir.0.join("hosts/b/agent.toml")).expect("an agent reads it");
    assert_eq!(agent.nodes, ["10.0.0.1:7400", "[fd00::2]:7400", "10.0.0.3:7400"]);
    assert_eq!(agent.postgres.data_dir, Path::new("/var/lib/postgresql/shop+orders"));
    assert_eq!(agent.postgres.peers, ["samenet", "10.0.0.1/32", "fd00::2/128", "10.0.0.4/32"]);
    let text = fs::read_to_string(dir.0.join("service.toml")).expect("it is there");
    let declared = crate::declare::parse("service.toml", &text).expect("it is a service");
    assert_eq!(declared.spec.validate(&node.timing()), [], "the nodes allow its lease");
    let client = ClientFile::read(&dir.0.join("client.toml")).expect("a client reads it");
    for key in [client.key.expect("it is named"), dir.0.join("hosts/a/agent.key")] {
        assert_eq!(key.metadata().expect("it is there").permissions().mode() & 0o777, 0o600);
    }
}

#[test]
fn a_mistake_is_named_and_nothing_is_left() {
    let dir = Scratch::new("mistakes");
    let three = "a=10.0.0.1 b=10.0.0.2 c=10.0.0.3";
    for (words, said) in [
        ("--service x a=10.0.0.1 b=10.0.0.2", "the number of nodes is 2"),
        ("--service x a=10.0.0.1 a=10.0.0.2 c=10.0.0.3", "a is named twice"),
        ("--service x a=10.0.0.1 b=10.0.0.1 c=10.0.0.3", "two hosts have the address"),
        ("--service x a=10.0.0.1 --node b=::2 --node c=::3", "at least two instances"),
        ("--service x ../a=10.0.0.1", "is no host name"),
        ("--service x a=db1.example.org", "write the IP address"),
        ("--service x a=0.0.0.0", "write the IP address"),
        (three, "add --service"),
        (&format!("--service x --data-dir data {three}"), "no absolute path"),
        (&format!("--service x --admin ? {three}"), "cannot issue a certificate"),
    ] {
        let error = dir.deploy(words).expect_err(words).to_string();
        assert!(error.contains(said), "{words}: {error}");
        assert!(!dir.0.exists(), "{words}");
    }
}

#[test]
fn a_second_run_leaves_the_authority_alone() {
    let dir = Scratch::new("twice");
    let nodes = "--node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3";
    dir.deploy(nodes).expect("nodes alone are a cluster");
    let key = || fs::read(dir.0.join("pki/ca.key")).expect("it is there");
    let before = key();
    assert!(dir.deploy(nodes).expect_err("it exists").to_string().contains("members add"));
    assert_eq!(key(), before);
}
