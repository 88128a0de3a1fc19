//! Actions of operators and clients, injected as faults so that they also occur at the worst
//! moment. The response to an action shows whether it took effect.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use regent_lab::databases::owned;
use serde_json::Value;

use super::Strike;
use super::strike::counted;
use crate::error::{Doing as _, Result, fail};
use crate::interrupt;
use crate::plan::Part;
use crate::stage::health::Answer;
use crate::stage::{PAIR, PARTITIONS, Stage, retry, soon};

const REASON: [&str; 2] = ["--reason", "jepsen"];
/// An operator tries to end a pause for this long, while other faults go on.
const RESUME: Duration = Duration::from_secs(100);
const SESSIONS: usize = 500;
const LOGIN: Duration = Duration::from_secs(3);

fn verb(strike: &Strike, words: &[&str]) -> Result<String> {
    strike.begin();
    let said = retry(strike.lasts, || strike.stage.verb(&[words, &REASON].concat()))?;
    Ok(format!(
        "`regent {}` has succeeded. {}",
        words.join(" "),
        said.lines().last().unwrap_or_default()
    ))
}

pub fn switch_over(strike: &Strike) -> Result<String> {
    verb(strike, &["switchover", strike.cast.service()])
}

/// The verb waits for the end of the failover, and that may need the end of other faults.
pub fn fail_over(strike: &Strike) -> Result<String> {
    verb(strike, &["failover", strike.cast.service(), "--yes"])
}

pub fn pause(strike: &Strike) -> Result<String> {
    let (stage, service) = (strike.stage, strike.cast.service());
    let paused = verb(strike, &["pause", service]);
    strike.hold();
    // A pause that got no answer may be in force too.
    stage.must(retry(RESUME, || {
        stage.verb(&[&["resume", service], &REASON[..]].concat()).or_else(|refused| {
            if refused.0.contains("not paused") { Ok(String::new()) } else { Err(refused) }
        })
    }));
    paused
}

pub fn approve(strike: &Strike) -> Result<String> {
    let mut left_open = None;
    let granted = retry(strike.lasts, || match strike.stage.approve()? {
        Answer::Granted(question) => Ok(format!("granted: {question}")),
        Answer::LeftOpen(question) => fail(left_open.insert(question).clone()),
    });
    strike.begin();
    let left_open = left_open.map(|it| format!("left open, because the old primary runs: {it}"));
    granted.or_else(|error| left_open.ok_or(error))
}

pub fn hand_over(strike: &Strike) -> Result<String> {
    let stage = strike.stage;
    let client = stage.client(&stage.lab().endpoints(), LOGIN)?;
    let pair = stage.runtime.block_on(Stage::pair(&client))?;
    let partition =
        pair.partitions.get(rand::random_range(0..PARTITIONS.len())).doing("find a partition")?;
    let other =
        pair.sites.iter().find(|site| site.name != partition.owner).doing("find the other site")?;
    verb(
        strike,
        &["partitions", "move", &format!("{PAIR}/{}", partition.name), "--to", &other.name],
    )
}

pub fn drill(strike: &Strike, kills: bool) -> Result<String> {
    let (stage, name, service) =
        (strike.stage, strike.name.replace('_', "-"), strike.cast.service());
    let first = if kills { "kill" } else { "switchover" };
    let steps =
        format!(r#"[{{ do = "{first}" }}, {{ do = "stay", seconds = 1 }}, {{ do = "home" }}]"#);
    let file = stage.base.join(format!("{name}.toml"));
    std::fs::write(
        &file,
        format!("name = \"{name}\"\nservice = \"{service}\"\nsteps = {steps}\n"),
    )?;
    strike.begin();
    let output =
        stage.command(&["drill", "run", &file.display().to_string(), "-o", "json"]).output()?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    match report["outcome"].as_str() {
        None | Some("not-started") => fail(format!(
            "the drill has not started: {} {}",
            report["why"],
            String::from_utf8_lossy(&output.stderr)
        )),
        Some(outcome) => Ok(format!("the drill has run, with the outcome {outcome}")),
    }
}

/// More clients than the server has connections log in at once, and stay.
pub fn reconnect(strike: &Strike) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let databases = stage.databases();
    let (access, at) =
        (databases.direct_access(), databases.instances.iter().position(|one| one.id == machine));
    let at = at.doing("find the instance")?;
    strike.begin();
    let logins = stage
        .runtime
        .block_on(futures::future::join_all((0..SESSIONS).map(|_| access.connect_host(at, LOGIN))));
    strike.hold();
    let is_full = |error: &&regent_lab::writer::AccessError| error.to_string().contains("53300");
    counted(
        logins.iter().filter_map(|login| login.as_ref().err()).filter(is_full).count(),
        "logins refused",
    )
}

/// `pg_receivewal` runs on the machine, with Regent's role and the name of another instance.
pub fn foreign_receiver(strike: &Strike) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let (instance, databases) =
        (stage.instance(machine).doing("find the instance")?, stage.databases());
    let other = databases.instances.iter().find(|one| one.id != machine).doing("find a standby")?;
    let name = format!("{machine}-receiver");
    let dir = stage.base.join(&name);
    std::fs::create_dir_all(&dir)?;
    std::fs::File::options().create(true).append(true).open(stage.log(&name))?;
    let logs = strike.follow(std::slice::from_ref(&name));
    let server = format!(
        "host=127.0.0.1 port={} user=regent_replication passfile={} application_name={}",
        instance.port,
        instance.passfile().display(),
        other.id
    );
    let mut words =
        ["--synchronous", "--verbose", "-d", &server, "-D"].map(OsString::from).to_vec();
    words.push(dir.clone().into());
    let (lab, program) = (
        regent_lab::Lab { launcher: None, ..stage.lab() },
        databases.bin_dir.join("pg_receivewal"),
    );
    let receiver = lab.spawn_on_machine(machine, &program, &words, &stage.log(&name))?;
    strike.begin();
    strike.hold();
    stage.runtime.block_on(receiver.terminate(Duration::ZERO))?;
    std::fs::remove_dir_all(dir)?;
    logs.show(&["starting log streaming"])
}

pub fn start_by_hand(strike: &Strike, after_ms: u64) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let (instance, databases) =
        (stage.instance(machine).doing("find the instance")?, stage.databases());
    let reserved = stage.reserve(machine)?;
    stage.kill_all(machine)?;
    strike.begin();
    interrupt::sleep(Duration::from_millis(after_ms));
    let name = format!("{machine}-by-hand");
    std::fs::File::options().create(true).append(true).open(stage.log(&name))?;
    let logs = strike.follow(std::slice::from_ref(&name));
    let mut words = ["--reuid=postgres", "--regid=postgres", "--init-groups", "--reset-env"]
        .map(OsString::from)
        .to_vec();
    words.extend([
        databases.bin_dir.join("postgres").into(),
        "-D".into(),
        instance.data_dir().into(),
    ]);
    // Without any socket the server would end at once, and so a person would add one.
    words.extend(["-k".into(), instance.dir.clone().into()]);
    // The launcher would run the machine's own binary of Regent.
    let lab = regent_lab::Lab { launcher: None, ..stage.lab() };
    let server = lab.spawn_on_machine(machine, Path::new("setpriv"), &words, &stage.log(&name))?;
    strike.hold();
    owned::quit_postmasters(&lab, &instance);
    soon(LOGIN, || !server.is_alive() && stage.processes(machine, Part::Postgres).is_empty());
    stage.must(stage.kill_all(machine));
    drop(reserved);
    strike.start_again();
    logs.show(&["starting PostgreSQL"])
}
