//! Everything that PostgreSQL reads only at a start, a reload or a login, looked at before that.
//!
//! Nothing here changes what runs: it reports. What can be judged by the server's own program is
//! ([`trial_start`](crate::postgres::config::trial_start)); the rest are facts of this host: files, owners,
//! addresses.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::net::TcpListener;
use tokio::time::{Instant, timeout};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::{bypass, host_files, standby_minimums, trial_start};
use crate::checks::ConfigReview;
use crate::error::{DiskError, SqlError};
use crate::postgres::auth::hba_rules::{self, AccessRuleVerdict};
use crate::postgres::auth::passfile;
use crate::postgres::connection::link::SqlSession;
use crate::postgres::connection::{loopback, ping};
use crate::postgres::instance::{LastReview, Postgres};
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::Programs;

/// How often to look again at what no file tells: the time, addresses, files that others name.
const REVIEW_INTERVAL: Duration = Duration::from_secs(300);
/// Replay lowers what the WAL demands, and changes none of those files.
const LOW_SETTINGS_REVIEW_INTERVAL: Duration = Duration::from_secs(15);
/// A server on this host answers at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Questions to the server that runs.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Files whose change is worth another look.
fn watched_files(options: &PostgresOptions) -> Vec<PathBuf> {
    let in_data = ["PG_VERSION", "postgresql.conf", "postgresql.auto.conf", "pg_ident.conf"];
    let mut files: Vec<_> = in_data.map(|name| options.data_dir.join(name)).into();
    files.push(options.data_dir.join("standby.signal"));
    files.extend([
        options.passfile.clone(),
        crate::postgres::config::declared_file::declared_settings_path(options),
    ]);
    if let Some(tls) = &options.tls {
        files.extend([tls.cert.clone(), tls.key.clone(), tls.ca.clone()]);
    }
    files
}

fn file_stamp(path: &Path) -> Option<(i64, i64, u64)> {
    let meta = std::fs::metadata(path).ok()?;
    Some((meta.ctime(), meta.ctime_nsec(), meta.ino()))
}

/// What is wrong with the configuration of a directory with data; without data nothing is wrong
/// yet. What has not changed is not looked at again, unless `anew`.
pub(crate) async fn review(pg: &Postgres, anew: bool) -> Result<ConfigReview, DiskError> {
    let mut last = pg.last_review.lock().await;
    let prints = pg.run_file_io(|options, _| {
        Ok(has_data(options)
            .then(|| watched_files(options).iter().map(|it| file_stamp(it)).collect::<Vec<_>>()))
    });
    let Some(prints) = prints.await? else { return Ok(ConfigReview::default()) };
    // A start listens at the last addresses of these names.
    for listen in pg.options.listen.iter().filter(|it| *it != "*") {
        regent_names::prefetch(&format!("{listen}:0"));
    }
    let runs = pg.monitor(Instant::now() + QUERY_TIMEOUT).await.is_ok();
    let is_known = !anew && last.files == prints && (last.server_responded || !runs);
    if runs {
        pg.refusals.test_replication_login(&pg.options, !is_known).await;
    }
    if let Some((at, found)) = last.found.as_ref().filter(|_| is_known)
        && at.elapsed()
            < if found.too_low_settings.is_empty() {
                REVIEW_INTERVAL
            } else {
                LOW_SETTINGS_REVIEW_INTERVAL
            }
    {
        return Ok(found.clone());
    }
    hba_rules::resolve_effective_rules(&pg.options, pg.programs()).await;
    let found = run_full_review(pg).await?;
    let by = Instant::now() + QUERY_TIMEOUT;
    // A directory whose server does not run may be of another system, which the nodes have refused.
    if runs
        && !found.is_config_rejected
        && let Err(error) = pg.modify_files(|o, programs| host_files::save(o, programs.owner)).await
    {
        tracing::warn!(
            %error,
            "cannot save a copy of this host's PostgreSQL configuration; its local settings would \
             be lost if this instance were cloned again"
        );
    }
    if !found.is_config_rejected
        && let Ok(link) = pg.monitor(by).await
        && let Err(error) =
            standby_minimums::save_last_good(&pg.options, pg.programs(), &link, by).await
    {
        tracing::debug!(
            %error,
            "cannot save the running settings as a fallback for the next start"
        );
    }
    *last = LastReview {
        files: prints,
        found: Some((Instant::now(), found.clone())),
        server_responded: runs,
    };
    Ok(found)
}

