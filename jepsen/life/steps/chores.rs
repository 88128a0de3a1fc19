//! Lifecycle test steps that start an application's background job, such as a migration or bulk
//! load. The job keeps running during the next step.

use std::time::Duration;

use crate::life::application::Chore;
use crate::life::world::{Done, World};

/// A job repeats so often, if the next step takes that long.
const TURNS: u64 = 100;
const LONG: Duration = Duration::from_secs(25);
/// A change of the schema aborts a logical upgrade, and makes a verification leave a table out.
const SCHEMA: &[&str] = &["schema", "migration", "was altered"];

fn begin(
    world: &mut World,
    transactions: Vec<String>,
    hold: Duration,
    words: &'static [&'static str],
) -> Done {
    world.end_chore();
    let access = world.application.access.lock().clone();
    world.chore = Some(Chore::begin(&world.stage.runtime, access, transactions, hold, words));
    world.eventually("the job has run", |world| world.chore.as_ref().is_none_or(Chore::has_run))
}

pub fn migration(world: &mut World, pick: u64) -> Done {
    let turn = |turn| {
        format!(
            "ALTER TABLE ledger ADD COLUMN IF NOT EXISTS c{pick} int DEFAULT {turn};
             DROP TABLE IF EXISTS t{pick}; CREATE TABLE t{pick} (id serial PRIMARY KEY, v text UNIQUE);
             INSERT INTO t{pick} (v) VALUES ('{turn}')"
        )
    };
    begin(world, (0..TURNS / 10).map(turn).collect(), Duration::ZERO, SCHEMA)
}

pub fn work_table(world: &mut World, _: u64) -> Done {
    let job = "CREATE TABLE work AS SELECT generate_series(1, 100) n;
        UPDATE work SET n = n + 1; DROP TABLE work";
    begin(world, (0..TURNS).map(|_| job.to_owned()).collect(), Duration::ZERO, SCHEMA)
}

/// Each turn writes about 5 MiB of WAL.
pub fn bulk_load(world: &mut World, _: u64) -> Done {
    let load = "DELETE FROM scratch;
        INSERT INTO scratch (body) SELECT repeat(md5(n::text), 10) FROM generate_series(1, 8000) n";
    begin(world, vec![load.to_owned(); 4], Duration::ZERO, &["behind"])
}

pub fn long_transaction(world: &mut World, _: u64) -> Done {
    let open = "INSERT INTO scratch (body) SELECT count(*) FROM ledger";
    begin(world, vec![open.to_owned()], LONG, &["transaction"])
}
