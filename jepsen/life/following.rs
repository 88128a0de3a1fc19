//! Sets up a service that first replicates from two external servers that Regent does not manage,
//! and then takes over from them (docs/follow.md).

use std::fs;

use regent_lab::databases::APP_ROLE_AND_DATABASE;
use regent_report::life::{Move, Step};

use super::application::TABLES;
use super::birth::set;
use super::hosts::append;
use super::world::{Done, World};
use crate::error::Doing as _;
use crate::run::unix_ms;
use crate::stage::processors::Ticks;
use crate::stage::said;

const USER: &str = "replicator";

impl World<'_> {
    /// Follows under the application. The bits of `pick` choose what happens before the takeover.
    pub fn follow_and_take_over(&mut self, pick: u64) -> Done {
        let is_drawn = |bit: u64| pick >> bit & 1 == 1;
        let (service, like) = (self.service.clone(), self.members[0].clone());
        let hosts = [self.new_host(&service, &like)?, self.new_host(&service, &like)?];
        let [mut primary, mut standby] = hosts.clone().map(|it| it.id);
        self.make_by_hand(&[primary.clone(), standby.clone()])?;
        let password = self.stage.databases().password;
        let role = format!("CREATE ROLE {USER} LOGIN REPLICATION PASSWORD '{password}'");
        self.psql(&primary, "postgres", &[&role])?;
        for host in &hosts {
            append(&host.data_dir().join("pg_hba.conf"), "host all all samenet scram-sha-256")?;
            self.psql(
                &host.id,
                "postgres",
                &["ALTER SYSTEM SET wal_keep_size = '64MB'", "SELECT pg_reload_conf()"],
            )?;
            self.application.access.lock().hosts.push((host.host.clone(), host.port));
        }
        self.psql(
            &primary,
            APP_ROLE_AND_DATABASE,
            &[&format!("SET ROLE {APP_ROLE_AND_DATABASE}"), TABLES],
        )?;
        self.start_application();
        self.declare(|service| {
            let addresses = hosts.iter().map(|it| format!("{}:{}", it.host, it.port));
            set(service, &["policy", "follow", "hosts"], Vec::from_iter(addresses));
            set(service, &["policy", "follow", "user"], USER);
            set(
                service,
                &["policy", "follow", "slot_prefix"],
                if is_drawn(0) { "life" } else { "" },
            );
        })?;
        self.start_copies(&password)?;
        self.copies_have_rows(&primary)?;
        if is_drawn(1) {
            self.power_off(&like)?;
        }
        if is_drawn(2) {
            self.control_by_hand(&primary, "stop")?;
            self.control_by_hand(&standby, "promote")?;
            (primary, standby) = (standby, primary);
            self.copies_have_rows(&primary)?;
        }
        if is_drawn(1) {
            self.power_on(&like)?;
            self.copies_have_rows(&primary)?;
        }
        self.take_over(&primary, (!is_drawn(2)).then_some(&standby))?;
        self.application
            .access
            .lock()
            .hosts
            .retain(|(host, _)| hosts.iter().all(|it| it.host != *host));
        if is_drawn(3) {
            self.declare(|service| {
                drop(service["policy"].as_table_mut().map(|it| it.remove("follow")))
            })?;
        }
        Ok(())
    }

    fn start_copies(&mut self, password: &str) -> Done {
        let (first, secret) = (self.instance(&self.members[0])?, self.stage.base.join("password"));
        fs::write(&secret, password)?;
        let login = format!("--follow-user {USER} --follow-password-file {}", secret.display());
        self.on_host(&first.id, &format!("agent init {} {login}", self.config(&first.id)?))?;
        for name in self.members.clone() {
            let instance = self.instance(&name)?;
            self.put(&instance, &first.passfile(), &instance.passfile())?;
            self.power_on(&name)?;
        }
        Ok(())
    }

    fn control_by_hand(&self, name: &str, verb: &str) -> Done {
        self.story.note(&format!("pg_ctl {verb} on {name}"));
        said(self.postgres(name, "pg_ctl")?.args([verb, "-D", "data"]))?;
        Ok(())
    }

    /// Each running instance lets the application read a row that the source takes from now on.
    fn copies_have_rows(&mut self, source: &str) -> Done {
        let newest =
            self.psql(source, APP_ROLE_AND_DATABASE, &["SELECT coalesce(max(n), 0) FROM ledger"])?;
        let query = format!("SELECT max(n) > {} FROM ledger", newest.trim());
        self.eventually("each copy has the source's new rows", |world| {
            world.running().iter().all(|it| {
                world
                    .sql_as(APP_ROLE_AND_DATABASE, APP_ROLE_AND_DATABASE, it, &query)
                    .is_ok_and(|rows| rows == ["t"])
            })
        })
    }

    fn take_over(&mut self, primary: &str, standby: Option<&String>) -> Done {
        let (service, ticks) = (self.service.clone(), Ticks::now());
        let line = format!("takeover {service} --reason life");
        self.current.answers = true;
        let asked = self.read(&format!("{line} --prepare"))?["approval"]
            .as_u64()
            .doing("find the request")?;
        self.regent(&format!("approve {service} {asked} --reason life"))?;
        self.refused(&line)?;
        // The source's own pauses are not Regent's.
        self.shown.clear();
        self.judged_ms = unix_ms();
        self.control_by_hand(primary, "stop")?;
        self.regent(&line)?;
        standby.map_or(Ok(()), |it| self.control_by_hand(it, "stop"))?;
        self.judge(&Move { step: Step::Switchover, under: Vec::new(), pick: 0 }, ticks)
    }
}