fn has_data(options: &PostgresOptions) -> bool {
    options.data_dir.join("PG_VERSION").is_file()
}

/// The whole review, now. It writes nothing that an agent relies on: it may be only a try.
pub(crate) async fn run_full_review(pg: &Postgres) -> Result<ConfigReview, DiskError> {
    let (options, programs) = (&*pg.options, pg.programs());
    let has_data = has_data(options);
    let by = Instant::now() + QUERY_TIMEOUT;
    let login = if has_data { Some(pg.monitor(by).await) } else { None };
    let mut review = ConfigReview { untested: programs.untested(), ..ConfigReview::default() };
    match &login {
        Some(Ok(_)) => {}
        Some(Err(error @ SqlError::OtherServer(_))) => review.faults.push(error.to_string()),
        _ => check_port(&mut review, options).await,
    }
    let link = login.and_then(Result::ok);
    if has_data {
        match standby_minimums::check_configured_values(options, programs, link.as_deref(), by)
            .await?
        {
            Ok(low) => review.too_low_settings = low,
            Err(why) => {
                review.is_config_rejected = true;
                let what = "PostgreSQL rejects its configuration, so no setting can be changed";
                review.faults.push(format!("{what}: {why}"));
            }
        }
    }
    if has_data
        && let Ok(Some(why)) =
            crate::postgres::config::libraries::startup_load_error(options, programs).await
    {
        review.faults.push(format!(
            "{why}; the next start will use the libraries of the last run \
            instead of the configured list"
        ));
    }
    let verdict = hba_rules::validate_rules(options, programs).await?;
    let is_on = |setting: Result<String, String>| setting.is_ok_and(|value| value == "on");
    let has_tls = options.tls.is_some()
        || !has_data
        || is_on(trial_start::configured_value(programs, &options.data_dir, None, "ssl").await?);
    check_access_rules(&mut review, options, &verdict, has_tls);
    check_certificates(&mut review, options, &verdict);
    if has_data {
        check_passfile(&mut review, options, programs);
        // A file that cannot be read is among the faults already.
        review.ignored = pg
            .run_file_io(|options, _| bypass::ignored_setting_messages(options))
            .await
            .unwrap_or_default();
    }
    check_listen_addresses(&mut review, options, link.as_deref()).await;
    check_socket_dir(&mut review, options);
    Ok(review)
}

fn check_access_rules(
    review: &mut ConfigReview,
    options: &PostgresOptions,
    verdict: &AccessRuleVerdict,
    has_tls: bool,
) {
    let refused = verdict.rejection_messages();
    if !refused.is_empty() && hba_rules::may_lock_out_clients(options) {
        let why = "clients cannot connect: the access rules are invalid, and there are no earlier \
            valid rules to fall back on";
        review.client_lockouts.push(why.to_owned());
    }
    if !refused.is_empty()
        && hba_rules::uses_fallback_rules(options)
        && !hba_rules::may_lock_out_clients(options)
    {
        let first = &refused[0];
        review.access.push(format!("{first}; the last valid rules stay in effect"));
        review.access.extend(refused.into_iter().skip(1));
    } else {
        review.access.extend(refused);
    }
    if !has_tls {
        review.access.extend(verdict.unmatched_rule_messages());
    }
    review.access.extend(verdict.maps.iter().map(|why| format!("pg_ident.conf: {why}")));
}

