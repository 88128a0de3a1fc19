//! Validates `pg_hba.conf` rules, TLS certificates and parameters by briefly starting PostgreSQL in
//! a temporary directory.
//!
//! A parser of our own would reject syntax that the next version allows. The directory holds only a
//! control file, so PostgreSQL loads the certificates, rules and user name maps, and then exits
//! because there is no WAL. It listens only on a socket inside that directory and never touches the
//! real data. A trial takes about 30 ms.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::spec::Parameters;

use super::quoting::quote;
use crate::error::DiskError;
use crate::postgres::auth::ssl::PostgresTlsFiles;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::FileOwner;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::task::run_blocking;

/// Time limit for a trial. PostgreSQL normally exits within milliseconds.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for `initdb`, which a trial needs when the instance has no data yet.
const INITDB_TIMEOUT: Duration = Duration::from_secs(60);
/// The directories that a server needs before it reads the rules. `pg_wal` is left out, so the
/// server ends after that.
const REQUIRED_DIRS: [&str; 16] = [
    "global",
    "base",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_multixact/members",
    "pg_multixact/offsets",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_twophase",
    "pg_xact",
];
/// Maximum length of a socket's directory: the limit of 107 bytes for a socket path, minus the
/// socket's name.
const MAX_DIR_BYTES: usize = 80;

/// Minimal process limits, which suffice for loading the rules.
const MINIMAL_LIMITS: [(&str, &str); 3] =
    [("max_connections", "5"), ("max_worker_processes", "0"), ("max_wal_senders", "0")];
/// Minimal memory settings, because the real instance may be running and using the host's memory.
const MINIMAL_MEMORY: [(&str, &str); 2] = [("shared_buffers", "16"), ("huge_pages", "off")];
/// Settings that disable TCP and send the log to standard error, in English.
const LOG_SETTINGS: [(&str, &str); 6] = [
    ("listen_addresses", ""),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
    ("log_line_prefix", ""),
    ("log_min_messages", "warning"),
    ("lc_messages", "C"),
];

/// One message in PostgreSQL's log, with its `HINT` and `CONTEXT` lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogMessage {
    pub level: String,
    pub text: String,
    pub hint: String,
    pub context: String,
}

impl LogMessage {
    fn text_with_hint(&self) -> String {
        match self.hint.as_str() {
            "" => self.text.clone(),
            hint => format!("{} ({hint})", self.text),
        }
    }
}

/// The problems that a trial start found in the `pg_hba.conf` rules, user name maps and TLS files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrialFindings {
    /// Rules that would prevent a start, as line number and reason. The number is 0 if PostgreSQL
    /// does not report a line.
    pub rejected_rules: Vec<(usize, String)>,
    /// Rules that PostgreSQL accepts but that can never match, as line number and reason.
    pub unmatchable_rules: Vec<(usize, String)>,
    /// Errors in the user name maps (`pg_ident.conf`).
    pub map_errors: Vec<String>,
    /// PostgreSQL's reason for rejecting the TLS certificate or key, if it did.
    pub tls_error: Option<String>,
}

pub(crate) fn parse_log(log: &str) -> Vec<LogMessage> {
    let mut found: Vec<LogMessage> = Vec::new();
    for line in log.lines() {
        let Some((before, text)) = line.split_once(":  ") else { continue };
        let level = before.rsplit(' ').next().unwrap_or_default();
        match (level, found.last_mut()) {
            ("HINT", Some(last)) => last.hint = text.to_owned(),
            ("CONTEXT", Some(last)) => last.context = text.to_owned(),
            ("DETAIL" | "STATEMENT" | "LOCATION", _) => {}
            _ => found.push(LogMessage {
                level: level.to_owned(),
                text: text.to_owned(),
                ..LogMessage::default()
            }),
        }
    }
    found
}

/// A temporary file or directory that is removed on drop.
struct TempPath(PathBuf);

impl Drop for TempPath {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0).or_else(|_| fs::remove_dir_all(&self.0));
    }
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Io { what, path, source }
}

fn set_owner(path: &Path, owner: FileOwner) -> Result<(), DiskError> {
    let Some((uid, gid)) = owner else { return Ok(()) };
    std::os::unix::fs::chown(path, Some(uid), Some(gid))
        .map_err(io_error("change the owner of", path))
}

