//! The entry point of `regent-sim`, the deterministic simulator. A run depends only on its seed,
//! and a failing seed is printed with the command that replays it.

mod agents;
mod databases;
mod nodes;
mod resource;
mod sites;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use parking_lot::Mutex;
use regent_test_support::for_each_seed;

/// How much of the product is simulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Depth {
    /// Whole nodes: real openraft, simulated network and disks.
    Nodes,
    /// The core and lease holders over an abstract log: a hundred times as much time per second.
    Agents,
    /// Failover of PostgreSQL: the core with agents, fencers, and a model of servers.
    Databases,
    /// Active-active: the core with a model of two sites' databases and agents.
    Sites,
}

/// Runs seeds of the deterministic simulator.
#[derive(Debug, Parser)]
#[command(name = "regent-sim")]
struct Args {
    /// How many seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How much of the product is simulated.
    #[arg(long, value_enum, default_value_t = Depth::Nodes)]
    depth: Depth,
    /// Virtual seconds with faults, per seed; by default 20, at depth agents 1200, at the others 60.
    #[arg(long)]
    seconds: Option<u64>,
    /// At depths agents and databases: clocks within the assumptions of protocol.md A1, or beyond them.
    #[arg(long, default_value_t = agents::Class::Within)]
    class: agents::Class,
    /// At depth databases: what breaks often.
    #[arg(long, default_value_t = databases::Profile::Mixed)]
    profile: databases::Profile,
    /// In the profile proofs: what happens to each primary; by default the seed chooses.
    #[arg(long, value_enum)]
    aim: Option<databases::Aim>,
    /// At depth databases: only this mode, lease or quorum.
    #[arg(long)]
    mode: Option<String>,
    /// At depth databases: do not ask that an instance serves in the end (S13).
    #[arg(long)]
    safety_only: bool,
    /// At depth databases: run seeds until enough role changes have completed, and keep the counts in
    /// this JSON file. A campaign goes on from the file if its code is the same.
    #[arg(long, value_name = "FILE", requires = "code", conflicts_with_all = CHOSEN_BY_CAMPAIGN)]
    campaign: Option<PathBuf>,
    /// Of a campaign: any text that names the code under test.
    #[arg(long, requires = "campaign")]
    code: Option<String>,
    /// Of a campaign: the least number of completed role changes.
    #[arg(long, default_value_t = 100_000, requires = "campaign")]
    role_changes: u64,
    /// Of a campaign: the least number for each kind of proof.
    #[arg(long, default_value_t = 10_000, requires = "campaign")]
    per_proof: u64,
    /// Of a campaign: begin no block of seeds after this time.
    #[arg(long, requires = "campaign")]
    minutes: Option<u64>,
    /// Print every event.
    #[arg(long)]
    trace: bool,
    /// Print what the consensus engine says of itself, too; for a single seed.
    #[arg(long)]
    trace_engine: bool,
    /// Break the system on purpose; a name that does not exist gets the list of a depth's mutants.
    /// The seeds are then expected to fail.
    #[arg(long)]
    mutant: Option<String>,
    /// In the profile cutovers: leave out a rule of the agent. The seeds are then expected to fail.
    #[arg(long, value_enum, conflicts_with = "campaign")]
    omit: Option<databases::Rule>,
    /// Threads; by default one per core.
    #[arg(long)]
    jobs: Option<usize>,
}

impl Args {
    /// The number of threads. A trace uses only one, so that the lines of different seeds do not interleave.
    fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        if self.trace { 1 } else { self.jobs.unwrap_or(cores) }
    }
}

/// The arguments that a campaign sets by itself.
const CHOSEN_BY_CAMPAIGN: [&str; 9] =
    ["seeds", "from", "seconds", "class", "profile", "aim", "mode", "safety_only", "trace"];

/// Virtual seconds of a seed at depth nodes.
const NODES_SECONDS: u64 = 20;

