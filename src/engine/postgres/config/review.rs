//! Reviews the configuration that PostgreSQL reads only at a start, a reload or a login, so that
//! errors are reported before they cause an outage.
//!
//! The review does not change the running server. Settings are validated by PostgreSQL itself
//! ([`trial_start`](crate::postgres::config::trial_start)), and the remaining checks concern this
//! host's files, owners and addresses.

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
use crate::postgres::auth::{adopted_rules, passfile};
use crate::postgres::connection::link::SqlSession;
use crate::postgres::connection::{loopback, ping};
use crate::postgres::instance::{LastReview, Postgres};
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;

/// Interval after which the review is repeated even if no watched file has changed. Certificates
/// expire, and addresses and referenced files can change.
const REVIEW_INTERVAL: Duration = Duration::from_secs(300);
/// Shorter review interval while a setting is below the minimum that the WAL requires. Replay can
/// lower that minimum without changing any watched file.
const LOW_SETTINGS_REVIEW_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout for probing the local server, which should respond immediately.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for queries to the running server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the files whose change triggers a new review.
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

/// Returns the configuration problems of the data directory, or an empty review if it has no data
/// yet. A recent result is reused if nothing has changed, unless `anew` is true.
pub(crate) async fn review(pg: &Postgres, anew: bool) -> Result<ConfigReview, DiskError> {
    let mut last = pg.last_review.lock().await;
    let prints = pg.run_file_io(|options, _| {
        Ok(has_data(options)
            .then(|| watched_files(options).iter().map(|it| file_stamp(it)).collect::<Vec<_>>()))
    });
    let Some(prints) = prints.await? else { return Ok(ConfigReview::default()) };
    // Refresh the cached addresses of these host names, because a start listens on the last known
    // addresses.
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
    // Save the files only while the server runs. Otherwise the directory may belong to a different
    // cluster that the coordinators have rejected.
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

/// Runs the full review without caching. It writes nothing that an agent relies on, so it can be
/// used for a dry run.
pub(crate) async fn run_full_review(pg: &Postgres) -> Result<ConfigReview, DiskError> {
    let (options, programs) = (&*pg.options, pg.programs());
    let has_data = has_data(options);
    let by = Instant::now() + QUERY_TIMEOUT;
    let login = if has_data { Some(pg.monitor(by).await) } else { None };
    let mut review =
        ConfigReview { untested: programs.untested_version_warning(), ..ConfigReview::default() };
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
        // An unreadable file has already been reported as a fault.
        review.ignored = pg
            .run_file_io(|options, _| bypass::ignored_setting_messages(options))
            .await
            .unwrap_or_default();
        review.ignored.extend(adopted_rules::ignored_change_message(options));
    }
    check_listen_addresses(&mut review, options, link.as_deref()).await;
    check_socket_dir(&mut review, options);
    Ok(review)
}

/// Returns the faults in the agent's configuration that would keep a server from starting, streaming
/// or accepting logins once it is adopted. A missing passfile is not one, because the adoption
/// creates it or asks for it.
pub(crate) async fn adoption_faults(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<Vec<String>, DiskError> {
    let verdict = hba_rules::validate_rules(options, programs).await?;
    let mut review = ConfigReview::default();
    check_certificates(&mut review, options, &verdict);
    if options.passfile.metadata().is_ok_and(|it| it.len() > 0) {
        check_passfile(&mut review, options, programs);
    }
    check_listen_addresses(&mut review, options, None).await;
    check_socket_dir(&mut review, options);
    Ok([verdict.rejection_messages(), review.faults, review.client_lockouts].concat())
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

/// Checks that PostgreSQL accepts the certificate and key, that the CA file is usable, and that the
/// certificate is currently valid.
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

/// Checks the passfile's content, mode and owner. libpq ignores a passfile that others can read,
/// and warns only in the server's log.
fn check_passfile(
    review: &mut ConfigReview,
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) {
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

/// Reports another program that listens on the server's port. PostgreSQL writes its pid file before
/// it listens, so without that file any listener is another program.
async fn check_port(review: &mut ConfigReview, options: &PostgresOptions) {
    let is_down = || !options.data_dir.join("postmaster.pid").exists();
    if is_down()
        && let Err(error) = loopback::check_port_free(options).await
        && is_down()
    {
        review.faults.push(error.to_string());
    }
}

/// Reports listen addresses that do not work. PostgreSQL starts even if this host lacks one of the
/// addresses, but no client can reach it there.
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

/// Returns true if the server is running but does not listen on `address`. Whether it is running is
/// checked last, because it may just have stopped.
async fn is_not_listening(address: &str, link: &SqlSession) -> bool {
    let answer = timeout(PROBE_TIMEOUT, ping::check_responds(address)).await;
    let refused = |error: &std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    matches!(&answer, Ok(Err(error)) if refused(error))
        && link.row("run a test query", "SELECT 1", Instant::now() + PROBE_TIMEOUT).await.is_ok()
}

/// Checks that the socket directory exists, because the server would not start without it.
fn check_socket_dir(review: &mut ConfigReview, options: &PostgresOptions) {
    let Some(dir) = &options.socket_dir else { return };
    if !dir.is_dir() {
        let why = format!("postgres.socket_dir: {} is not a directory", dir.display());
        review.faults.push(why);
    }
}
