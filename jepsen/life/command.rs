//! Runs commands as an operator would, and waits for their results. It also checks that a refused
//! command changes nothing, and that no operation stalls without reporting why.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use regent_checkers::ledger::Shown;
use serde_json::Value;

use super::world::{Done, Stop, TTL_MS, World, each};
use crate::error::{Doing as _, Result, fail};
use crate::interrupt;
use crate::plan::Part;
use crate::run::unix_ms;
use crate::stage::{retry, said};

/// After this time without progress an operation must name its cause. The suite then ends the conditions.
const STILL: Duration = Duration::from_secs(20);
/// After this time without progress and without a condition, an operation is stuck.
const STUCK: Duration = Duration::from_secs(60);
/// No command takes longer, whatever it prints.
const LONGEST: Duration = Duration::from_secs(180);
/// A standby may need so long to show what a command has waited for.
const AT_ONCE: Duration = Duration::from_secs(4);
const TEND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An answer of `status` that took longer has no sure time.
const PROMPT_MS: u64 = 500;
/// The lines that an operator sees of a command that waits.
const LAST_LINES: usize = 3;

/// How a command has ended.
pub struct Said {
    pub code: i32,
    /// Its standard output and its errors.
    pub text: String,
}

/// What a refusal must leave as it is.
struct Before {
    declaration: String,
    /// The newest operation, and the start of each postmaster.
    operation: u64,
    starts: Vec<Option<u64>>,
    primary: Option<u64>,
}