/// What all threads add to.
#[derive(Default)]
struct Sum {
    failed: Vec<(u64, String)>,
    hash: u64,
    events: u64,
    virtual_s: f64,
    acks: u64,
    reads: u64,
    grants: u64,
    installs: u64,
    faults: BTreeMap<&'static str, u64>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.trace_engine {
        let level = tracing::Level::DEBUG;
        tracing_subscriber::fmt().with_max_level(level).without_time().with_ansi(false).init();
    }
    if args.campaign.is_some() && args.depth != Depth::Databases {
        eprintln!("--campaign needs --depth databases");
        return ExitCode::from(2);
    }
    if args.depth == Depth::Agents {
        return run_agents(&args);
    }
    if args.depth == Depth::Databases {
        return run_databases(&args);
    }
    if args.depth == Depth::Sites {
        return run_sites(&args);
    }
    let mutant = match args.mutant.as_deref() {
        None => None,
        Some(name) => match nodes::Mutant::parse(name) {
            Some(mutant) => Some(mutant),
            None => {
                let names = nodes::Mutant::ALL.map(|(name, _)| name).join(", ");
                eprintln!("{name:?} is not one of {names}");
                return ExitCode::from(2);
            }
        },
    };
    let options = nodes::Options {
        seconds: args.seconds.unwrap_or(NODES_SECONDS),
        trace: args.trace,
        mutant,
    };
    let sum = Mutex::new(Sum::default());
    let started = Instant::now();
    for_each_seed(args.from, args.seeds, args.threads(), |seed| one(seed, &args, &options, &sum));
    let sum = sum.into_inner();
    let wall = started.elapsed().as_secs_f64();
    println!(
        "{} seeds, {} failed, {:.0} virtual s in {wall:.1} s ({:.0} per second), {} events, \
         {} acknowledged, {} reads, {} grants, {} snapshots installed, hash {:016x}",
        args.seeds,
        sum.failed.len(),
        sum.virtual_s,
        sum.virtual_s / wall,
        sum.events,
        sum.acks,
        sum.reads,
        sum.grants,
        sum.installs,
        sum.hash
    );
    println!("faults: {:?}", sum.faults);
    if sum.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_agents(args: &Args) -> ExitCode {
    let mutant = match args.mutant.as_deref().map(str::parse).transpose() {
        Ok(mutant) => mutant,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    let usual = agents::Options::default();
    let duration_ms = args.seconds.map_or(usual.duration_ms, |seconds| seconds * 1_000);
    let (class, trace) = (args.class, args.trace);
    let options = agents::Options { duration_ms, class, mutant, trace, ..usual };
    agents::run_many(args.from, args.seeds, args.threads(), &options, args.mutant.as_deref())
}

fn run_databases(args: &Args) -> ExitCode {
    use regent_core::mutant::Mutant;
    use regent_core::spec::ReplicationMode;
    let mutant = args.mutant.as_deref().map(|name| (name, Mutant::from_name(name)));
    if let Some((name, None)) = mutant {
        eprintln!("{name:?} is not one of {}", Mutant::ALL.map(|(_, name)| name).join(", "));
        return ExitCode::from(2);
    }
    let mode = match args.mode.as_deref() {
        None => None,
        Some("lease") => Some(ReplicationMode::Lease),
        Some("quorum") => Some(ReplicationMode::Quorum),
        Some(other) => {
            eprintln!("{other:?} is not one of lease, quorum");
            return ExitCode::from(2);
        }
    };
    let mutant = mutant.and_then(|(_, mutant)| mutant);
    if let Some((file, code)) = args.campaign.clone().zip(args.code.clone()) {
        let floors =
            databases::Floors { role_changes: args.role_changes, per_proof: args.per_proof };
        let time = args.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
        let jobs = args.threads();
        return databases::Campaign { file, code, floors, time, mutant, jobs }.run();
    }
    let usual = databases::Options::default();
    let options = databases::Options {
        duration_ms: args.seconds.map_or(usual.duration_ms, |seconds| seconds * 1_000),
        class: args.class,
        profile: args.profile,
        aim: args.aim,
        omitted: args.omit,
        mode,
        liveness: !args.safety_only,
        mutant,
        trace: args.trace,
        ..usual
    };
    databases::run_many(args.from, args.seeds, args.threads(), &options)
}

fn run_sites(args: &Args) -> ExitCode {
    let mutant = match args.mutant.as_deref().map(str::parse).transpose() {
        Ok(mutant) => mutant,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    let usual = sites::Options::default();
    let duration_ms = args.seconds.map_or(usual.duration_ms, |seconds| seconds * 1_000);
    let options = sites::Options { duration_ms, mutant, trace: args.trace };
    sites::run_many(args.from, args.seeds, args.threads(), &options)
}

/// Runs one seed and adds it up. A panic in the product is a failure of the seed.
fn one(seed: u64, args: &Args, options: &nodes::Options, sum: &Mutex<Sum>) {
    let run = std::panic::catch_unwind(|| nodes::run(seed, options));
    let mut sum = sum.lock();
    let failure = match run {
        Ok(outcome) => {
            // Added up without regard to order, so that the number of threads does not matter.
            sum.hash = sum.hash.wrapping_add(outcome.hash);
            sum.events += outcome.events;
            sum.virtual_s += outcome.virtual_time.as_secs_f64();
            sum.acks += outcome.stats.acks;
            sum.reads += outcome.stats.reads;
            sum.grants += outcome.stats.grants;
            sum.installs += outcome.stats.installs;
            for (name, count) in &outcome.stats.faults {
                *sum.faults.entry(name).or_default() += count;
            }
            if args.seeds == 1 {
                println!("seed {seed}: {outcome:#?}");
            }
            outcome.violation
        }
        Err(_) => Some("panicked".into()),
    };
    if let Some(why) = failure {
        let mutant = args.mutant.as_ref().map_or(String::new(), |m| format!(" --mutant {m}"));
        println!(
            "seed {seed} FAILED: {why}\n  replay: cargo run -p regent-sim -- --depth nodes --seeds 1 \
             --from {seed} --seconds {}{mutant} --trace",
            options.seconds
        );
        sum.failed.push((seed, why));
    }
}
