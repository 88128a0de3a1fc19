//! Lifecycle test steps that back up, restore, upgrade and verify the data.

use std::time::Duration;

use regent_checkers::ledger::Rewind;
use regent_report::life::Layout;

use crate::error::Doing as _;
use crate::life::hosts::major;
use crate::life::world::{Done, Stop, World, choose, each};
use crate::run::unix_ms;

/// A restore to the last seconds is refused until the next test commit.
const RIPE_MS: u64 = 4_000;
/// The manual lets a restore ask for the history of its moment.
const AMBIGUOUS: &[&str] = &["--timeline"];

impl World<'_> {
    /// A past moment at which the application wrote, and to which a backup leads.
    pub fn moment(&mut self, pick: u64) -> Done<u64> {
        let fit = |world: &Self| -> Vec<u64> {
            let (ledger, now_ms) = (world.application.ledger.lock(), unix_ms());
            let is_fit = |at_ms: &u64| {
                *at_ms + RIPE_MS < now_ms
                    && !world.unfit.iter().any(|(from, to)| (from..=to).contains(&at_ms))
            };
            let kept = ledger
                .writes
                .iter()
                .enumerate()
                .filter(|(number, _)| !ledger.lost.contains(number));
            let acknowledged = kept.filter(|(_, write)| write.kind == regent_checkers::Kind::Ok);
            acknowledged.map(|(_, write)| write.ended_ms).filter(is_fit).collect()
        };
        self.within(Duration::from_millis(3 * RIPE_MS), |world| !fit(world).is_empty())?;
        // A share of the life, so that a replay aims at about the same step.
        let all = fit(self);
        Ok(choose(&all, all.len() as u64 * (pick % 100) / 100).doing("find a moment")?)
    }
}

fn restore_line(world: &mut World, pick: u64) -> Done<(u64, String)> {
    let moment_ms = world.moment(pick)?;
    world.current.may_refuse = AMBIGUOUS;
    let to = jiff::Timestamp::from_millisecond(moment_ms as i64)?;
    Ok((moment_ms, format!("database restore {} --to {to} --reason life", world.service)))
}

fn version(world: &World) -> Option<u32> {
    let number: u32 =
        world.value(&world.primary().ok()?, "SHOW server_version_num")?.parse().ok()?;
    Some(number / 10_000)
}

/// The time of the stage `swap` of a cutover since `from_ms`, if one came so far.
fn swapped(world: &World, from_ms: u64) -> Done<Option<u64>> {
    let all = world.read(&format!("operations list {}", world.service))?;
    let stages = each(&all["operations"])
        .filter(|it| it["kind"] != "discard")
        .flat_map(|it| each(&it["history"]));
    let swaps =
        stages.filter(|stage| stage["phase"] == "swap").filter_map(|stage| stage["at_ms"].as_u64());
    Ok(swaps.max().filter(|at_ms| *at_ms >= from_ms))
}

/// Runs a cutover that returns to `to_ms`, or keeps all rows. The judge of the rows then sees its effect.
fn cut_over(world: &mut World, line: &str, to_ms: Option<u64>) -> Done {
    let (began_ms, before) = (unix_ms(), version(world));
    world.regent(line)?;
    let at_ms = swapped(world, began_ms)?
        .ok_or(Stop::Wrong("effect", "no cutover has reached its swap".into()))?;
    world.application.ledger.lock().rewinds.extend(to_ms.map(|to_ms| Rewind { at_ms, to_ms }));
    world.kept_ms = Some(at_ms - 1);
    if version(world) != before {
        // No backup of the other version leads to this data. The manual asks for one at once.
        world.unfit.push((at_ms, u64::MAX));
        return back_up(world, 0);
    }
    Ok(())
}

