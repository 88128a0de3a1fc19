//! A test cluster whose two services form the active-active pair `shop`.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use regent_lab::databases::{ADMIN_ROLE, REDUNDANCY_TIMEOUT, wait_for_primary_and_standbys};
use serde_json::Value;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::cluster::{REGENT, until};
use crate::database::cutover::site;
use crate::database::rig::{Rig, Sites};
use crate::database::timeouts::{patience, patience_option};

pub const SITES: [&str; 2] = ["orders-eu", "orders-us"];
pub const EU: usize = 0;
pub const US: usize = 1;

pub const DECLARATION: &str = r#"name = "shop"
topology = "active-active"
sites = ["orders-eu", "orders-us"]
database = "app"
shared = ["currencies"]
partitions = [
  { name = "shared", value = 0, home = "orders-eu" },
  { name = "emea", value = 1, home = "orders-eu" },
  { name = "amer", value = 2, home = "orders-us" },
]
"#;

const SCHEMA: &str = "CREATE TABLE currencies (code text PRIMARY KEY);
  CREATE TABLE accounts (id int, part int NOT NULL, sum bigint NOT NULL DEFAULT 0, PRIMARY KEY (id, part));
  CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY (INCREMENT BY 16) PRIMARY KEY,
    part int NOT NULL DEFAULT 1, token text NOT NULL,
      currency text NOT NULL DEFAULT 'EUR' REFERENCES currencies)";
/// Some sites give the application all that a superuser makes. That must not hold for the gates.
const GENEROUS: &str = "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app;
  ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO app;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO app";
const ROWS: &str = "INSERT INTO currencies VALUES ('EUR');
  INSERT INTO accounts SELECT id, part FROM generate_series(0, 7) id, generate_series(1, 2) part;
  INSERT INTO orders (part, token) SELECT 1 + n % 2, 'old ' || n FROM generate_series(1, 5000) n";
const HASH: &str = "SELECT (SELECT count(*) || ' ' || sum(hashtextextended(t::text, 0))
  FROM orders t) || ' ' ||
  (SELECT sum(hashtextextended(t::text, 0)) FROM accounts t) || ' ' || (SELECT count(*) FROM currencies)";

/// The programs of a PostgreSQL that can be a site; `None`: this machine has none, which is said.
pub fn programs() -> Option<String> {
    let version = std::env::var("REGENT_SITES_VERSION").unwrap_or_else(|_| "18".to_owned());
    site::programs(&version)
}

pub fn said(out: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr))
}

