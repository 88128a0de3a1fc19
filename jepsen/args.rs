//! Command-line arguments of the fault injection suite.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::campaign::Soak;
use crate::plan::{Layout, Mode};

/// Faults against real processes of Regent, with recorded histories and independent checkers.
///
/// Exit codes: 0 pass, 1 violation, 2 void (the run proved too little), 3 broken (the suite failed).
#[derive(Debug, Parser)]
#[command(name = "jepsen/run", bin_name = "jepsen/run")]
pub struct Args {
    #[command(flatten)]
    pub places: Places,
    #[command(subcommand)]
    pub verb: Verb,
}

/// `jepsen/run` sets these.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Places")]
pub struct Places {
    /// The binary under test
    #[arg(long, global = true, env = "REGENT_JEPSEN_BINARY", value_name = "FILE")]
    pub binary: Option<PathBuf>,
    /// A test build, for plans with clocks, steps or a rule left out
    #[arg(long, global = true, env = "REGENT_JEPSEN_TEST_BUILD", value_name = "FILE")]
    pub test_build: Option<PathBuf>,
    /// The binary of the previous release
    #[arg(long, global = true, env = "REGENT_PREVIOUS", value_name = "FILE")]
    pub previous: Option<PathBuf>,
    /// The programs of PostgreSQL 17 or newer, for plans with two sites
    #[arg(long, global = true, env = "REGENT_JEPSEN_SITES_POSTGRES", value_name = "DIR")]
    pub sites_postgres: Option<PathBuf>,
    /// Each run gets a directory here
    #[arg(
        long,
        global = true,
        env = "REGENT_JEPSEN_OUT",
        default_value = "target/jepsen",
        value_name = "DIR"
    )]
    pub out: PathBuf,
    /// Labs are made here. The user postgres must be able to enter it
    #[arg(
        long,
        global = true,
        env = "REGENT_TEST_DIR",
        default_value = "/tmp",
        value_name = "DIR"
    )]
    pub scratch: PathBuf,
    /// The root of the repository
    #[arg(
        long,
        global = true,
        env = "REGENT_JEPSEN_ROOT",
        default_value = ".",
        value_name = "DIR"
    )]
    pub root: PathBuf,
    /// The commit of the sources
    #[arg(long, global = true, env = "REGENT_JEPSEN_COMMIT", default_value = "", hide = true)]
    pub commit: String,
    /// A hash of the product's sources
    #[arg(long, global = true, env = "REGENT_JEPSEN_CODE", default_value = "", hide = true)]
    pub code: String,
}

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Draw a plan from a seed, and run it
    Run {
        /// Default: a random one
        #[arg(long)]
        seed: Option<u64>,
        #[arg(long, value_enum, default_value_t)]
        mode: Mode,
        #[arg(long, value_enum, default_value_t)]
        layout: Layout,
        /// For how long faults begin
        #[arg(long, default_value_t = 115)]
        seconds: u64,
    },
    /// Run a plan, or the plan of a run, and count the violations
    Replay {
        /// A plan's file or a run's directory
        plan: PathBuf,
        #[arg(long, default_value_t = 1)]
        times: usize,
        /// Leave this rule out
        #[arg(long, default_value = "", value_name = "RULE")]
        without: String,
    },
    /// Make the plan of a failed run smaller, and write it to jepsen/plans
    Shrink {
        run: PathBuf,
        #[arg(long, default_value_t = 30)]
        minutes: u64,
        /// Leave this rule out
        #[arg(long, default_value = "", value_name = "RULE")]
        without: String,
    },
    /// Run episodes of 15 minutes until the floors are met. A second call goes on where the first one ended
    Soak {
        #[arg(value_enum)]
        soak: Soak,
        /// How long the complete soak lasts, such as 3 or 0.5
        #[arg(long, default_value_t = 3.0)]
        hours: f64,
        /// Stop after about this many minutes. An episode that has too few faults or role changes runs up
        /// to twice as long as planned
        #[arg(long)]
        minutes: Option<u64>,
    },
    /// Run each plan of jepsen/plans that has not passed on these sources yet
    Plans {
        /// Default: all
        names: Vec<String>,
    },
    /// Leave rules out, one at a time, and see that a checker objects
    Mutations {
        /// Default: each rule that a plan names
        rules: Vec<String>,
    },
    /// Draw one service and what happens to it, run that through the real commands, and judge each step
    Life(crate::life::Wish),
    /// Judge a run again, from its files alone
    Check { run: PathBuf },
    /// Write the histories of a run as EDN, for Elle, Knossos and Jepsen
    Export { run: PathBuf },
    /// Write the tables of jepsen/results/README.md from the results
    Evidence,
    /// Do faults to a lab of `regent lab up --network`, and print their evidence
    Fault {
        /// The lab's directory
        lab: PathBuf,
        /// As in a plan, such as '{"do":"cut","on":["primary"],"for_ms":5000}'. Several ones overlap
        #[arg(required = true)]
        faults: Vec<String>,
    },
    /// Remove the lab of a suite that was killed
    Clean {
        /// The directory that the run has printed at its beginning
        dir: PathBuf,
    },
    #[command(hide = true)]
    Holder(crate::holder::Args),
    #[command(hide = true)]
    Enter {
        machines: PathBuf,
        machine: String,
        program: PathBuf,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<OsString>,
    },
}