/// Takes a backup of any type. One `pick` in four also breaks a chain, which later restores, drills and
/// clones must then avoid.
pub fn back_up(world: &mut World, pick: u64) -> Done {
    let request = |world: &mut World, kind| {
        let said = world.regent(&format!("database backup {} --type {kind}", world.service))?;
        record_backup(world, &said)
    };
    match pick % 4 {
        0 => {
            let said = world.back_up()?;
            record_backup(world, &said).map(drop)
        }
        1 => request(world, "differential").map(drop),
        2 => request(world, "incremental").map(drop),
        _ => {
            // The first backup remains, so that every moment stays restorable.
            let [_, parent, child] = [
                request(world, "differential")?,
                request(world, "incremental")?,
                request(world, "incremental")?,
            ];
            break_chain(world, &parent, &child)
        }
    }
}

/// Checks that the repository has the backup that a command has reported, and returns its id.
fn record_backup(world: &mut World, said: &str) -> Done<String> {
    world.unfit.iter_mut().for_each(|(_, to_ms)| *to_ms = (*to_ms).min(unix_ms() + 2_000));
    let id = said
        .split_once("taken: ")
        .and_then(|(_, rest)| rest.split(' ').next())
        .doing("read the backup's id")?;
    let info = world.repository()?.join("backup/orders/backup.info");
    world.effect("the repository has the backup", |_| {
        std::fs::read_to_string(&info).is_ok_and(|it| it.contains(id))
    })?;
    Ok(id.to_owned())
}

fn break_chain(world: &mut World, parent: &str, child: &str) -> Done {
    world.story.note(&format!("the archive loses backup {parent}"));
    std::fs::remove_dir_all(world.repository()?.join("backup/orders").join(parent))?;
    let listed = world.read(&format!("database backup {} --list", world.service))?;
    if each(&listed).any(|it| it["backup"]["id"] == child) {
        return Err(Stop::Wrong("effect", format!("{child} is listed without its parent")));
    }
    Ok(())
}

pub fn restore(world: &mut World, pick: u64) -> Done {
    let (moment_ms, line) = restore_line(world, pick)?;
    cut_over(world, &format!("{line} --yes"), Some(moment_ms))
}

pub fn rehearse_restore(world: &mut World, pick: u64) -> Done {
    let (_, line) = restore_line(world, pick)?;
    world.regent(&format!("{line} --rehearse")).map(drop)
}

pub fn abort_restore(world: &mut World, pick: u64) -> Done {
    let ((moment_ms, line), began_ms) = (restore_line(world, pick)?, unix_ms());
    world.regent(&format!("{line} --yes --no-wait"))?;
    world.pass(Duration::from_millis(pick % 3_000))?;
    let aborted =
        world.run(None, &format!("database abort {} --reason life", world.service))?.code == 0;
    world.run(None, &format!("database show {} --wait", world.service))?;
    match swapped(world, began_ms)? {
        Some(_) if aborted => {
            Err(Stop::Wrong("effect", "an aborted restore has replaced the data".into()))
        }
        Some(at_ms) => {
            world.application.ledger.lock().rewinds.push(Rewind { at_ms, to_ms: moment_ms });
            world.kept_ms = Some(at_ms - 1);
            Ok(())
        }
        None => Ok(()),
    }
}

pub fn drill(world: &mut World, _: u64) -> Done {
    let (databases, primary) = (world.stage.databases(), world.primary()?);
    if world.unfit.iter().any(|(_, to_ms)| *to_ms == u64::MAX) {
        return Err(Stop::Skipped("no backup has followed the change of the version"));
    }
    let now = version(world);
    let bin_dir =
        databases.later_bin_dir.filter(|dir| major(dir).ok() == now).unwrap_or(databases.bin_dir);
    let archive = databases.archive_dir.doing("find the archive")?.display().to_string();
    let newest = world.rows(&primary, 0)?.pop_last().doing("find a row")?;
    world.archive_all()?;
    let recipes = format!(
        "[life]\nprogram = ['{archive}/pgbackrest', '--config={archive}/pgbackrest.conf']\n\
         dir = '{archive}'\nbin_dir = '{}'\nrun_as = 'postgres'\n\
         checks = [{{ database = 'app', sql = 'SELECT count(*) = 1 FROM ledger WHERE n = {newest}' }}]",
        bin_dir.display()
    );
    let plan = format!(
        "name = 'restore-{}'\nservice = '{}'\ntargets = {{ rto_ms = 600000, rpo_ms = 600000 }}\n\
         steps = [{{ do = 'restore', recipe = 'life' }}]",
        unix_ms(),
        world.service
    );
    std::fs::write(world.stage.base.join("recipes.toml"), recipes)?;
    std::fs::write(world.stage.base.join("drill.toml"), plan)?;
    world.regent("drill run drill.toml --recipes recipes.toml").map(drop)
}

