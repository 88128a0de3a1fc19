//! Runs the checks after each step of a lifecycle test. This module collects the observations, and
//! `regent_checkers::ledger` evaluates them.

use std::collections::BTreeSet;
use std::time::Duration;

use regent_checkers::losses::{self, Circumstances, Replacement};
use regent_lab::databases::APP_ROLE_AND_DATABASE;
use regent_report::life::{Condition, Layout, Move, Pause, Step};

use super::world::{Done, Stop, World, each};
use crate::error::{Doing as _, Error};
use crate::run::unix_ms;
use crate::stage::processors::Ticks;

/// A slow replay delays a promotion and each start by up to this time.
const SLOW_REPLAY_MS: u64 = 15_000;
/// After the end of all conditions, writes return and the standbys stream within this time.
const HEALS: Duration = Duration::from_secs(75);
/// Under a condition, the next step begins after this time at the latest.
const SETTLES: Duration = Duration::from_secs(6);
/// A refused transaction of a pair's writer, which the manual tells it to repeat.
const WRONG_SITE: &str = "(25006)";

/// How long a step may pause writes under its conditions; `None`: two drawn faults explain any pause.
fn allowed_ms(world: &World, Move { step, under, .. }: &Move) -> Option<u64> {
    let has = |condition| under.contains(&condition);
    let (lacks_spare, is_held) = (
        under.iter().any(|it| it.takes_spare()),
        [Condition::Paused, Condition::Frozen, Condition::AsksFirst].into_iter().any(has),
    );
    let pause = step.pause(&world.shape);
    // After the loss of the nodes the primary restarts, and the first grant waits for each instance's agent.
    let loses_nodes = matches!(step, Step::RestoreNodes | Step::RecoverQuorum);
    let restarts = loses_nodes || is_held && pause > Pause::None;
    // Valkey's primary then needs a failover, which a pause forbids.
    let stays_down = world.shape.is_valkey() && has(Condition::Paused) && loses_nodes
        || has(Condition::FailingStart) && restarts
        || has(Condition::DeadStandby) && loses_nodes;
    if stays_down || step.is_fault() && (lacks_spare || is_held) {
        return None;
    }
    if pause == Pause::None {
        return Some(pause.ms());
    }
    let pause = if lacks_spare || is_held { pause.max(Pause::Start) } else { pause };
    Some(pause.ms() + if has(Condition::SlowReplay) { SLOW_REPLAY_MS } else { 0 })
}