fn make_dir(path: &Path, owner: FileOwner) -> Result<(), DiskError> {
    fs::DirBuilder::new().mode(0o700).create(path).map_err(io_error("create", path))?;
    set_owner(path, owner)
}

/// Creates a new file. Fails if another process has put a file or a symbolic link there, so it
/// never follows a link or overwrites a file.
fn create_file(path: &Path, text: &[u8], owner: FileOwner) -> Result<(), DiskError> {
    let make = || {
        let mut file =
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        if let Some((uid, gid)) = owner {
            std::os::unix::fs::fchown(&file, Some(uid), Some(gid))?;
        }
        file.write_all(text)
    };
    make().map_err(io_error("write", path))
}

/// Creates a directory with a copy of the control file, in which PostgreSQL gets far enough to load
/// its rules. The flag is false if there was no control file to copy.
fn create_trial_dir(
    data_dir: &Path,
    programs: &PostgresPrograms,
) -> Result<(TempPath, bool), DiskError> {
    let temp = std::env::temp_dir();
    let temp = if temp.as_os_str().len() > MAX_DIR_BYTES - 30 { "/tmp".into() } else { temp };
    let dir = temp.join(format!("regent-{:016x}", rand::random::<u64>()));
    let owner = programs.owner;
    make_dir(&dir, owner)?;
    let scratch = TempPath(dir.clone());
    create_file(&dir.join("postgresql.conf"), b"", owner)?;
    let Ok(control) = fs::read(data_dir.join("global/pg_control")) else {
        return Ok((scratch, false));
    };
    for name in REQUIRED_DIRS {
        make_dir(&dir.join(name), owner)?;
    }
    create_file(&dir.join("global/pg_control"), &control, owner)?;
    create_file(&dir.join("PG_VERSION"), format!("{}\n", programs.version).as_bytes(), owner)?;
    Ok((scratch, true))
}

/// Runs `initdb` in the trial directory, for an instance that has no data yet. This takes about a
/// second.
async fn init_trial_cluster(dir: &Path, programs: &PostgresPrograms) -> Result<(), DiskError> {
    let args = ["-N", "-A", "reject", "--locale=C", "-D"].map(OsStr::new);
    let args = [&args[..], &[dir.as_os_str()]].concat();
    let ended = programs.run("initdb", &args, &[], "", INITDB_TIMEOUT).await?;
    if !ended.ok {
        return Err(ended.failure("initdb"));
    }
    fs::remove_dir_all(dir.join("pg_wal")).map_err(io_error("remove", dir))
}

/// Chooses the path of the trial's rules file. Rules that refer to other files go into the data
/// directory, because PostgreSQL looks for those files next to the rules.
fn rules_path(
    options: &PostgresOptions,
    scratch: &Path,
    rules: &str,
) -> (PathBuf, Option<TempPath>) {
    let names_files = rules.contains('@') || rules.contains("include");
    if names_files && options.data_dir.join("PG_VERSION").is_file() {
        let name = format!("regent.hba.check-{:08x}", rand::random::<u32>());
        let path = options.data_dir.join(name);
        return (path.clone(), Some(TempPath(path)));
    }
    (scratch.join("rules"), None)
}

/// Has PostgreSQL load `rules`, the TLS certificate and key, and `own_maps` (or else the data
/// directory's user name maps).
///
/// # Errors
/// Fails if the trial cannot be run, or if its log does not show whether the rules are valid.
pub(crate) async fn validate_access_rules(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    rules: &str,
    own_maps: Option<String>,
) -> Result<TrialFindings, DiskError> {
    let (data_dir, known) = (options.data_dir.clone(), programs.clone());
    let (scratch, is_laid) = run_blocking(move || create_trial_dir(&data_dir, &known)).await?;
    if !is_laid {
        let dir = scratch.0.join("postgresql.conf");
        fs::remove_file(&dir).map_err(io_error("remove", &dir))?;
        init_trial_cluster(&scratch.0, programs).await?;
    }
    let (o, text, dir, owner) =
        (options.clone(), rules.to_owned(), scratch.0.clone(), programs.owner);
    let (path, maps, _removed) = run_blocking(move || {
        let (path, removed) = rules_path(&o, &dir, &text);
        create_file(&path, text.as_bytes(), owner)?;
        let maps = o.data_dir.join("pg_ident.conf");
        if maps.is_file() && own_maps.is_none() {
            return Ok((path, maps, removed));
        }
        let maps = dir.join("maps");
        create_file(&maps, own_maps.unwrap_or_default().as_bytes(), owner)?;
        Ok((path, maps, removed))
    })
    .await?;
    let mut tls_error = None;
    if let Some(files) = &options.tls {
        let log = run(programs, &scratch.0, &path, &maps, Some(files)).await?;
        match parse_findings(&log, &path, &maps) {
            Some(judgement) => return Ok(judgement),
            None => tls_error = Some(first_fatal_message(&log)),
        }
    }
    let log = run(programs, &scratch.0, &path, &maps, None).await?;
    let judgement = parse_findings(&log, &path, &maps).ok_or_else(|| DiskError::Program {
        program: "postgres".to_owned(),
        status: "a test start did not show whether the pg_hba.conf rules are valid".to_owned(),
        last_lines: first_fatal_message(&log),
    })?;
    Ok(TrialFindings { tls_error, ..judgement })
}