impl World<'_> {
    fn program(&self, host: Option<&str>, line: &str) -> Result<Command> {
        let lab = self.stage.lab();
        let mut command =
            Command::new(if host.is_some() { "ip".as_ref() } else { self.cli.as_path() });
        if let Some(machine) = host {
            command.args(["netns", "exec", &self.stage.network.namespace_of(machine)]);
            command
                .arg(std::env::current_exe()?)
                .arg("enter")
                .arg(self.stage.base.join("machines"));
            command.arg(machine).arg(&lab.binary);
        } else {
            let certificates = lab.certificates();
            command
                .env("REGENT_ENDPOINTS", lab.endpoints().join(","))
                .env("REGENT_CA", certificates.ca);
            command
                .env("REGENT_CERT", certificates.admin.cert)
                .env("REGENT_KEY", certificates.admin.key);
            command.envs(self.stage.login());
        }
        command.args(line.split_whitespace()).env_remove("REGENT_CONFIG").stdin(Stdio::null());
        command.current_dir(&self.stage.base);
        Ok(command)
    }

    /// What a command prints that changes nothing.
    pub fn screen(&self, line: &str) -> Result<String> {
        retry(AT_ONCE, || said(&mut self.program(None, line)?))
            .doing(format!("run `regent {line}`"))
    }

    /// The same as JSON.
    pub fn read(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.screen(&format!("{line} -o json"))?)?)
    }

    /// One try that waits briefly. The answer is `null` if the nodes give none.
    pub fn glance(&self, line: &str) -> Value {
        let command = self.program(None, &format!("{line} -o json --timeout 2s"));
        let output = command.and_then(|mut command| Ok(command.output()?.stdout));
        serde_json::from_slice(&output.unwrap_or_default()).unwrap_or_default()
    }

    /// The summary of the service in `status`.
    pub fn health(&self) -> Value {
        each(&self.glance("status")["health"])
            .find(|it| it["service"] == *self.service)
            .cloned()
            .unwrap_or_default()
    }

    /// Skips the step while the nodes lack this feature level.
    pub fn needs_level(&self, level: u64) -> Done {
        let has = self.read("status")?["feature_level"].as_u64() >= Some(level);
        if has { Ok(()) } else { Err(Stop::Skipped("the feature level is too low")) }
    }

    /// Runs a command that changes something, and stops the step if it is refused.
    pub fn regent(&mut self, line: &str) -> Done<String> {
        self.judged(None, line)
    }

    /// The same on a host, with that host's program.
    pub fn on_host(&mut self, machine: &str, line: &str) -> Done<String> {
        self.judged(Some(machine), line)
    }

    /// Runs a command that must be refused.
    pub fn refused(&mut self, line: &str) -> Done {
        match self.regent(line) {
            Err(Stop::Refused(_)) => Ok(()),
            Err(other) => Err(other),
            Ok(_) => Err(Stop::Wrong(
                "effect",
                format!("`regent {line}` must be refused, and exits with 0"),
            )),
        }
    }

    fn before(&self) -> Option<Before> {
        let shown = self.glance(&format!("services show {}", self.service));
        let operations = self.glance("operations list");
        // The third line of the lock file is the time of the start.
        let start = |name: &str| {
            if self.shape.is_valkey() {
                return self
                    .stage
                    .processes(name, Part::Postmaster)
                    .first()
                    .map(|it| it.pid.into());
            }
            let lock =
                fs::read_to_string(self.instance(name).ok()?.data_dir().join("postmaster.pid"));
            lock.ok()?.lines().nth(2)?.parse().ok()
        };
        shown["service"].is_object().then(|| Before {
            declaration: ["policy", "instances", "postgresql"]
                .map(|key| shown["service"][key].to_string())
                .concat(),
            operation: each(&operations["operations"])
                .filter_map(|it| it["id"].as_u64())
                .max()
                .unwrap_or(0),
            starts: self.sound().iter().map(|name| start(name)).collect(),
            primary: shown["role"]["holder"].as_str().and_then(start),
        })
    }

    fn judged(&mut self, host: Option<&str>, line: &str) -> Done<String> {
        let (before, count) = (self.before(), self.lasting.len());
        let Said { code, text } = self.run(host, line)?;
        if code == 0 {
            return Ok(text);
        }
        let last = last_lines(&text);
        if !(1..=2).contains(&code) {
            return Err(Stop::Wrong(
                "refusal",
                format!("`regent {line}` exits with {code}: {last}"),
            ));
        }
        if let (Some(before), Some(after)) = (before, self.before()) {
            // An operation that began and was aborted may have restarted a standby. An evacuation exits
            // with 1 after its moves, if something else still depends on the area.
            let has_stopped = |(old, new): (&Option<_>, &Option<_>)| old.is_some() && old != new;
            let has_restarted = if before.operation == after.operation {
                before.starts.iter().zip(&after.starts).any(has_stopped)
            } else {
                has_stopped((&before.primary, &after.primary)) && !line.starts_with("evacuate")
            };
            let is_quiet = host.is_none() && count == self.lasting.len();
            if before.declaration != after.declaration || is_quiet && has_restarted {
                self.object(
                    "refusal",
                    format!(
                        "`regent {line}` exits with {code}, and has {}: {last}",
                        if has_restarted { "stopped a server" } else { "changed the declaration" }
                    ),
                );
            }
        }
        Err(Stop::Refused(format!(
            "`regent {line}`: {}",
            text.split_whitespace().collect::<Vec<_>>().join(" ")
        )))
    }

    /// Runs a command to its end, whatever its exit code is.
    pub fn run(&mut self, host: Option<&str>, line: &str) -> Done<Said> {
        let path = self.stage.base.join("said.txt");
        let file = File::create(&path)?;
        self.story.note(&format!("{}$ regent {line}", host.unwrap_or_default()));
        let mut child = self.program(host, line)?.stdout(file.try_clone()?).stderr(file).spawn()?;
        let output = || String::from_utf8_lossy(&fs::read(&path).unwrap_or_default()).into_owned();
        let (began, mut changed, mut seen) = (Instant::now(), Instant::now(), BTreeSet::new());
        let mut operations = Value::Null;
        let ended = loop {
            if let Some(status) = child.try_wait()? {
                break Ok(status.code().unwrap_or(-1));
            }
            std::thread::sleep(POLL_INTERVAL.min(began.elapsed()));
            if began.elapsed() > TEND && self.tend()? {
                operations = self.glance("operations list")["operations"].take();
            }
            let phases = each(&operations).map(|it| format!("{} {}", it["id"], it["phase"]));
            // A counter of seconds is no progress. The database is too small to need another counter.
            let text = output().replace(|c: char| c.is_ascii_digit(), "");
            let now: BTreeSet<String> = text.lines().map(str::to_owned).chain(phases).collect();
            if now != seen {
                (seen, changed) = (now, Instant::now());
            }
            if changed.elapsed() > STUCK || began.elapsed() > LONGEST || interrupt::has_come() {
                let text = format!("`regent {line}` does not end: {}", last_lines(&output()));
                break Err(Stop::Wrong("still", text));
            }
            if changed.elapsed() > STILL && !(self.lasting.is_empty() && self.chore.is_none()) {
                let last = last_lines(&output());
                // A command on a host shows its progress only on a terminal.
                if host.is_none() && !self.names_cause(&last) {
                    self.object(
                        "still",
                        format!("`regent {line}` waits, and names no cause: {last}"),
                    );
                    self.keep_screens();
                }
                if let Err(stop) = self.relieve() {
                    break Err(stop);
                }
                changed = Instant::now();
            }
        };
        if ended.is_err() {
            child.kill()?;
            child.wait()?;
        }
        let text = output();
        self.story.note(&format!("{text}exit code {}", ended.as_ref().map_or(-1, |code| *code)));
        ended.map(|code| Said { code, text })
    }

    /// Runs a command at once, without a judge. It may run beside one that waits.
    pub fn aside(&self, line: &str) -> Result<String> {
        let done = said(&mut self.program(None, line)?);
        self.story
            .note(&format!("$ regent {line}\n{}", done.as_ref().unwrap_or_else(|error| &error.0)));
        done
    }

    /// Starts a command that runs until it is killed. Its output goes into the story.
    pub fn spawn(&self, line: &str) -> Result<Child> {
        self.story.note(&format!("$ regent {line} &"));
        let story = || self.story.file.try_clone();
        Ok(self.program(None, line)?.stdout(story()?).stderr(story()?).spawn()?)
    }

    /// Does once a second what units and operators do: it starts what has ended, and answers approval
    /// requests. It also keeps an answer of `status`. Returns whether the second was over.
    pub fn tend(&mut self) -> Result<bool> {
        if self.tended.elapsed() < TEND {
            return Ok(false);
        }
        let lab = self.stage.lab();
        let instances = self.stage.databases().instances.into_iter().map(|one| one.id);
        for machine in lab.nodes.iter().map(|node| node.machine_name()).chain(instances) {
            if !self.off.contains(&machine) && self.stage.first_process(&machine).is_none() {
                self.story.note(&format!("the unit of {machine} starts it again"));
                self.stage.start_anyway(&machine)?;
            }
        }
        let (asked_ms, health) = (unix_ms(), self.health());
        let word = |key: &str| health[key].as_str().unwrap_or_default().to_owned();
        if unix_ms() - asked_ms < PROMPT_MS {
            if health["writes"] == "down" {
                self.story
                    .note(&format!("status: down: {}", health["problems"][0]["what"]["text"]));
            }
            let (writes, primary, instances) =
                (word("writes"), word("primary"), self.members.clone());
            self.shown.push(Shown { at_ms: unix_ms(), writes, primary, instances });
        }
        if !self.current.answers && health["writes"] != "ok" {
            // The proof may arrive at any time.
            drop(self.waive_fence());
        }
        if !self.current.answers && health["problems"].to_string().contains("approval") {
            // A request may be withdrawn at any time.
            drop(self.approve(false));
        }
        self.tended = Instant::now();
        Ok(true)
    }

    /// The service, the number and the old primary of the newest open approval request.
    pub fn request(&self) -> Option<(String, Value, String)> {
        let open = self.glance("approvals list");
        let operation = each(&open["operations"]).next_back()?;
        let word = |key: &str| operation[key].as_str().unwrap_or_default().to_owned();
        Some((word("service"), operation["approval"].clone(), word("from")))
    }

    /// Approves the open request. A yes stands in for the proof of the fence only where the old primary is
    /// off.
    pub fn approve(&self, is_known_off: bool) -> Result<String> {
        let (service, approval, from) = self.request().doing("find an approval request")?;
        if service != self.service && !is_known_off {
            return fail("only a step gives a site up");
        }
        let is_off = is_known_off || self.stage.processes(&from, Part::Postgres).is_empty();
        let waives = is_known_off || approval["without_out"] == true;
        if waives && !is_off {
            return fail("the old primary still runs");
        }
        let flag = if waives { "--unproven-fence" } else { "" };
        self.aside(&format!("approve {service} {} --reason life {flag}", approval["id"]))
    }

    /// Repeats a granted approval with `--unproven-fence`, if its role change still waits for the proof of
    /// the fence and the old primary is off. Under the policy of a lab, a plain approval waives nothing.
    fn waive_fence(&self) -> Result {
        let open = self.glance(&format!("operations list {} --open", self.service));
        for operation in each(&open["operations"]).filter(|it| awaits_proof(it)) {
            let (approval, from) = (&operation["approval"], operation["from"].as_str());
            // The end of a lease or of a hold must get its chance to be the proof.
            let proof_ms = if self.shape.lease || self.shape.degrade { 2 * TTL_MS } else { 0 };
            let began_ms = operation["history"][0]["at_ms"].as_u64().doing("find a time")?;
            if began_ms + proof_ms <= unix_ms()
                && self.stage.processes(from.doing("find a primary")?, Part::Postgres).is_empty()
            {
                let (service, id) = (&self.service, &approval["id"]);
                self.aside(&format!("approve {service} {id} --reason life --unproven-fence"))?;
            }
        }
        Ok(())
    }

    /// Whether `holds` becomes true within this time.
    pub fn within(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Done<bool> {
        let began = Instant::now();
        while !holds(self) {
            if interrupt::has_come() {
                return Err(Stop::Broken(crate::error::Error("the run was interrupted".into())));
            }
            if began.elapsed() > limit {
                return Ok(false);
            }
            self.tend()?;
            // A look starts commands and logins, which take processor time from the service.
            std::thread::sleep((3 * POLL_INTERVAL).max(began.elapsed() / 10).min(TEND));
        }
        Ok(true)
    }

    /// Lets time pass.
    pub fn pass(&mut self, span: Duration) -> Done {
        self.within(span, |_| false).map(drop)
    }

    /// Judges that a command with exit code 0 has had this effect.
    pub fn effect(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Done {
        if self.within(AT_ONCE, holds)? {
            return Ok(());
        }
        Err(Stop::Wrong("effect", format!("after exit code 0 this is not so: {what}")))
    }

    /// Waits for work that no command waits for. A condition may hold it up, and is ended then.
    pub fn eventually(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Done {
        if self.within(STILL, &holds)? {
            return Ok(());
        }
        self.relieve()?;
        if self.within(STUCK, &holds)? {
            return Ok(());
        }
        Err(Stop::Wrong(
            "still",
            format!("after {} s this is not so: {what}", (STILL + STUCK).as_secs()),
        ))
    }

    /// Repeats a command that Regent refuses for a while, as an operator would.
    pub fn insist(&mut self, line: &str) -> Done {
        self.eventually(&format!("`regent {line}` succeeds"), |world| {
            world.aside(line).inspect_err(|_| std::thread::sleep(TEND)).is_ok()
        })
    }

    /// Writes the screens of the service into the story.
    pub fn keep_screens(&self) {
        for verb in ["status", "explain", "operations list", "services show"] {
            drop(self.aside(&format!("{verb} {} --timeout 3s", self.service)));
        }
        drop(self.aside("partitions list --timeout 3s"));
    }
}

/// Whether a role change has an approval that does not waive the fence, and no grant yet.
fn awaits_proof(operation: &Value) -> bool {
    let approval = &operation["approval"];
    (operation["kind"] == "failover" || operation["kind"] == "switchover")
        && operation["to"] == ""
        && approval["answer"]["granted"] == true
        && approval["without_out"] == false
}

fn last_lines(text: &str) -> String {
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(LAST_LINES)..].join(" / ")
}
