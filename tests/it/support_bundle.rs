//! Tests `regent doctor --bundle` with real coordinators and the files of an imitated database host.
//! `database::support_bundle` tests it with a real agent and PostgreSQL's own log.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use regent_lab::process::ProcessSignal;

use crate::cluster::{Cluster, REGENT, Scratch};
use crate::database::cutover::site::{said, well};
use crate::declarations::file;

/// Every secret of these tests contains this text.
pub const PLANTED: &str = "PLANTED";

/// The files of a bundle, as `tar` unpacks them.
pub struct Unpacked(BTreeMap<String, String>);

impl Unpacked {
    pub fn read(archive: &Path) -> Self {
        let tar = |options: &[&str], member: Option<&str>| {
            let out = Command::new("tar").args(options).arg(archive).args(member).output().unwrap();
            well(&out)
        };
        let file = |member: &str| {
            (member.split_once('/').unwrap().1.to_owned(), tar(&["-xzOf"], Some(member)))
        };
        Self(tar(&["-tzf"], None).lines().map(file).collect())
    }

    #[track_caller]
    pub fn assert_has(&self, path: &str, expected: &str) {
        let text = self.0.get(path).unwrap_or_else(|| panic!("{path}: {}", self.0["contents.txt"]));
        assert!(text.contains(expected), "{path} lacks {expected:?}:\n{text}");
    }

    #[track_caller]
    pub fn assert_lacks(&self, secret: &str) {
        let mut leaks = Vec::new();
        for (path, text) in &self.0 {
            let lines = text.lines().filter(|line| line.contains(secret));
            leaks.extend(lines.map(|line| format!("{path}: {line}")));
        }
        assert!(leaks.is_empty(), "the bundle contains {secret}:\n{}", leaks.join("\n"));
    }
}

/// A directory with the files of a host, and a `journalctl` that prints the file `journal`.
struct Host(Scratch);

impl Host {
    fn new() -> Self {
        let host = Self(Scratch::new("bundle-host"));
        host.write("journal", "");
        let program = host.write("bin/journalctl", "#!/bin/sh\nexec tac journal\n");
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
        host.write("node.toml", "node_id = 1\n");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    }

    /// Runs `regent PREFIX doctor --bundle b.tar.gz OPTIONS` on this host.
    fn run(&self, prefix: &[&str], options: &str) -> Output {
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(REGENT);
        command.env_clear().env("PATH", path).current_dir(self.0.path()).args(prefix);
        command.args(["doctor", "--bundle", "b.tar.gz", "--host-config", "node.toml"]);
        command.args(options.split_whitespace()).output().unwrap()
    }

    fn collect(&self, cluster: &Cluster, role: &str, options: &str) -> Unpacked {
        let prefix =
            ["lab", "exec", "--as", role, "--dir", cluster.lab.dir.to_str().unwrap(), "--"];
        let screen = well(&self.run(&prefix, &format!("--overwrite {options}")));
        println!("{screen}");
        assert!(!screen.contains(PLANTED));
        Unpacked::read(&self.path("b.tar.gz"))
    }
}

/// The policy and settings of a declaration. `@` is replaced to make each version's secrets unique.
const DECLARED: &str = r#"
check = { user = "app", database = "app", query = "SELECT f('PLANTED-query-@')" }
[postgresql]
access = [
  "host all a all ldap ldapserver=l ldapbasedn=x ldapbinddn=y ldapbindpasswd=PLANTED-ldap-@",
  "host all b all ldap ldapurl=ldap://l/PLANTED-url-@",
  "host all c all radius radiusservers=r radiussecrets=PLANTED-radius-@",
]
[postgresql.parameters]
work_mem = "@MB"
archive_command = "push -k PLANTED-archive-@ s3://id:PLANTED-userinfo-@@h/%f"
"app.licence" = "PLANTED-extension-@"
"app.pin" = "Zq7-@"
"app.jwt_secret" = "PLANTED-keyword-@"
"#;