/// Checks whether PostgreSQL starts with these parameters. The inner error is the reason why not.
/// If the instance has no data, only the names and the individual values are checked.
///
/// # Errors
/// Fails if the trial cannot be run.
pub(crate) async fn validate_parameters(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    parameters: &Parameters,
) -> Result<Result<(), String>, DiskError> {
    try_parameters(options, programs, parameters, &MINIMAL_MEMORY).await
}

/// Returns the reason why PostgreSQL could not allocate its shared memory, if the configured memory
/// settings differ from those in use. `running` holds the running server's values of
/// `shared_buffers` and `huge_pages`, in that order. That server keeps its own memory during the
/// trial.
///
/// # Errors
/// Fails if the trial cannot be run.
pub(crate) async fn memory_allocation_error(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    running: [String; 2],
) -> Result<Option<String>, DiskError> {
    let (mut asked, mut differs) = (Parameters::new(), false);
    for ((key, _), now) in MINIMAL_MEMORY.into_iter().zip(running) {
        // An invalid configuration does not matter here, because a real start would not use it.
        let Ok(then) = configured_value(programs, &options.data_dir, None, key).await? else {
            return Ok(None);
        };
        differs |= then != now;
        asked.insert(key.to_owned(), then);
    }
    Ok(if differs { try_parameters(options, programs, &asked, &[]).await?.err() } else { None })
}

async fn try_parameters(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    parameters: &Parameters,
    memory: &[(&str, &str)],
) -> Result<Result<(), String>, DiskError> {
    let (data_dir, known) = (options.data_dir.clone(), programs.clone());
    let (scratch, is_laid) = run_blocking(move || create_trial_dir(&data_dir, &known)).await?;
    let dir = &scratch.0;
    // The values go into a file, because they may hold secrets and every user of the host can read
    // arguments. `include` keys are passed as arguments, where PostgreSQL rejects them. In a file
    // they would include other files.
    let (directives, values): (Vec<_>, Vec<_>) =
        parameters.iter().partition(|(key, _)| key.starts_with("include"));
    let text: String =
        values.iter().map(|(key, value)| format!("{key} = {}\n", quote(value))).collect();
    let (file, owner) = (dir.join("declared.conf"), programs.owner);
    let mut settings: Vec<(&str, OsString)> =
        directives.iter().map(|(key, _)| (key.as_str(), "".into())).collect();
    settings.push(("config_file", file.clone().into()));
    run_blocking(move || create_file(&file, text.as_bytes(), owner)).await?;
    let said = if is_laid {
        settings
            .extend(memory.iter().chain(&LOG_SETTINGS).map(|&(key, value)| (key, value.into())));
        settings.push(("unix_socket_directories", dir.into()));
        let rules = dir.join("pg_hba.conf");
        run_blocking(move || create_file(&rules, b"local all all reject\n", owner)).await?;
        let ended = programs
            .run("postgres", &as_os_strs(&server_args(dir, &settings)), &[], "", TRIAL_TIMEOUT)
            .await?;
        if parse_log(&ended.stderr).iter().any(shows_config_loaded) {
            return Ok(Ok(()));
        }
        ended.stderr
    } else {
        let question = ["-C", "port"].map(OsString::from);
        let args = [&question[..], &server_args(dir, &settings)].concat();
        let ended = programs.run("postgres", &as_os_strs(&args), &[], "", TRIAL_TIMEOUT).await?;
        if ended.ok {
            return Ok(Ok(()));
        }
        ended.stderr
    };
    let all = parse_log(&said);
    // PostgreSQL reports conflicting settings before logging starts, so that message has no log
    // level.
    let plain = || said.lines().last().unwrap_or_default().trim_start_matches("postgres: ");
    // For an error in the file, the message before the `FATAL` one gives the cause.
    let fatal = all.iter().position(|line| line.level == "FATAL");
    let cause =
        |at: usize| if all[at].text.contains("declared.conf") { at.saturating_sub(1) } else { at };
    let why = fatal.map_or_else(|| plain().to_owned(), |at| all[cause(at)].text_with_hint());
    Ok(Err(why.split(" in file \"").next().unwrap_or_default().to_owned()))
}