impl World<'_> {
    /// Whether each partition has a row that began after this time.
    pub fn writes_since(&self, from_ms: u64) -> bool {
        let ledger = self.application.ledger.lock();
        let newest = |part: &u32| ledger.acknowledged().rfind(|write| write.part == *part);
        self.application
            .parts
            .iter()
            .all(|part| newest(part).is_some_and(|it| it.begun_ms > from_ms))
    }

    /// Judges the time since the last judgement, in which this step ran.
    pub fn judge(&mut self, taken: &Move, ticks: Option<Ticks>) -> Done {
        let (allowed_ms, now_ms) = (allowed_ms(self, taken), unix_ms());
        let patience = Duration::from_millis(allowed_ms.unwrap_or(Pause::RoleChange.ms()));
        if !self.within(patience, |world| world.writes_since(now_ms))? {
            let health = self.health();
            if health["writes"] == "ok" || each(&health["problems"]).next().is_none() {
                self.object(
                    "status",
                    format!("writes stand still, and status names no cause: {health}"),
                );
            }
            self.keep_screens();
            self.relieve()?;
            if !self.within(HEALS, |world| world.writes_since(now_ms))? {
                return Err(Stop::Wrong("pause", "writes do not return".into()));
            }
        }
        self.settle()?;
        let settled_ms = unix_ms();
        self.eventually("writes go on", |world| world.writes_since(settled_ms))?;
        if let [one, other, ..] = &self.primaries()[..] {
            // The two answers came one after the other, so a switchover may lie between them.
            if self.primaries().len() > 1 {
                return Err(Stop::Wrong("primaries", format!("{one} and {other} are primaries")));
            }
        }
        self.judge_rows(taken)?;
        self.judge_application(allowed_ms, ticks);
        Ok(())
    }

    fn judge_application(&mut self, allowed_ms: Option<u64>, ticks: Option<Ticks>) {
        let (ledger, from_ms, to_ms) =
            (self.application.ledger.lock().clone(), self.judged_ms, unix_ms());
        let pauses =
            self.application.parts.iter().map(|it| ledger.longest_pause_ms(*it, from_ms, to_ms));
        let paused_ms = pauses.max().unwrap_or(0);
        self.story.note(&format!("writes paused for {paused_ms} ms"));
        self.judge_prediction(paused_ms);
        if let Some(allowed_ms) = allowed_ms.filter(|allowed_ms| paused_ms > *allowed_ms) {
            let busy =
                ticks.zip(Ticks::now()).map(|(first, last)| first.until(last)).unwrap_or_default();
            self.object(
                "pause",
                format!("writes paused for {paused_ms} ms, and {allowed_ms} are allowed{busy}"),
            );
        }
        let is_pair = self.shape.layout == Layout::Pair;
        let error = ledger.errors(from_ms).find(|error| !(is_pair && error.contains(WRONG_SITE)));
        if let Some(error) = error.filter(|_| !self.current.causes_errors) {
            self.object("error", format!("the application met: {error}"));
        }
        // The judge of an answer needs the rows of the next moment too.
        let (ripe, young): (Vec<_>, _) =
            std::mem::take(&mut self.shown).into_iter().partition(|it| it.at_ms + 1_000 < to_ms);
        self.shown = if self.current.causes_errors { Vec::new() } else { young };
        let contradiction = ripe.iter().find_map(|shown| ledger.contradiction(shown));
        if let Some(text) = contradiction.filter(|_| !self.current.causes_errors) {
            self.object("status", text);
        }
        self.judged_ms = to_ms;
    }

    /// The numbers of a partition's rows on an instance, as the application reads them.
    pub fn rows(&self, instance: &str, part: u32) -> crate::error::Result<BTreeSet<usize>> {
        let query = format!("SELECT n FROM ledger WHERE part = {part} AND note = 'café'");
        let rows = match self.shape.is_valkey() {
            true => self.valkey(instance, &["SMEMBERS", super::valkey::ROWS])?,
            false => self.sql_as(APP_ROLE_AND_DATABASE, APP_ROLE_AND_DATABASE, instance, &query)?,
        };
        rows.iter().map(|number| Ok(number.parse()?)).collect()
    }

    /// Compares each partition's rows on the instance that has acknowledged its newest one.
    fn judge_rows(&mut self, step: &Move) -> Done {
        for part in self.application.parts.clone() {
            let (rows, taken) = crate::stage::retry(HEALS, || {
                let from_ms = unix_ms();
                let newest = self
                    .application
                    .ledger
                    .lock()
                    .acknowledged()
                    .rfind(|it| it.part == part)
                    .cloned();
                Ok((self.rows(&newest.unwrap_or_default().at, part)?, (from_ms, unix_ms())))
            })?;
            let found = self.application.ledger.lock().compare(part, &rows, taken);
            if !found.extra.is_empty() {
                return Err(Stop::Wrong("rows", describe(&found)));
            }
            // The list is read after each step, so that a changed key is noticed before it matters.
            let replacements = self.replacements(step)?;
            let explained =
                losses::explain(&self.application.ledger.lock(), &found.missing, &replacements);
            if let Err(why) = explained {
                return Err(Stop::Wrong("rows", format!("{}: {why}", describe(&found))));
            }
            if !found.missing.is_empty() {
                self.story.note(&format!("a shown loss took {} rows", found.missing.len()));
                self.application.ledger.lock().lost.extend(found.missing);
            }
            let everywhere = self.rows_of_all_instances(part).unwrap_or_default();
            self.application.ledger.lock().replicated.extend(everywhere);
        }
        Ok(())
    }

    /// `None`: an instance cannot be asked, or keeps its rows only in memory.
    fn rows_of_all_instances(&self, part: u32) -> Option<BTreeSet<usize>> {
        if self.shape.is_valkey() || self.sound() != self.members {
            return None;
        }
        let mut each_one = self.members.iter().map(|name| self.rows(name, part).ok());
        let first = each_one.next()??;
        each_one.try_fold(first, |common, rows| Some(&common & &rows?))
    }

    /// The role changes that Regent lists, with the loss that each one may have caused in this step.
    fn replacements(&self, step: &Move) -> Done<Vec<Replacement>> {
        let has_second_fault = step.under.iter().any(|it| it.hinders_standby());
        let mut known = Circumstances {
            judged_ms: self.judged_ms,
            may_lose: self.shape.lease || self.shape.degrade || has_second_fault,
            ..Circumstances::default()
        };
        for instance in self.stage.databases().instances {
            if let Some(site) = instance.site {
                known.sites.entry(site).or_default().push(instance.id);
            }
        }
        let all = losses::replacements(&self.read("operations list")?, &known).map_err(Error);
        Ok(all.doing("read the output of `regent operations list`")?)
    }

    /// Whether all standbys stream, all nodes answer, and no operation is open.
    pub fn is_settled(&self) -> bool {
        let open = |line| each(&self.glance(line)["operations"]).next().is_some();
        let is_busy =
            |pair: &serde_json::Value| pair["busy"].as_str().is_some_and(|it| !it.is_empty());
        self.streaming().len() + 1 == self.members.len()
            && !open("operations list --open")
            && self.health()["writes"] == "ok"
            && (self.shape.layout != Layout::Pair
                || !each(&self.glance("partitions list")["pairs"]).any(is_busy))
    }

    /// Waits for the end of the repairs that a step has left. Only a condition may keep them open.
    pub fn settle(&mut self) -> Done {
        if self.lasting.iter().any(|lasting| lasting.condition.hinders_standby()) {
            let is_quiet = |world: &Self| {
                let sound = world.sound();
                world.streaming().iter().filter(|name| sound.contains(name)).count() + 1
                    >= sound.len()
            };
            if self.within(SETTLES, is_quiet)? || !self.is_under(Condition::FailingStart) {
                return self.pass(SETTLES / 6);
            }
            // An instance is down with the setting. The operator takes it back, so that the next step has a
            // spare.
            self.relieve()?;
        }
        if self.within(HEALS, Self::is_settled)? {
            return Ok(());
        }
        Err(Stop::Wrong(
            "heals",
            format!("the service does not settle: {}", self.problems().join("; ")),
        ))
    }

    /// The problems that `status` shows.
    pub fn problems(&self) -> Vec<String> {
        let text =
            |problem: &serde_json::Value| problem["what"]["text"].as_str().map(str::to_owned);
        each(&self.health()["problems"]).filter_map(text).collect()
    }

    /// Ends the application's chore, and judges its errors.
    pub fn end_chore(&mut self) {
        let error = self.chore.take().and_then(super::application::Chore::end);
        if let Some(error) = error.filter(|_| !self.current.causes_errors) {
            self.object("error", format!("the application's job met: {error}"));
        }
    }
}

/// A difference of rows, in words.
pub fn describe(found: &regent_checkers::ledger::Difference) -> String {
    let range = |rows: &[usize]| match rows {
        [] => "no".to_owned(),
        [first, ..] => format!("{} ({first} to {})", rows.len(), rows[rows.len() - 1]),
    };
    format!(
        "{} acknowledged rows are missing, and {} are there that must not be",
        range(&found.missing),
        range(&found.extra)
    )
}
