//! Lifecycle test steps that damage or delete data, and then repair it by following the runbook.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::instances::streams;
use super::mishaps::is_shown;
use crate::error::{Doing as _, Result};
use crate::life::world::{Done, Stop, World, each};
use crate::run::unix_ms;
use crate::stage::said;

/// The agent lists the archive once a minute. Then it adds the missing WAL, or takes a backup.
const ARCHIVE_HEALS: Duration = Duration::from_secs(150);
/// A table that no client reads, so that the application does not meet its damage.
const COLD: &str = "DROP TABLE IF EXISTS cold; CREATE TABLE cold (n int PRIMARY KEY);
    INSERT INTO cold SELECT generate_series(1, 5000)";
/// A place in the second page of a table.
const WITHIN_A_PAGE: u64 = 14_000;

/// Overwrites some bytes of a file.
pub fn overwrite(path: &Path, offset: u64) -> Result {
    let file = fs::File::options().write(true).open(path);
    Ok(file.doing(format!("open {}", path.display()))?.write_all_at(b"damaged", offset)?)
}

fn reinit(world: &mut World, name: &str) -> Done {
    // Without a spare standby, commits wait for the clone.
    let force = if world.shape.can_spare_a_standby() { "" } else { "--force" };
    world.regent(&format!("reinit {} {name} --yes {force} --reason life", world.service))?;
    streams(world, name)
}

/// A standby loses a directory that each start needs.
pub fn damaged_standby(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    world.power_off(&name)?;
    fs::remove_dir_all(world.instance(&name)?.data_dir().join("pg_notify"))?;
    world.power_on(&name)?;
    is_shown(world, "starts_fail")?;
    reinit(world, &name)
}

/// The data of another database system lies in a standby's `data_dir`, and the operator moves it away.
pub fn other_system(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    let data = world.instance(&name)?.data_dir();
    world.power_off(&name)?;
    let mut initdb = world.postgres(&name, "initdb")?;
    world.remove_data(&name)?;
    said(initdb.args(["-D", "data", "-A", "trust", "--no-sync"]))?;
    world.power_on(&name)?;
    let log = world.stage.log(&name);
    world.eventually("the agent names the other system", |_| {
        // The previous release has the first wording.
        let wordings = ["is of database system", "system identifier"];
        fs::read_to_string(&log).is_ok_and(|it| wordings.iter().any(|words| it.contains(words)))
    })?;
    if !data.join("PG_VERSION").exists() || data.join("standby.signal").exists() {
        return Err(Stop::Wrong("effect", "the agent has changed another system's data".into()));
    }
    world.power_off(&name)?;
    world.remove_data(&name)?;
    world.power_on(&name)?;
    streams(world, &name)
}

/// A page of the primary is damaged on disk. A backup finds that, and a sound standby takes over.
pub fn damaged_page(world: &mut World, _: u64) -> Done {
    let (old, service) = (world.primary()?, world.service.clone());
    if world.value(&old, "SHOW data_checksums").as_deref() != Some("on") {
        return Err(Stop::Skipped("the data has no checksums"));
    }
    world.sql(&old, COLD)?;
    world.sql(&old, "VACUUM FREEZE cold")?;
    let file = world.value(&old, "CHECKPOINT; SELECT pg_relation_filepath('cold')");
    let path = world.instance(&old)?.data_dir().join(file.doing("find the table's file")?);
    let page = fs::read(&path)?;
    overwrite(&path, WITHIN_A_PAGE)?;
    let mut repair = || {
        world.back_up()?;
        is_shown(world, "backup_damaged")?;
        world.regent(&format!("switchover {service} --wait --reason life"))?;
        reinit(world, &old)
    };
    let repaired = repair();
    if matches!(repaired, Err(Stop::Refused(_))) {
        // A condition prevents the repair, and later steps must not meet the damage.
        fs::write(&path, page)?;
        super::data::back_up(world, 0)?;
    }
    repaired?;
    // A differential backup must not build on the damaged one.
    super::data::back_up(world, 1)?;
    world.effect("each instance reads the table", |world| {
        let count = |name: &String| world.value(name, "SELECT count(*) FROM cold");
        world.sound().iter().all(|name| count(name).as_deref() == Some("5000"))
    })
}

/// The files below a directory whose names begin so.
pub fn find(dir: &Path, start: &str) -> Vec<PathBuf> {
    let below = |entry: fs::DirEntry| match entry.path() {
        path if path.is_dir() => find(&path, start),
        path => {
            Vec::from_iter(entry.file_name().to_string_lossy().starts_with(start).then_some(path))
        }
    };
    fs::read_dir(dir).into_iter().flatten().flatten().flat_map(below).collect()
}

/// A segment disappears from the archive. With an odd `pick` the primary has recycled its own copy.
pub fn archive_gap(world: &mut World, pick: u64) -> Done {
    let (primary, from_ms) = (world.primary()?, unix_ms());
    let repository = world.repository()?;
    let (archive, backups) = (repository.join("archive"), repository.join("backup"));
    world.archive_all()?;
    let lost = world.archive_all()?;
    for _ in 0..if pick.is_multiple_of(2) { 1 } else { 5 } {
        world.archive_all()?;
        world.sql(&primary, "CHECKPOINT")?;
    }
    let backup_count = || find(&backups, "backup.manifest").len();
    let before = backup_count();
    world.story.note(&format!("the archive loses {lost}"));
    find(&archive, &format!("{lost}-")).iter().try_for_each(fs::remove_file)?;
    let is_healed = |world: &World| {
        let health = world.health();
        let is_reported =
            each(&health["problems"]).any(|it| it.to_string().contains("archive_gap"));
        !is_reported && (backup_count() > before || !find(&archive, &format!("{lost}-")).is_empty())
    };
    if !world.within(ARCHIVE_HEALS, is_healed)? {
        return Err(Stop::Wrong("heals", format!("the archive still lacks {lost}, and a backup")));
    }
    world.unfit.push((from_ms, unix_ms() + 2_000));
    Ok(())
}