/// True if the message shows that PostgreSQL loaded its whole configuration and then found no WAL.
fn shows_config_loaded(line: &LogMessage) -> bool {
    line.text.contains("pg_wal") || line.text.contains("database system was")
}

/// Builds the command line for a server in `dir` with these settings.
fn server_args(dir: &Path, settings: &[(&str, OsString)]) -> Vec<OsString> {
    let mut args: Vec<OsString> = vec!["-D".into(), dir.into()];
    for (key, value) in settings {
        let mut word = OsString::from(format!("{key}="));
        word.push(value);
        args.extend(["-c".into(), word]);
    }
    args
}

fn as_os_strs(words: &[OsString]) -> Vec<&OsStr> {
    words.iter().map(OsString::as_os_str).collect()
}

/// Returns the first `FATAL` message of the log, or else its last line.
fn first_fatal_message(log: &str) -> String {
    let fatal = parse_log(log).into_iter().find(|line| line.level == "FATAL");
    fatal.map_or_else(|| log.lines().last().unwrap_or_default().to_owned(), |line| line.text)
}

async fn run(
    programs: &PostgresPrograms,
    dir: &Path,
    rules: &Path,
    maps: &Path,
    tls: Option<&PostgresTlsFiles>,
) -> Result<String, DiskError> {
    let mut settings: Vec<(&str, OsString)> = MINIMAL_LIMITS
        .iter()
        .chain(&MINIMAL_MEMORY)
        .chain(&LOG_SETTINGS)
        .map(|&(key, value)| (key, value.into()))
        .collect();
    settings.extend([
        ("unix_socket_directories", dir.into()),
        ("hba_file", rules.into()),
        ("ident_file", maps.into()),
    ]);
    if let Some(files) = tls {
        settings.extend([
            ("ssl", "on".into()),
            ("ssl_cert_file", files.cert.clone().into()),
            ("ssl_key_file", files.key.clone().into()),
        ]);
    }
    Ok(programs
        .run("postgres", &as_os_strs(&server_args(dir, &settings)), &[], "", TRIAL_TIMEOUT)
        .await?
        .stderr)
}

/// Extracts the findings from a trial's log. Returns `None` if the server exited before it read its
/// rules.
fn parse_findings(log: &str, rules: &Path, maps: &Path) -> Option<TrialFindings> {
    let all = parse_log(log);
    let (rules, maps) = (rules.display().to_string(), maps.display().to_string());
    // A failure to load a certificate also begins with "could not load", so the file name is
    // compared.
    let is_refused = |line: &LogMessage| {
        let what = line.text.strip_prefix("could not load ").filter(|_| line.level == "FATAL");
        what.is_some_and(|what| what == "pg_hba.conf" || what == rules)
    };
    let refused = all.iter().any(is_refused);
    if !refused && !all.iter().any(shows_config_loaded) {
        return None;
    }
    let mut judgement = TrialFindings::default();
    for line in all.iter().filter(|line| line.level == "LOG") {
        let said = line.text_with_hint();
        let number = line_number(&line.context);
        if line.context.contains(&maps) || line.text.contains(&maps) {
            let at = number.map_or_else(String::new, |number| format!("line {number}: "));
            judgement.map_errors.push(format!("{at}{said}"));
        } else if line.context.contains(&rules) {
            let number = number.unwrap_or(0);
            // PostgreSQL skips a rule that cannot match, but logs it in the same form as an error.
            let idle = line.text.contains("record cannot match");
            if idle { &mut judgement.unmatchable_rules } else { &mut judgement.rejected_rules }
                .push((number, said));
        } else if line.text.contains("authentication file") {
            judgement.rejected_rules.push((0, said));
        } else if !refused && line.text.starts_with("invalid regular expression") {
            // Below version 16 this message has no location. The rules were accepted, so the error
            // is in a user name map.
            judgement.map_errors.push(said);
        }
    }
    if refused && judgement.rejected_rules.is_empty() {
        judgement.rejected_rules.push((0, "PostgreSQL cannot load the rules".to_owned()));
    }
    Some(judgement)
}