const COORDINATOR_CONFIG: &str = r#"
node_id = 1
tls.key = "node.key"
otlp.endpoint = "http://user:PLANTED-otlp@collector:4317"
hooks.question = ["/bin/mail", "PLANTED-question"]
hooks.fence = ["/bin/ipmitool", "-P", "PLANTED-fence"]
notify.console_url = "https://console/?t=PLANTED-console"
notify.receivers = [{ name = "chat", url = "https://chat/PLANTED-receiver", secret_file = "chat" }]
"#;

const AGENT_CONFIG: &str = r#"
service = "orders"
instance = "a"
state_dir = "state"
tls.key = "agent.key"
http.tls.key = "http.key"
hooks.role = ["/bin/vip", "PLANTED-role"]
backup.program = ["/bin/backup", "--repo-cipher=PLANTED-backup"]
[postgres]
data_dir = "data"
passfile = "pgpass"
passfile_source = "pgpass-source"
tls.key = "server.key"
environment = { AWS_ID = "PLANTED-environment" }
restore_command = "fetch PLANTED-restore %f"
client_hba = ["host all all all radius radiussecrets=PLANTED-hba"]
"#;

const VALKEY_CONFIG: &str = r#"
service = "cache"
instance = "a"
[driver]
command = ["/bin/driver", "PLANTED-driver"]
data_dir = "valkey"
[driver.settings]
config_file = "valkey.conf"
password_file = "valkey.password"
replication_password_file = "valkey.replication"
own = "PLANTED-setting"
"#;

const PROGRAM_CONFIG: &str = r#"
service = "job"
instance = "a"
[program]
command = ["/bin/job", "PLANTED-program"]
check = ["/bin/check", "PLANTED-check"]
environment = { DSN = "PLANTED-dsn" }
"#;

const HOST_FILES: [(&str, &str); 16] = [
    ("node.toml", COORDINATOR_CONFIG),
    ("agent.toml", AGENT_CONFIG),
    ("valkey.toml", VALKEY_CONFIG),
    ("job.toml", PROGRAM_CONFIG),
    ("node.key", "-----BEGIN PRIVATE KEY-----\nPLANTED-node-key\n-----END PRIVATE KEY-----\n"),
    ("agent.key", "PLANTED-agent-key\n"),
    ("http.key", "PLANTED-http-key\n"),
    ("server.key", "PLANTED-server-key\n"),
    ("chat", "PLANTED-chat\n"),
    ("pgpass", "*:*:*:regent_monitor:PLANTED-passfile\n"),
    ("pgpass-source", "*:*:*:regent_monitor:PLANTED-mounted\n"),
    ("secrets/ldap", "PLANTED-secret-file\n"),
    ("valkey.conf", "requirepass PLANTED-requirepass\nuser app on >PLANTED-acl\n"),
    ("valkey.password", "PLANTED-login\n"),
    ("valkey.replication", "PLANTED-replication\n"),
    ("data/current_logfiles", "stderr log/collected.log\n"),
];

/// Returns one log line for each secret in `text`, without the keyword that would identify it.
fn echo_secrets(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let secrets = words.filter(|word| word.contains(PLANTED));
    secrets.flat_map(|secret| ["a program printed ", secret, "\n"]).collect()
}

