//! Implements the modes of `jepsen/run life`: run one random lifecycle test, replay one, shrink a
//! failed one, or run a batch of many.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_report::Outcome;
use regent_report::life::{Coverage, Layout, Life, Origin, Record, Shape, Step};

use super::draw::draw;
use super::live::{self, Means, live, verdict};
use super::shrink::shrink;
use crate::error::{Doing as _, Result};
use crate::interrupt;
use crate::run::{Setup, unix_ms};

/// A round begins no life that would probably end after it.
const USUAL_LIFE: Duration = Duration::from_secs(90);

/// What to do.
#[derive(Debug, clap::Args)]
pub struct Wish {
    /// Replay these lives: files, or directories of runs. A replay of a published life is published too
    #[arg(group = "given")]
    files: Vec<PathBuf>,
    /// Replay the lives with these seeds from jepsen/results
    #[arg(long, group = "given", value_delimiter = ',', value_name = "SEED")]
    published: Vec<u64>,
    /// The seed of the drawn life; default: a random one
    #[arg(long, conflicts_with_all = ["given", "minutes"])]
    seed: Option<u64>,
    /// Draw lives for this long, and publish each one in jepsen/results. With --shrink: its limit, by
    /// default 30
    #[arg(long)]
    minutes: Option<u64>,
    /// Drop steps and conditions of a failed life while it still fails, and write the rest beside its run
    #[arg(long, requires = "given")]
    shrink: bool,
    /// Draw only these steps, such as those of a feature that you have changed
    #[arg(long, value_delimiter = ',', value_parser = step, conflicts_with = "given")]
    among: Vec<Step>,
    /// Draw only services of Valkey
    #[arg(long, conflicts_with_all = ["given", "of_previous"])]
    valkey: bool,
    /// Run so many lives at a time
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Test the previous release in place of this one, to see that the judges can fail
    #[arg(long)]
    of_previous: bool,
    /// The programs of two minor versions of an older PostgreSQL, the older one first
    #[arg(
        long,
        env = "REGENT_JEPSEN_OLDER_POSTGRES",
        value_delimiter = ':',
        value_name = "DIR:DIR"
    )]
    older_postgres: Vec<PathBuf>,
}

fn step(name: &str) -> std::result::Result<Step, serde_json::Error> {
    serde_json::from_value(name.into())
}

/// Does what the options ask for. `home` is the folder `jepsen`.
pub fn run(wish: &Wish, setup: &Setup, home: &Path) -> Result<Outcome> {
    let mut setup = setup.clone();
    if wish.of_previous {
        setup.binary =
            setup.previous.take().doing("test the previous release without --previous")?;
    }
    let (results, is_loud) = (home.join("results"), wish.jobs == 1);
    let means = Means {
        setup: &setup,
        older: &wish.older_postgres,
        of_previous: wish.of_previous,
        is_loud,
        among: &wish.among,
    };
    let mut records = Record::published(&results)?;
    let given = given(wish, &records)?;
    if let Some(failed) = given.first().filter(|_| wish.shrink) {
        let limit = Duration::from_secs(60 * wish.minutes.unwrap_or(30));
        return shrink_one(failed.clone(), &means, limit);
    }
    if !given.is_empty() {
        let lives = Mutex::new(given.into_iter().map(|Record { life, .. }| {
            let is_published = records.iter().any(|record| record.life == life);
            (life, is_published.then_some(0))
        }));
        return each_life(wish.jobs, &means, &results, &|| lives.lock().next());
    }
    records.retain(|record| record.of_previous == wish.of_previous);
    let mut tried = Coverage::default();
    records.iter().for_each(|record| tried.add(&record.life.shape, &record.tried()));
    let allowed = |shape: &Shape| {
        (shape.origin != Origin::Previous || setup.previous.is_some())
            && (shape.layout != Layout::Pair || setup.sites_postgres.is_some())
            && (wish.among.is_empty() || wish.among.iter().any(|step| step.fits(shape)))
            && (if shape.is_valkey() { !wish.of_previous } else { !wish.valkey })
            && (!shape.older || wish.older_postgres.len() == 2)
    };
    let (began, round, tried) = (Instant::now(), unix_ms() / 1_000, Mutex::new((tried, 0)));
    let next = || {
        let (tried, count) = &mut *tried.lock();
        let is_over = |minutes| began.elapsed() + USUAL_LIFE > Duration::from_secs(60 * minutes);
        if *count > 0 && wish.minutes.is_none_or(is_over) {
            return None;
        }
        let life = draw(
            wish.seed.unwrap_or_else(|| rand::random_range(1..1_000_000_000)),
            tried,
            &wish.among,
            allowed,
        );
        tried.add(&life.shape, &life.steps);
        *count += 1;
        Some((life, wish.minutes.map(|_| round)))
    };
    each_life(wish.jobs, &means, &results, &next)
}