/// Extracts the line number from a context such as `line 3 of configuration file "..."`.
fn line_number(context: &str) -> Option<usize> {
    context.strip_prefix("line ")?.split(' ').next()?.parse().ok()
}

/// Returns the value of `key` according to `postgresql.conf` and its includes, or according to
/// `config` if given. The inner error is PostgreSQL's reason for rejecting the configuration.
///
/// # Errors
/// Fails if `postgres` cannot be run.
pub(crate) async fn configured_value(
    programs: &PostgresPrograms,
    data_dir: &Path,
    config: Option<&Path>,
    key: &str,
) -> Result<Result<String, String>, DiskError> {
    let mut args: Vec<OsString> = vec!["-C".into(), key.into(), "-D".into(), data_dir.into()];
    if let Some(config) = config {
        let mut word = OsString::from("config_file=");
        word.push(config);
        args.extend(["-c".into(), word]);
    }
    let ended = programs.run("postgres", &as_os_strs(&args), &[], "", TRIAL_TIMEOUT).await?;
    if ended.ok {
        return Ok(Ok(ended.stdout.trim().to_owned()));
    }
    let all = parse_log(&ended.stderr);
    let why = all.first().map_or_else(|| ended.stderr.trim().to_owned(), |line| line.text.clone());
    Ok(Err(why))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn judged(log: &str) -> Option<TrialFindings> {
        parse_findings(log, Path::new("/s/rules"), Path::new("/d/pg_ident.conf"))
    }

    #[test]
    fn the_log_of_each_version_says_which_rule_is_refused_and_which_is_idle() {
        let log = "LOG:  invalid CIDR mask in address \"10.0.0.0/33\"\n\
            CONTEXT:  line 2 of configuration file \"/s/rules\"\n\
            LOG:  hostssl record cannot match because SSL is disabled\n\
            HINT:  Set ssl = on in postgresql.conf.\n\
            CONTEXT:  line 3 of configuration file \"/s/rules\"\n";
        for fatal in ["FATAL:  could not load pg_hba.conf\n", "FATAL:  could not load /s/rules\n"] {
            let judged = judged(&format!("{log}{fatal}")).unwrap();
            let mask = "invalid CIDR mask in address \"10.0.0.0/33\"".to_owned();
            assert_eq!(judged.rejected_rules, [(2, mask)]);
            assert_eq!((judged.unmatchable_rules[0].0, judged.unmatchable_rules.len()), (3, 1));
        }
        let old = "LOG:  could not open secondary authentication file \"@adm\" as \"/s/adm\": No such\n\
            FATAL:  could not load pg_hba.conf\n";
        assert_eq!(judged(old).unwrap().rejected_rules[0].0, 0);
    }

    #[test]
    fn ident_maps_are_distinguished_from_hba_rules_and_a_start_that_read_neither_is_silent() {
        let end = "FATAL:  required WAL directory \"pg_wal\" does not exist\n";
        let old = "LOG:  missing entry in file \"/d/pg_ident.conf\" at end of line 1\n\
            LOG:  invalid regular expression \"^(x\": parentheses () not balanced\n";
        assert_eq!(judged(&format!("{old}{end}")).unwrap().map_errors.len(), 2);
        let new = "LOG:  missing entry at end of line\n\
            CONTEXT:  line 4 of configuration file \"/d/pg_ident.conf\"\n";
        let maps = judged(&format!("{new}{end}")).unwrap().map_errors;
        assert_eq!(maps, ["line 4: missing entry at end of line"]);
        assert_eq!(judged(end), Some(TrialFindings::default()));
        for tls in [
            "private key file \"/k\" has group or world access",
            "could not load server \
            certificate file \"/c\": No such file or directory",
        ] {
            assert_eq!(judged(&format!("FATAL:  {tls}\n")), None);
        }
    }
}
