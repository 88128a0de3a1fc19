//! Creates the service for a lifecycle test in the chosen configuration, up to its first backup and
//! its first rows.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use regent_clients::Clock;
use regent_clients::sql::{Epochs, Scope};
use regent_lab::databases::{
    self, ADMIN_ROLE, APP_ROLE_AND_DATABASE, CutoverOptions, DatabaseOptions, HaproxyMode,
    LabEngine, Prerequisites,
};
use regent_report::life::{Layout, Origin, Shape};

use super::application::TABLES;
use super::hosts::append;
use super::world::{Done, TTL_MS, World};
use crate::error::{Doing as _, Result};
use crate::plan::{self, Plan};
use crate::run::{Setup, unix_ms};
use crate::stage::{PAIR, PARTITIONS, Stage, said};

/// The link to the programs of the older PostgreSQL. A minor upgrade changes it.
pub const PROGRAMS: &str = "postgres-bin";
/// The services that the end of a life restores into.
pub const COPIES: [&str; 2] = ["past", "end"];
/// No life has more hosts.
const MOST_HOSTS: u8 = 20;
const PAIR_FILE: &str = r#"name = "shop"
topology = "active-active"
sites = ["orders-eu", "orders-us"]
database = "app"
local = ["scratch"]
partitions = [
  { name = "emea", value = 1, home = "orders-eu" },
  { name = "amer", value = 2, home = "orders-us" },
]
"#;

/// Makes the machines of a shape. `oldest` has the programs that an older shape begins with.
pub fn stage(
    shape: &Shape,
    setup: &Setup,
    oldest: Option<&Path>,
    places: [&Path; 2],
) -> Result<Stage> {
    let (layout, counts) = match shape.layout {
        Layout::Zones => (plan::Layout::Zones, shape.instances.to_string()),
        Layout::Valkey => (plan::Layout::Valkey, shape.instances.to_string()),
        Layout::Regions => (plan::Layout::Regions, format!("eu:{},us:2", shape.instances)),
        Layout::Pair => (plan::Layout::Sites, format!("eu:{},us:2", shape.instances)),
    };
    let is_pair = shape.layout == Layout::Pair;
    let desired = DatabaseOptions {
        engine: if shape.is_valkey() { LabEngine::Valkey } else { LabEngine::Postgres },
        instances: counts.parse().ok().doing("count the instances")?,
        mode: if shape.lease {
            regent_core::spec::ReplicationMode::Lease
        } else {
            regent_core::spec::ReplicationMode::Quorum
        },
        ttl: Duration::from_millis(TTL_MS),
        haproxy: HaproxyMode::Off,
        envoy: None,
        keep_on_failure: false,
        sites: is_pair,
        cutovers: CutoverOptions { backups: !is_pair && !shape.is_valkey(), upgrade_to: None },
    };
    let mut ground = Prerequisites::detect(&desired)?;
    if is_pair {
        ground.bin_dir =
            setup.sites_postgres.clone().doing("make a pair without --sites-postgres")?;
    } else if shape.older {
        let link = places[1].join(PROGRAMS);
        symlink(oldest.doing("begin on an older version without --older-postgres")?, &link)?;
        ground.upgrade_bin_dir = Some(std::mem::replace(&mut ground.bin_dir, link));
    }
    let plan = Plan {
        layout,
        ttl_ms: TTL_MS,
        previous: shape.origin == Origin::Previous,
        ..Plan::default()
    };
    Stage::lay_out(&plan, setup, places, &desired, &ground, Clock::begin())
}

