//! The three final checks of a lifecycle test: the service becomes healthy again, a failover works,
//! and its archive can be restored.

use std::time::{Duration, Instant};

use regent_report::life::{Layout, Move, Step};

use super::birth::{COPIES, set};
use super::judge::describe;
use super::world::{Current, Done, Stop, World, each};
use crate::error::Doing as _;
use crate::run::unix_ms;

/// The agent lists the archive once a minute, so a condition of it can stay for that long.
const HEALS: Duration = Duration::from_secs(100);
/// The service gets this time to heal by itself, before each advice is followed.
const BY_ITSELF: Duration = Duration::from_secs(5);
const REPLICATES: Duration = Duration::from_secs(30);
/// The advice that an operator can follow without a decision.
const ADVICE: [&str; 4] = ["regent restart ", "regent reload ", "regent reinit ", "regent resume "];
/// These problems follow from a small disk, a busy machine, a drill under a condition, many faults in an
/// hour, or a failover whose leader never heard from the old primary.
const STAY: [&str; 5] =
    ["disk_low", "fencer_slow", "drill_failed", "failures_repeated", "logical_slot_lost"];
/// Moments that are tried, where the manual lets a restore ask for `--timeline`.
const MOMENTS: u64 = 4;

impl World<'_> {
    /// Asks the three questions.
    pub fn end_life(&mut self, seed: u64) -> Done {
        self.ask("does it heal?");
        self.relieve()?;
        super::steps::acknowledge_losses(self)?;
        self.heal()?;
        self.copies_agree()?;
        self.take(
            &Move { step: Step::LoseHost, under: Vec::new(), pick: 0 },
            "does a failover work?",
        )?;
        if matches!(self.shape.layout, Layout::Pair | Layout::Valkey) {
            return self.copies_agree();
        }
        self.ask("does a past moment restore?");
        self.application.stop();
        self.archive_all()?;
        let copy = self.new_service(COPIES[0])?;
        for turn in 1..=MOMENTS {
            let moment_ms = self.moment(seed.wrapping_mul(turn))?;
            let to = jiff::Timestamp::from_millisecond(moment_ms as i64)?.to_string();
            match self.restore_into(&copy, &to, moment_ms) {
                Err(Stop::Refused(text)) if text.contains("--timeline") && turn < MOMENTS => {}
                // A history of a few segments looks like a staged copy at each moment. The operator chooses.
                Err(Stop::Refused(text)) if text.contains("ran only briefly") => {
                    let ran =
                        text.split("--timeline ").find(|it| it.contains("it ran at that moment"));
                    let Some((timeline, _)) = ran.and_then(|it| it.split_once(':')) else {
                        return Err(Stop::Refused(text));
                    };
                    self.restore_into(&copy, &format!("{to} --timeline {timeline}"), moment_ms)?;
                }
                done => {
                    done?;
                    break;
                }
            }
        }
        self.power_off(&copy)?;
        self.ask("does the end restore?");
        let copy = self.new_service(COPIES[1])?;
        self.restore_into(&copy, "end", unix_ms())
    }

    fn ask(&mut self, question: &str) {
        self.current = Current { name: question.to_owned(), ..Current::default() };
        self.story.tell(question);
    }

    fn heal(&mut self) -> Done {
        let began = Instant::now();
        let is_well = |world: &Self| {
            let is_harmless = |it: &serde_json::Value| {
                it["severity"] == "ok" || STAY.iter().any(|code| it["code"] == *code)
            };
            world.is_settled() && each(&world.health()["problems"]).all(is_harmless)
        };
        while !self.within(BY_ITSELF, is_well)? {
            if began.elapsed() > HEALS {
                return Err(Stop::Wrong(
                    "heals",
                    format!("status still says: {}", self.problems().join("; ")),
                ));
            }
            let health = self.health();
            let mut texts = each(&health["problems"]).filter_map(|it| it["next"]["text"].as_str());
            if let Some(line) = texts.find_map(command_of) {
                self.run(None, &line)?;
            }
            for text in self.problems() {
                let reset = text.split('`').find(|part| part.starts_with("ALTER SYSTEM RESET "));
                if let Some((sql, (instance, _))) = reset.zip(text.split_once(' ')) {
                    self.story.note(&format!("{instance}=# {sql}"));
                    self.sql(instance, sql)?;
                }
            }
        }
        let declared = self.declaration()?;
        let parameters = match self.shape.is_valkey() {
            true => &toml::Table::new(),
            false => {
                declared["postgresql"]["parameters"].as_table().doing("read the parameters")?
            }
        };
        for (name, value) in parameters {
            self.in_force(name, value.to_string().trim_matches('"'))?;
        }
        // A restart that the advice asked for is no part of the next step's pause.
        self.judge(&Move { step: Step::RestartInPlace, under: Vec::new(), pick: 0 }, None)
    }

    /// Judges that each instance, also of the other site, gets the rows of this moment.
    fn copies_agree(&mut self) -> Done {
        let from_ms = unix_ms();
        let instances = self.stage.databases().instances.into_iter().map(|one| one.id);
        for name in instances.filter(|name| !self.off.contains(name)).collect::<Vec<_>>() {
            let differs = |world: &Self| {
                world.application.parts.iter().find_map(|part| match world.rows(&name, *part) {
                    Err(error) => Some(error.0),
                    Ok(rows) => {
                        let found = world.application.ledger.lock().compare(
                            *part,
                            &rows,
                            (from_ms, unix_ms()),
                        );
                        (found != Default::default()).then(|| describe(&found))
                    }
                })
            };
            if !self.within(REPLICATES, |world| differs(world).is_none())? {
                return Err(Stop::Wrong(
                    "rows",
                    format!("on {name}: {}", differs(self).unwrap_or_default()),
                ));
            }
        }
        Ok(())
    }

    /// Waits until the archive has each commit so far, and returns the name of the last segment.
    pub fn archive_all(&mut self) -> Done<String> {
        let primary = self.primary()?;
        let switch = "INSERT INTO scratch (body) VALUES (''); COMMIT;
            SELECT pg_walfile_name(pg_switch_wal())";
        let segment = self.value(&primary, switch).doing("switch the WAL")?;
        let query = format!(
            "SELECT NOT EXISTS (SELECT FROM pg_ls_archive_statusdir()
             WHERE name <= '{segment}.ready' AND name LIKE '%.ready')"
        );
        self.eventually("the archive has all WAL", |world| {
            world.value(&primary, &query).as_deref() == Some("t")
        })?;
        Ok(segment)
    }

    /// Declares a service of one instance, starts its agent without data, and returns that instance.
    fn new_service(&mut self, name: &str) -> Done<String> {
        let host = self.new_host(name, &self.primary()?)?;
        let mut service: toml::Table = format!(
            "name = '{name}'\nengine = 'postgres'\ntopology = 'active-passive'\n\
             [policy]\nmode = 'lease'\nsurvive = 'instance'\nttl_ms = {}\n\
             [[instances]]\nname = '{}'\naddress = '{}:{}'\n\
             locality = {{ region = '{}', zone = 'z', host = '{1}' }}",
            super::world::TTL_MS,
            host.id,
            host.host,
            host.port,
            host.region
        )
        .parse()?;
        set(&mut service, &["postgresql"], self.declaration()?["postgresql"].clone());
        self.apply(&service.to_string())?;
        self.power_on(&host.id)?;
        let is_live = |world: &Self| {
            world.glance(&format!("services show {name}"))["role"]["instances"][0]["live"] == true
        };
        self.eventually("the new agent reports", is_live)?;
        Ok(host.id)
    }

    fn restore_into(&mut self, instance: &str, to: &str, moment_ms: u64) -> Done {
        let (copy, service) = (self.stage.service(instance), self.service.clone());
        self.regent(&format!(
            "database restore {copy} --of {service} --to {to} --yes --reason life"
        ))?;
        self.effect("the application reads the new service", |world| {
            world.rows(instance, 0).is_ok()
        })?;
        let rows = self.rows(instance, 0)?;
        let found = self.application.ledger.lock().compare(0, &rows, (moment_ms, moment_ms));
        if found == Default::default() {
            Ok(())
        } else {
            Err(Stop::Wrong("rows", describe(&found)))
        }
    }
}

/// The command in an advice, with its blanks filled in.
fn command_of(advice: &str) -> Option<String> {
    let from = ADVICE.iter().find_map(|start| advice.find(start))?;
    let line = advice[from + "regent ".len()..].split(['`', ',', ';']).next()?;
    let (command, options) = line.split_once("--reason")?;
    Some(format!(
        "{command}--reason advice{}",
        if options.contains("--yes") { " --yes" } else { "" }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_without_a_decision_is_taken_from_an_advice() {
        let restart =
            command_of("when it suits you: regent restart orders --reason ... (it waits)");
        assert_eq!(restart.as_deref(), Some("restart orders --reason advice"));
        assert_eq!(command_of("regent failover orders --reason ... --yes"), None);
    }
}