pub async fn connect(config: &Config) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The first column of all rows, as text.
pub async fn column(client: &Client, sql: &str) -> Vec<String> {
    let rows = client.simple_query(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    let text = |row: &SimpleQueryMessage| match row {
        SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
        _ => None,
    };
    rows.iter().filter_map(text).collect()
}

pub struct Pair {
    pub rig: Rig,
}

impl Pair {
    /// Both sites stream, and each partition is at home.
    pub async fn up(what: &str, sites: Sites) -> Option<Self> {
        let pair = Self { rig: Rig::up_with_sites(what, &programs()?, sites).await };
        for site in [EU, US] {
            pair.app(site).await.batch_execute(SCHEMA).await.unwrap();
            pair.admin(site).await.batch_execute(GENEROUS).await.unwrap();
        }
        pair.app(EU).await.batch_execute(ROWS).await.unwrap();
        pair.declare(DECLARATION);
        let added = pair.add(&[]);
        assert!(added.status.success(), "{}", said(&added));
        pair.verb(&["partitions", "move", "shop", "--home", "--reason", "test"]);
        Some(pair)
    }

    /// A hand-over is refused if a transaction has been open for longer than this.
    pub fn drain() -> Duration {
        patience(Duration::from_millis(500))
    }

    pub fn declare(&self, text: &str) {
        let drain_ms = Self::drain().as_millis();
        let file = self.rig.cluster.scratch.path().join("shop.toml");
        std::fs::write(&file, format!("drain_ms = {drain_ms}\n{text}")).unwrap();
        self.verb(&["services", "apply", "-f", file.to_str().unwrap()]);
    }

    /// `regent partitions add`, which is ended if it waits for too long.
    pub fn add(&self, more: &[&str]) -> Output {
        let mut command = Command::new("timeout");
        command.arg(patience_option(60)).args([REGENT, "lab", "exec", "--dir"]).arg(self.rig.dir());
        command.args(["--", "partitions", "add", "shop", "--dsn", "user=admin"]).args(more);
        command.env("PGPASSWORD", &self.rig.access.password).output().unwrap()
    }

    /// Runs a verb that must succeed.
    pub fn verb(&self, args: &[&str]) -> String {
        let out = self.rig.cluster.verb(args);
        assert!(out.status.success(), "{args:?}: {}", said(&out));
        said(&out)
    }

    pub fn try_move(&self, partition: &str, to: usize) -> Output {
        let route = format!("shop/{partition}");
        self.rig.cluster.verb(&[
            "partitions",
            "move",
            &route,
            "--to",
            SITES[to],
            "--reason",
            "test",
        ])
    }

    pub fn hand_over(&self, partition: &str, to: usize) {
        let out = self.try_move(partition, to);
        assert!(out.status.success(), "{}", said(&out));
    }

    /// The pair as `partitions list` shows it; null while no node answers.
    pub fn shown(&self) -> Value {
        let out = self.rig.cluster.verb(&["partitions", "list", "shop", "-o", "json"]);
        serde_json::from_slice::<Value>(&out.stdout).unwrap_or_default()["pairs"][0].clone()
    }

    /// Waits until the pair is shown so, and returns it.
    pub async fn until(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let began = Instant::now();
        loop {
            let shown = self.shown();
            if holds(&shown) {
                return shown;
            }
            assert!(
                began.elapsed() < patience(REDUNDANCY_TIMEOUT),
                "{what} did not come: {shown:#}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until each site has its standbys, and a hand-over could begin.
    pub async fn until_settled(&self) -> Value {
        wait_for_primary_and_standbys(&self.rig.cluster.lab, patience(REDUNDANCY_TIMEOUT), &|_| {})
            .await
            .unwrap();
        self.until("a calm pair", |shown| shown["busy"] == "").await
    }

    /// Waits until each standby could serve the other site without a refill.
    pub async fn slots_are_copied(&self) {
        let sql = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'regent_site_trailing'
          AND NOT temporary";
        for at in 0..self.rig.instances().len() {
            let client = connect(&self.login(&[at], &self.rig.access.user)).await.unwrap();
            let began = Instant::now();
            while column(&client, sql).await.is_empty() {
                assert!(
                    began.elapsed() < patience(REDUNDANCY_TIMEOUT),
                    "instance {at} got no trailing slot"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }

    pub async fn heal(&mut self) {
        let (lab, ..) =
            regent_lab::heal(self.rig.dir()).await.unwrap_or_else(|error| panic!("heal: {error}"));
        self.rig.cluster.lab = lab;
    }

    /// The places of a site's instances in the lab's lists.
    pub fn instances(&self, site: usize) -> Vec<usize> {
        let all = self.rig.instances().iter().enumerate();
        all.filter(|(_, one)| one.site.as_deref() == Some(SITES[site])).map(|(at, _)| at).collect()
    }

    pub async fn primary(&self, site: usize) -> usize {
        let mut found = None;
        until("a primary", async || {
            let seen = self.rig.view().await.instances;
            found = self.instances(site).into_iter().find(|at| seen[*at].is_primary());
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    fn login(&self, instances: &[usize], user: &str) -> Config {
        let (mut config, access) = (Config::new(), &self.rig.access);
        for (host, port) in instances.iter().map(|at| &access.hosts[*at]) {
            config.host(host).port(*port);
        }
        config.user(user).password(&access.password).dbname(&access.dbname);
        config.connect_timeout(Duration::from_millis(500));
        config
    }

    /// How the application logs in at the primary of a site.
    pub fn config(&self, site: usize) -> Config {
        let mut config = self.login(&self.instances(site), &self.rig.access.user);
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        config
    }

    /// The same through a router.
    pub fn through(&self, port: u16) -> Config {
        let mut config = self.login(&[], &self.rig.access.user);
        config.host("127.0.0.1").port(port);
        config
    }

    pub async fn app(&self, site: usize) -> Client {
        connect(&self.login(&[self.primary(site).await], &self.rig.access.user)).await.unwrap()
    }

    pub async fn admin(&self, site: usize) -> Client {
        connect(&self.login(&[self.primary(site).await], ADMIN_ROLE)).await.unwrap()
    }

    /// Waits until both sites have the same rows.
    pub async fn equal(&self) {
        let (eu, us) = (self.app(EU).await, self.app(US).await);
        until("equal rows in both sites", async || {
            column(&eu, HASH).await == column(&us, HASH).await
        })
        .await;
    }

    /// How many refills the agents have committed.
    pub fn refills(&self) -> usize {
        (0..self.rig.instances().len())
            .map(|at| {
                self.rig.log(at).matches("finished reloading the other site's partitions").count()
            })
            .sum()
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "--- the pair ---\n{}",
                said(&self.rig.cluster.verb(&["partitions", "list"]))
            );
            for one in self.rig.instances() {
                let log = std::fs::read_to_string(one.data_dir().with_extension("log"))
                    .unwrap_or_default();
                let lines = log.lines().filter(|line| {
                    !line.contains("regent.guard") && !line.contains("INSERT INTO orders")
                });
                let lines: Vec<_> = lines.collect();
                eprintln!(
                    "--- server of {} ---\n{}",
                    one.id,
                    lines[lines.len().saturating_sub(12)..].join("\n")
                );
            }
        }
    }
}