fn declare(cluster: &Cluster, version: &str) -> (String, String) {
    let text =
        DECLARED.replace("-@", &format!("-{version}")).replace("@MB", &format!("{version}MB"));
    let path = file(cluster, "orders", &text);
    (path, text)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_contains_no_secret_from_any_place_where_one_can_be_configured() {
    let (cluster, host) = (Cluster::up("bundle-secrets", 1).await, Host::new());
    let mut log = String::new();
    for version in ["1", "2"] {
        let (path, text) = declare(&cluster, version);
        well(&cluster.verb(&["services", "apply", "-f", &path]));
        // The coordinators never reveal a secret that follows a keyword, so the bundle cannot search
        // for it. Logs have such a secret only together with its keyword.
        for line in text.lines().filter(|line| line.contains(PLANTED)) {
            let has_keyword = ["passwd", "secret", "s3:"].iter().any(|it| line.contains(it));
            log += &if has_keyword { format!("{line}\n") } else { echo_secrets(line) };
        }
    }
    // An approval request repeats the values of a change that has not been applied.
    let (path, text) = declare(&cluster, "2");
    let guard = "approvals = { approvers = ['lab'], two_person = true }";
    file(&cluster, "orders", &format!("{guard}\n{text}"));
    well(&cluster.verb(&["services", "apply", "-f", &path]));
    file(&cluster, "orders", &format!("{guard}\n{}", text.replace("-2", "-3")));
    well(&cluster.verb(&["approvals", "allow", "-f", &path, "--reason", "token=PLANTED-reason"]));
    assert!(well(&cluster.verb(&["audit", "list"])).contains("PLANTED-archive-1"));

    for (name, text) in HOST_FILES {
        host.write(name, text);
        log += &echo_secrets(text);
    }
    let client_key = fs::read_to_string(cluster.lab.certificates().admin.key).unwrap();
    log += &client_key;
    for name in ["journal", "state/fencer/fencer.log", "extra.log"] {
        host.write(name, &log);
    }
    for name in ["data.log", "data/log/collected.log", "valkey.run/server.log", "program.log"] {
        host.write(name, &format!("{log}DETAIL:  Key (email)=(row-data) already exists.\n"));
    }
    host.write("broken.toml", "instance = 'a'\nhooks.role = ['PLANTED-broken\n");
    let configs = ["agent", "valkey", "job", "broken"].map(|it| format!("--host-config {it}.toml"));
    let options = format!("{} --include-log extra.log", configs.join(" "));

    let bundle = host.collect(&cluster, "admin", &options);
    // `app.pin` is too short to be searched for, so only the name of its setting can hide it.
    for secret in [PLANTED, "Zq7", "row-data", client_key.lines().nth(1).unwrap()] {
        bundle.assert_lacks(secret);
    }
    for (path, expected) in [
        ("contents.txt", "missing    logs/orders-a/server.log: it may contain row data"),
        ("contents.txt", "missing    config/broken.toml: line 2 of broken.toml is not valid"),
        ("contents.txt", "warning: the logs were not searched for the secrets of broken.toml"),
        ("versions.txt", env!("CARGO_PKG_VERSION")),
        ("status.txt", "orders"),
        ("status.json", "\"health\""),
        ("doctor.txt", "Examined 1 service"),
        ("explain/orders.txt", "orders"),
        ("approvals.jsonl", "postgresql.parameters.archive_command"),
        ("audit.jsonl", "\"from\":\"'1MB'\""),
        ("declarations/orders.toml", "work_mem = \"2MB\""),
        ("config/node.toml", "/bin/ipmitool"),
        ("logs/journal.log", "a program printed ${hidden}"),
        ("logs/orders-a/fencer.log", "a program printed ${hidden}"),
    ] {
        bundle.assert_has(path, expected);
    }

    let bundle = host.collect(&cluster, "admin", &format!("{options} --include-database-log"));
    bundle.assert_lacks(PLANTED);
    for name in ["orders-a/server", "orders-a/collected", "cache-a/server", "job-a/server"] {
        bundle.assert_has(&format!("logs/{name}.log"), "row-data");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_lists_what_is_missing_without_a_permission_a_leader_or_any_coordinator() {
    let (cluster, host) = (Cluster::up("bundle-outage", 3).await, Host::new());
    host.write("journal", "older\nnewer\n");
    for name in ["orders", "other"] {
        well(&cluster.verb(&["services", "apply", "-f", &file(&cluster, name, "")]));
    }
    let bundle = host.collect(&cluster, "operator", "orders");
    bundle.assert_has("contents.txt", "missing    audit.jsonl: cannot read the audit log");
    bundle.assert_has("contents.txt", "collected  explain/orders.txt\n");
    assert!(!bundle.0.contains_key("declarations/other.toml"));

    // A suspended coordinator accepts connections and never responds.
    let survivor = cluster.leader().await;
    cluster.kill(survivor % 3 + 1).await;
    cluster.signal((survivor + 1) % 3 + 1, ProcessSignal::Freeze);
    let bundle = host.collect(&cluster, "admin", "--timeout 3s");
    bundle.assert_has("status.txt", "Writes are UNKNOWN");
    bundle.assert_has("declarations/orders.toml", "name = \"orders\"");
    bundle.assert_has("contents.txt", "declarations/orders.toml: may be out of date");
    bundle.assert_has("contents.txt", "operations.jsonl: may be out of date");
    bundle.assert_has("contents.txt", "missing    audit.jsonl");

    cluster.kill(survivor).await;
    let bundle = host.collect(&cluster, "admin", "--timeout 500ms");
    bundle.assert_has("contents.txt", "missing    status.txt: cannot reach any coordinator");
    bundle.assert_has("contents.txt", "not searched for the secrets of the declarations");
    bundle.assert_has("logs/journal.log", "older\nnewer\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_of_a_pair_shows_its_partitions_with_and_without_a_leader() {
    let (cluster, host) = (Cluster::up("bundle-pair", 3).await, Host::new());
    for region in ["eu", "us"] {
        let instances = ["a", "b"].map(|name| {
            let locality = format!("{{ region = '{region}', zone = '{name}' }}");
            format!("{{ name = '{name}', address = '{region}-{name}:1', locality = {locality} }}")
        });
        let text = format!(
            "name = '{region}'\ninstances = [{}]\npolicy = {{ mode = 'quorum', hold_limit_ms = 30000 }}",
            instances.join(", ")
        );
        let path = host.write("site.toml", &text);
        well(&cluster.verb(&["services", "apply", "-f", path.to_str().unwrap()]));
    }
    let pair = "name = 'shop'\ntopology = 'active-active'\nsites = ['eu', 'us']\ndatabase = 'app'\n\
        partitions = [{ name = 'shared', value = 0, home = 'eu' }]";
    well(&cluster.verb(&[
        "services",
        "apply",
        "-f",
        host.write("pair.toml", pair).to_str().unwrap(),
    ]));

    let bundle = host.collect(&cluster, "admin", "us");
    bundle.assert_has("declarations/shop.toml", "active-active");
    bundle.assert_has("partitions.txt", "shop/shared");

    let survivor = cluster.leader().await;
    cluster.kill(survivor % 3 + 1).await;
    cluster.kill((survivor + 1) % 3 + 1).await;
    let bundle = host.collect(&cluster, "admin", "--timeout 3s");
    bundle.assert_has("partitions.txt", "shop/shared");
    bundle.assert_has("contents.txt", "partitions.txt: may be out of date");
}

#[test]
fn a_bundle_stays_within_its_size_limit_is_private_and_replaces_no_file() {
    let host = Host::new();
    let lines = String::from_iter((0..200_000).flat_map(|it| [it.to_string(), " line\n".into()]));
    host.write("journal", &lines);
    host.write("big.log", &lines);
    host.write("agent.toml", AGENT_CONFIG);
    host.write("state/fencer/other", "");
    host.write("agent.key/unreadable", "");
    symlink(host.path("big.log"), host.path("state/fencer/fencer.log")).unwrap();
    well(&host.run(&[], "--max-mib 1 --include-log big.log --host-config agent.toml"));

    let archive = host.path("b.tar.gz");
    assert_eq!(fs::metadata(&archive).unwrap().permissions().mode() & 0o777, 0o600);
    let bundle = Unpacked::read(&archive);
    assert!(bundle.0.values().map(String::len).sum::<usize>() <= 1 << 20);
    for path in ["logs/journal.log", "logs/big.log"] {
        bundle.assert_has("contents.txt", &format!("truncated  {path}"));
        assert!(
            bundle.0[path].len() > 400_000 && lines.ends_with(&format!("\n{}", bundle.0[path]))
        );
    }
    bundle.assert_has("contents.txt", "missing    logs/orders-a/fencer.log");
    bundle.assert_has("contents.txt", "missing    status.txt: the settings to connect");
    bundle.assert_has("contents.txt", "agent.key (not a regular file)");

    let before = fs::read(&archive).unwrap();
    let second = host.run(&[], "");
    assert!(second.status.code() == Some(2) && said(&second).contains("--overwrite"));
    assert_eq!(fs::read(&archive).unwrap(), before);
}