impl World<'_> {
    /// Gives the service its data, starts it and its application, and takes its first backup.
    pub fn be_born(&mut self, seed: u64) -> Done {
        let databases = self.stage.databases();
        databases.instances.iter().try_for_each(|instance| self.equip(instance))?;
        self.off.extend(databases.instances.iter().map(|one| one.id.clone()));
        if let Some(dir) = &databases.archive_dir {
            let (path, user) = (dir.join("pgbackrest.conf"), self.superuser());
            let text = fs::read_to_string(&path)?.replace("retention-full=7", "retention-full=99");
            fs::write(&path, text.replace("pg1-user=postgres", &format!("pg1-user={user}")))?;
            COPIES
                .iter()
                .try_for_each(|name| append(&path, &format!("[{name}]\npg1-user={user}")))?;
        }
        let Shape { degrade, lease, .. } = self.shape;
        self.declare(|service| {
            // The WAL must fit a small disk, and lives that share two cores need a patient detector.
            if databases.engine.is_postgres() {
                set(service, &["postgresql", "parameters", "max_wal_size"], "64MB");
                set(service, &["postgresql", "parameters", "min_wal_size"], "32MB");
            }
            set(service, &["policy", "detection", "silent_host_ms"], 1_500);
            if lease {
                // The bound must cover a lease, or each failover waits for an approver.
                set(service, &["policy", "loss_bound", "max_ms"], 2 * TTL_MS as i64);
                set(service, &["policy", "loss_bound", "max_bytes"], 1_i64 << 30);
            }
            if degrade {
                set(service, &["policy", "on_too_few_sync"], "degrade");
            }
        })?;
        if self.shape.is_valkey() {
            databases.instances.iter().try_for_each(|one| self.power_on(&one.id))?;
            self.settle()?;
            self.start_application();
            return Ok(());
        }
        let is_followed = self.shape.origin == Origin::Followed;
        if is_followed {
            self.follow_and_take_over(seed)?;
        } else if self.shape.is_adopted() {
            let members = self.members.clone();
            self.make_by_hand(&members)?;
            self.adopt(&members[0])?;
        } else {
            self.init()?;
        }
        if !is_followed {
            self.make_tables()?;
        }
        if self.shape.layout == Layout::Pair {
            self.make_pair()?;
        } else {
            self.back_up()?;
        }
        self.unfit.push((0, unix_ms() + 2_000));
        if !is_followed {
            self.start_application();
        }
        Ok(())
    }

    fn make_tables(&mut self) -> Done {
        let lab = self.stage.lab();
        self.stage.runtime.block_on(databases::wait_for_primary_and_standbys(
            &lab,
            databases::REDUNDANCY_TIMEOUT,
            &|_| {},
        ))?;
        for service in self.stage.databases().services() {
            let primary = self.stage.primary(&service.service).doing("find the first primary")?;
            self.sql_as(APP_ROLE_AND_DATABASE, APP_ROLE_AND_DATABASE, &primary, TABLES)?;
        }
        Ok(())
    }

    fn init(&mut self) -> Done {
        let secret = self.stage.base.join("password");
        fs::write(&secret, self.stage.databases().password)?;
        let secret = secret.display();
        for service in self.stage.databases().services() {
            let first = &service.instances[0];
            let users = format!(
                "--app-user {APP_ROLE_AND_DATABASE} --app-database {APP_ROLE_AND_DATABASE} \
                 --app-password-file {secret} --admin-user {ADMIN_ROLE} --admin-password-file {secret}"
            );
            self.on_host(&first.id, &format!("agent init {} {users}", self.config(&first.id)?))?;
            for other in &service.instances[1..] {
                self.put(other, &first.passfile(), &other.passfile())?;
            }
            service.instances.iter().try_for_each(|one| self.power_on(&one.id))?;
        }
        Ok(())
    }

    /// Makes a primary and a standby by hand, on the first two of these hosts.
    pub fn make_by_hand(&mut self, members: &[String]) -> Done {
        let password = self.stage.databases().password;
        let (first, user) = (self.instance(&members[0])?, self.superuser());
        let mut initdb = self.postgres(&first.id, "initdb")?;
        initdb.args(["-D", "data", "-U", user, "-A", "trust", "--no-sync"]);
        let is_foreign = self.shape.origin == Origin::Foreign;
        said(initdb.args(if is_foreign {
            ["--locale=C", "-ELATIN1"]
        } else {
            ["--locale=C.UTF-8", "-EUTF8"]
        }))?;
        let settings = |dir: &Path| format!("unix_socket_directories = '{}'", dir.display());
        let conf = "listen_addresses = '*'\nmax_connections = 120\nshared_buffers = 32MB\n";
        append(
            &first.data_dir().join("postgresql.conf"),
            &(conf.to_owned() + &settings(&first.dir)),
        )?;
        append(&first.data_dir().join("pg_hba.conf"), "host replication all samenet trust")?;
        self.start_by_hand(&first.id)?;
        let roles = format!(
            "CREATE ROLE {APP_ROLE_AND_DATABASE} LOGIN PASSWORD '{password}';
             CREATE ROLE {ADMIN_ROLE} LOGIN SUPERUSER PASSWORD '{password}'"
        );
        let database =
            format!("CREATE DATABASE {APP_ROLE_AND_DATABASE} OWNER {APP_ROLE_AND_DATABASE}");
        self.psql(
            &first.id,
            "postgres",
            &[&roles, &database, "ALTER SYSTEM SET work_mem = '5MB'"],
        )?;
        if let Some(name) = members.get(1) {
            let mut clone = self.postgres(name, "pg_basebackup")?;
            said(clone.args([
                "-D",
                "data",
                "-R",
                "-c",
                "fast",
                "-N",
                "-U",
                user,
                "-h",
                &first.host,
            ]))?;
            let second = self.instance(name)?;
            append(&second.data_dir().join("postgresql.conf"), &settings(&second.dir))?;
            self.start_by_hand(name)?;
        }
        Ok(())
    }

    /// Adopts servers that run without Regent, in the order of the manual.
    pub fn adopt(&mut self, primary: &str) -> Done {
        let first = self.instance(primary)?;
        let options = format!("--yes --replace-access --superuser {}", self.superuser());
        self.on_host(
            primary,
            &format!("agent adopt {} {options} --prepare", self.config(primary)?),
        )?;
        let mut order = self.members.clone();
        order.sort_by_key(|name| name == primary);
        for name in order {
            let instance = self.instance(&name)?;
            self.put(&instance, &first.passfile(), &instance.passfile())?;
            if instance.data_dir().join("PG_VERSION").exists() {
                self.on_host(
                    &name,
                    &format!("agent adopt {} {options} --interrupt", self.config(&name)?),
                )?;
            }
            self.power_on(&name)?;
        }
        Ok(())
    }

    fn make_pair(&mut self) -> Done {
        self.apply(PAIR_FILE)?;
        self.regent(&format!("partitions add {PAIR} --dsn user={ADMIN_ROLE}"))?;
        let home = format!("partitions move {PAIR} --home --reason life");
        self.insist(&home)
    }

    /// Starts the writers.
    pub fn start_application(&mut self) {
        let engine = self.stage.databases().engine;
        let address = |at| self.stage.network.address_of_instance(at).to_string();
        let instances: Vec<_> =
            (0..MOST_HOSTS).map(|at| (address(at), engine.instance_name(at.into()))).collect();
        let epochs = match self.shape.layout {
            Layout::Pair => PARTITIONS.map(|(_, value)| Epochs::Partition(value)).to_vec(),
            Layout::Zones | Layout::Regions | Layout::Valkey => vec![Epochs::Timeline],
        };
        for epochs in epochs {
            let scope = Scope {
                name: self.service.clone(),
                tables: "",
                epochs,
                instances: instances.clone(),
            };
            match engine.is_postgres() {
                true => self.application.write(&self.stage.runtime, scope),
                false => self.application.write_to_valkey(&self.stage.runtime, scope),
            }
        }
        self.judged_ms = unix_ms();
    }

    /// Takes a backup on the primary's host.
    pub fn back_up(&mut self) -> Done<String> {
        let primary = self.primary()?;
        self.on_host(&primary, &format!("agent backup {}", self.config(&primary)?))
    }

    /// The declaration of the service, as `services show` prints it.
    pub fn declaration(&self) -> Result<toml::Table> {
        Ok(self.screen(&format!("services show {} -o toml", self.service))?.parse()?)
    }

    /// Changes the declaration, and applies it.
    pub fn declare(&mut self, change: impl FnOnce(&mut toml::Table)) -> Done {
        let mut service = self.declaration()?;
        change(&mut service);
        self.apply(&service.to_string())
    }

    /// Applies this text as the file `service.toml`.
    pub fn apply(&mut self, text: &str) -> Done {
        fs::write(self.stage.base.join("service.toml"), text)?;
        self.regent("services apply -f service.toml").map(drop)
    }
}

/// Sets the value at a path of tables, and makes the tables that are missing.
pub fn set(table: &mut toml::Table, path: &[&str], value: impl Into<toml::Value>) {
    match path {
        [] => {}
        [key] => drop(table.insert((*key).to_owned(), value.into())),
        [key, rest @ ..] => {
            if let toml::Value::Table(inner) =
                table.entry(*key).or_insert(toml::Table::new().into())
            {
                set(inner, rest, value);
            }
        }
    }
}