/// Certificate and key as the server reads them, the authorities as its clients do, and the time.
fn check_certificates(
    review: &mut ConfigReview,
    options: &PostgresOptions,
    verdict: &AccessRuleVerdict,
) {
    let Some(files) = &options.tls else { return };
    review.faults.extend(verdict.tls.iter().map(|why| format!("postgres.tls: {why}")));
    if let Err(error) = files.connector() {
        review.faults.push(format!("postgres.tls.ca: {error}"));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let certificates = CertificateDer::pem_file_iter(&files.cert).into_iter().flatten().flatten();
    for certificate in certificates {
        let Ok((_, read)) = x509_parser::parse_x509_certificate(&certificate) else { continue };
        let valid = read.validity();
        if now > valid.not_after.timestamp() || now < valid.not_before.timestamp() {
            let (from, to) = (valid.not_before, valid.not_after);
            let path = files.cert.display();
            let why =
                format!("{path} is valid only from {from} to {to}, so other instances reject it");
            review.faults.push(format!("postgres.tls.cert: {why}"));
        }
    }
}

/// libpq ignores a passfile that others may read, and says so in the server's log alone.
fn check_passfile(review: &mut ConfigReview, options: &PostgresOptions, programs: &Programs) {
    let path = &options.passfile;
    let mut fault = |why: String| review.faults.push(format!("postgres.passfile: {why}"));
    if matches!(path.try_exists(), Ok(false)) {
        let fix = "copy it from another host; on the first host, `regent agent init` or `adopt` \
            creates it";
        return fault(format!("{} does not exist: {fix}", path.display()));
    }
    for role in [AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE] {
        if let Err(error) = passfile::password(path, role) {
            return fault(error.to_string());
        }
    }
    let Ok(meta) = std::fs::metadata(path) else { return };
    let uid = programs.owner.map_or_else(|| rustix::process::geteuid().as_raw(), |(uid, _)| uid);
    if meta.mode() & 0o077 != 0 {
        let mode = meta.mode() & 0o777;
        fault(format!("{} has mode {mode:o} and is ignored: it must be 600", path.display()));
    } else if meta.uid() != uid {
        fault(format!("{} belongs to user {}, not {uid}", path.display(), meta.uid()));
    }
}

/// A server writes its pid file before it listens. So without that file, a listener is another program.
async fn check_port(review: &mut ConfigReview, options: &PostgresOptions) {
    let is_down = || !options.data_dir.join("postmaster.pid").exists();
    if is_down()
        && let Err(error) = loopback::check_port_free(options).await
        && is_down()
    {
        review.faults.push(error.to_string());
    }
}

/// Finds listen addresses that do not work. The server starts without an address that this host
/// does not have, and no client can reach the server there.
async fn check_listen_addresses(
    review: &mut ConfigReview,
    options: &PostgresOptions,
    link: Option<&SqlSession>,
) {
    for listen in options.listen.iter().filter(|it| *it != "*") {
        let found: Vec<SocketAddr> = match regent_names::resolve(listen).await {
            Ok(found) => found.into_iter().map(|address| (address, 0).into()).collect(),
            Err(error) => {
                let why =
                    format!("postgres.listen_host: cannot resolve {listen} on this host: {error}");
                review.client_lockouts.push(why);
                continue;
            }
        };
        for address in found {
            if let Err(error) = TcpListener::bind(address).await
                && error.kind() == ErrorKind::AddrNotAvailable
            {
                let why = format!("postgres.listen_host: this host has no address {listen}");
                review.client_lockouts.push(why);
                continue;
            }
            if let Some(link) = link.filter(|_| !address.ip().is_unspecified()) {
                let at = SocketAddr::new(address.ip(), options.port).to_string();
                if is_not_listening(&at, link).await {
                    let why = format!("PostgreSQL is not listening on {at}: restart it");
                    review.client_lockouts.push(why);
                }
            }
        }
    }
}

/// Whether the server runs, but does not listen there. The server may have stopped, so whether it
/// runs is asked last.
async fn is_not_listening(address: &str, link: &SqlSession) -> bool {
    let answer = timeout(PROBE_TIMEOUT, ping::check_responds(address)).await;
    let refused = |error: &std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    matches!(&answer, Ok(Err(error)) if refused(error))
        && link.row("run a test query", "SELECT 1", Instant::now() + PROBE_TIMEOUT).await.is_ok()
}

/// A server with a socket directory that it cannot use does not start.
fn check_socket_dir(review: &mut ConfigReview, options: &PostgresOptions) {
    let Some(dir) = &options.socket_dir else { return };
    if !dir.is_dir() {
        let why = format!("postgres.socket_dir: {} is not a directory", dir.display());
        review.faults.push(why);
    }
}
