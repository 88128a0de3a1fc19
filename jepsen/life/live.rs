//! Runs one lifecycle test. It creates the test cluster, executes the steps, runs the final checks
//! and writes the result record.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use regent_report::life::{Ended, Life, Move, Record, Step, Wrong};
use regent_report::records::{self, FORMAT, LOGS};

use super::application::Application;
use super::birth;
use super::world::{Current, Done, Stop, Story, World};
use crate::error::{Doing as _, Error, Result, fail};
use crate::run::{Setup, panics, unix_ms};
use crate::stage::processors::Ticks;
use crate::stage::{self, Stage, said};

/// The record in the directory of a run.
pub const FILE: &str = "life.json";

/// What each life of a call runs with.
pub struct Means<'s> {
    pub setup: &'s Setup,
    /// Two minor versions of an older PostgreSQL, the older one first.
    pub older: &'s [PathBuf],
    pub of_previous: bool,
    /// The steps that the draw is limited to.
    pub among: &'s [Step],
    /// Steps go to the terminal as they begin.
    pub is_loud: bool,
}

/// Runs a life, and returns its record and its directory.
pub fn live(life: &Life, means: &Means) -> Result<(Record, PathBuf)> {
    let setup = means.setup;
    if let Some(defect) = life.defect() {
        return fail(format!("cannot run the life: {defect}"));
    }
    let version = said(Command::new(&setup.binary).arg("--version"))?;
    let mut record = Record {
        format: FORMAT,
        life: life.clone(),
        program: version.split_whitespace().last().unwrap_or_default().to_owned(),
        of_previous: means.of_previous,
        among: means.among.to_vec(),
        began: unix_ms() / 1_000,
        ..Record::default()
    };
    let dir = setup.out.join(format!("{}-life-{}", record.began, life.seed));
    let base = setup.scratch.join(format!("regent-life-{}-{}", std::process::id(), life.seed));
    [&dir, &base].into_iter().try_for_each(fs::create_dir_all)?;
    let (dir, base) = (dir.canonicalize()?, base.canonicalize()?);
    let story = Story {
        file: File::create(dir.join("story.txt"))?,
        began: Instant::now(),
        is_loud: means.is_loud,
    };
    story.tell(&format!("seed {}: {}, in {}", life.seed, life.shape, base.display()));
    let oldest = means.older.first().map(PathBuf::as_path);
    let stage = birth::stage(&life.shape, setup, oldest, [&dir, &base]).doing("make the lab");
    let lived = stage.and_then(|stage| {
        // The lab must be removed even after a panic.
        let run = std::panic::AssertUnwindSafe(|| play(&stage, means, story, &mut record));
        std::panic::catch_unwind(run).ok().doing("finish the life")?
    });
    let cleaned =
        stage::clean(&base, Some(&dir)).doing(format!("remove the lab in {}", base.display()));
    let broken = lived.and(cleaned).err().map(|error| error.0).unwrap_or_default();
    record.broken = broken.replace(&base.display().to_string(), "LAB");
    let in_logs = panics(&dir.join(LOGS), 0).into_iter();
    record.found.extend(in_logs.map(|it| Wrong {
        rule: it.rule,
        at: "a log".into(),
        text: it.text,
    }));
    record.seconds = unix_ms() / 1_000 - record.began;
    records::write(&dir.join(FILE), &record)?;
    Ok((record, dir))
}

fn play(stage: &Stage, means: &Means, story: Story, record: &mut Record) -> Result {
    let (databases, life) = (stage.databases(), record.life.clone());
    let service = databases.services().swap_remove(0);
    let mut world = World {
        stage,
        shape: life.shape,
        members: service.instances.iter().map(|one| one.id.clone()).collect(),
        service: service.service,
        cli: stage.lab().binary,
        newer_minor: means.older.get(1).cloned(),
        application: Application::new(databases.direct_access()),
        chore: None,
        lasting: Vec::new(),
        ended: Vec::new(),
        current: Current { name: "the beginning".into(), ..Current::default() },
        off: Default::default(),
        kept_ms: None,
        unfit: Vec::new(),
        shown: Vec::new(),
        judged_ms: 0,
        found: Vec::new(),
        story,
        tended: Instant::now(),
    };
    let mut all = || {
        world.be_born(life.seed)?;
        for step in &life.steps {
            let ended = world.take(step, &step.to_string());
            record.ended.push(*ended.as_ref().unwrap_or(&Ended::Failed));
            ended?;
        }
        world.end_life(life.seed)
    };
    let stop = all().err();
    if stop.is_some() {
        world.keep_screens();
    }
    let mut broken = None;
    match stop {
        _ if crate::interrupt::has_come() => broken = Some(Error("the run was interrupted".into())),
        None => {}
        Some(Stop::Wrong(rule, text)) => world.object(rule, text),
        Some(Stop::Refused(text)) => world.object("refusal", text),
        Some(Stop::Skipped(why)) => broken = Some(Error(why.to_owned())),
        Some(Stop::Broken(error)) => {
            broken = Some(Error(format!("in {}: {error}", world.current.name)))
        }
    }
    record.found = std::mem::take(&mut world.found);
    broken.map_or(Ok(()), Err)
}

impl World<'_> {
    /// Takes one step under its conditions, and judges it.
    pub fn take(&mut self, taken: &Move, name: &str) -> Done<Ended> {
        self.current = Current { name: name.to_owned(), ..Current::default() };
        self.story.tell(name);
        let ticks = Ticks::now();
        self.set_conditions(&taken.under, taken.pick / 7)?;
        let had_chore = self.chore.is_some() && !super::steps::is_chore(taken.step);
        let ended = match super::steps::take(self, taken.step, taken.pick) {
            Ok(()) => Ended::Done,
            Err(Stop::Skipped(why)) => {
                self.story.tell(&format!("skipped: {why}"));
                Ended::Skipped
            }
            Err(Stop::Refused(text)) => {
                if !self.names_cause(&text) {
                    self.object("refusal", format!("no drawn fault explains {text}"));
                    self.keep_screens();
                }
                self.story.tell("refused");
                Ended::Refused
            }
            Err(stop) => return Err(stop),
        };
        if had_chore {
            self.end_chore();
        }
        self.judge(taken, ticks)?;
        Ok(ended)
    }
}

/// The verdict of a record, in words.
pub fn verdict(record: &Record, dir: &Path) -> String {
    let count = |how| record.ended.iter().filter(|ended| **ended == how).count();
    let found = record.found.iter().map(|it| format!("{:<10} {}: {}\n", it.rule, it.at, it.text));
    let broken =
        Some(&record.broken).filter(|it| !it.is_empty()).map(|it| format!("broken     {it}\n"));
    format!(
        "seed       {} ({}): {} steps in {} s, {} refused, {} skipped\n{}verdict    {}\nstory      {}",
        record.life.seed,
        record.life.shape,
        record.ended.len(),
        record.seconds,
        count(Ended::Refused),
        count(Ended::Skipped),
        found.chain(broken).collect::<String>(),
        record.outcome(),
        dir.join("story.txt").display()
    )
}