pub fn back(world: &mut World, _: u64) -> Done {
    let kept_ms = world.kept_ms.ok_or(Stop::Skipped("no data is kept"))?;
    // A host that was added or replaced since has no kept data.
    world.current.may_refuse = &["no kept data", "no previous data", "keeps no data"];
    cut_over(world, &format!("database back {} --yes --reason life", world.service), Some(kept_ms))
}

pub fn discard(world: &mut World, _: u64) -> Done {
    world.kept_ms.ok_or(Stop::Skipped("no data is kept"))?;
    world.regent(&format!("database discard {} --yes --reason life", world.service))?;
    world.kept_ms = None;
    for name in world.members.clone() {
        let instance = world.instance(&name)?;
        let dirs = [instance.data_dir().join("regent.cutovers/pgsql_tmp"), instance.dir];
        let is_kept = |entry: std::fs::DirEntry| {
            entry.file_name().to_string_lossy().starts_with("data.before-")
        };
        let is_gone =
            |_: &World| !dirs.iter().flat_map(std::fs::read_dir).flatten().flatten().any(is_kept);
        world.effect(&format!("{name} keeps no former data"), is_gone)?;
    }
    Ok(())
}

pub fn verify(world: &mut World, pick: u64) -> Done {
    if world.shape.layout == Layout::Pair {
        return world.regent(&format!("verify {}", crate::stage::PAIR)).map(drop);
    }
    let is_deep = pick.is_multiple_of(2);
    if is_deep {
        let grant = "CREATE EXTENSION IF NOT EXISTS amcheck;
            GRANT EXECUTE ON FUNCTION bt_index_check(regclass, boolean), verify_heapam TO regent_rewind";
        world.sql(&world.primary()?, grant)?;
    }
    world
        .regent(&format!("verify {} {}", world.service, if is_deep { "--deep" } else { "" }))
        .map(drop)
}

fn upgrade_line(world: &World, way: &str) -> Done<(u32, String)> {
    let to = major(&world.stage.databases().later_bin_dir.doing("find the later programs")?)?;
    if version(world) == Some(to) {
        return Err(Stop::Skipped("the service has the later version"));
    }
    Ok((to, format!("database upgrade {} --to {to} --way {way} --reason life", world.service)))
}

pub fn upgrade(world: &mut World, way: &str) -> Done {
    let (to, line) = upgrade_line(world, way)?;
    let is_quiet = world.lasting.is_empty() && world.chore.is_none();
    cut_over(world, &format!("{line} --yes"), None)?;
    let shown = world.screen(&format!("database show {}", world.service))?;
    if is_quiet && shown.contains("cloned in the pause") {
        world.object("effect", format!("a sound standby has not linked its copy: {shown}"));
    }
    world.effect(&format!("the primary has version {to}"), |world| version(world) == Some(to))
}

pub fn rehearse_upgrade(world: &mut World, pick: u64) -> Done {
    let (to, line) =
        upgrade_line(world, if pick.is_multiple_of(2) { "logical" } else { "physical" })?;
    world.regent(&format!("{line} --rehearse"))?;
    world
        .effect("the primary has its old version", |world| version(world).is_some_and(|it| it < to))
}