/// The records that the options name. For a published seed, that is its first record, because the later ones
/// are replays.
fn given(wish: &Wish, published: &[Record]) -> Result<Vec<Record>> {
    let mut given = Vec::new();
    for path in &wish.files {
        given.push(Record::read(&if path.is_dir() {
            path.join(live::FILE)
        } else {
            path.clone()
        })?);
    }
    for seed in &wish.published {
        let record = published.iter().find(|record| record.life.seed == *seed);
        given.push(record.doing(format!("find a published life with the seed {seed}"))?.clone());
    }
    Ok(given)
}

/// The next life, with its round if it is to be published.
type Next<'a> = &'a (dyn Fn() -> Option<(Life, Option<u64>)> + Sync);

/// Runs lives until there is no next one. A violation goes before a broken run in the verdict.
fn each_life(jobs: u8, means: &Means, results: &Path, next: Next) -> Result<Outcome> {
    let runtime = tokio::runtime::Handle::current();
    let job = || -> Result<Vec<Outcome>> {
        let (_runtime, mut outcomes) = (runtime.enter(), Vec::new());
        while let Some((life, round)) = next() {
            let (record, dir) = live(&life, means)?;
            println!("{}\n", verdict(&record, &dir));
            outcomes.push(record.outcome());
            if interrupt::has_come() {
                break;
            }
            if let Some(round) = round {
                Record { round, ..record }.publish(results)?;
            }
        }
        Ok(outcomes)
    };
    let all = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs).map(|_| scope.spawn(job)).collect();
        threads
            .into_iter()
            .map(|it| it.join().ok().doing("finish a life")?)
            .collect::<Result<Vec<_>>>()
    })?
    .concat();
    if all.len() > 1 {
        println!(
            "{} of {} lives have passed",
            all.iter().filter(|it| **it == Outcome::Pass).count(),
            all.len()
        );
    }
    Ok([Outcome::Violation, Outcome::Broken]
        .into_iter()
        .find(|it| all.contains(it))
        .unwrap_or(Outcome::Pass))
}

fn shrink_one(failed: Record, means: &Means, limit: Duration) -> Result<Outcome> {
    let (began, means) = (Instant::now(), Means { is_loud: false, ..*means });
    let wrong = failed.found.last().doing("shrink a life without a finding")?;
    let step = |at: &str| at.split(" under ").next().map(str::to_owned);
    let mut life = failed.life.clone();
    let last =
        life.steps.iter().take(failed.ended.len()).rposition(|it| it.to_string() == wrong.at);
    life.steps.truncate(last.map_or(failed.ended.len(), |at| at + 1));
    let file = means.setup.out.join(format!("life-{}-shrunk.json", life.seed));
    let small = shrink(life, |life| {
        if began.elapsed() > limit || interrupt::has_come() {
            return None;
        }
        let (record, _) = live(life, &means).ok()?;
        let fails =
            record.found.iter().any(|it| it.rule == wrong.rule && step(&it.at) == step(&wrong.at));
        let steps: Vec<_> = life.steps.iter().map(ToString::to_string).collect();
        eprintln!("{}: {}", if fails { "fails " } else { "passes" }, steps.join(", "));
        Some(fails)
    });
    regent_report::records::write(&file, &small)?;
    println!("{} steps are left\nreplay     jepsen/run life {}", small.steps.len(), file.display());
    Ok(Outcome::Violation)
}
