//! Creates and starts the databases of a lab whose coordinators are already running.

use std::ffi::OsString;
use std::fs::{self, OpenOptions, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use regent_core::authz::AccessRole;
use regent_core::command::Expect;
use regent_core::spec::ServiceSpec;
use regent_core::state::version::ENGINES_LEVEL;
use regent_rpc::client::{Client, ClientOptions};
use regent_rpc::pki;
use regent_rpc::tls::{Tls, TlsFiles};

use super::declaration::service_spec;
use super::prerequisites::SystemUser;
use super::proxy::ProxyKind;
use super::status::check_redundancy;
use super::{
    ADMIN_ROLE, APP_ROLE_AND_DATABASE, DatabaseError, DatabaseOptions, LOOPBACK_HOST, LabDatabases,
    LabDatabasesStatus, LabEngine, LabInstance, Prerequisites, Proxy, SERVICE_NAME, agent_config,
    instance_dir, proxy, system_error,
};
use crate::layout::Lab;
use crate::network::{self, Machine};
use crate::{ports, spawn};

/// Maximum time for a new or healed lab to get one primary with all standbys streaming. Cloning an
/// empty database takes seconds, and a rewind or clone after a failover takes somewhat longer.
pub const REDUNDANCY_TIMEOUT: Duration = Duration::from_secs(90);
/// Minimum interval between progress messages while the lab waits.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for initializing a service. It is long because `initdb` syncs about 50 MB.
const INIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of instances. Each has its own zone, and zones are named with single letters.
const MAX_INSTANCES: u64 = 9;
/// Length of generated passwords. They contain only letters and digits, so that they need no
/// quoting.
const PASSWORD_LENGTH: usize = 24;

/// Creates the instances of a lab whose coordinators are ready: files, certificates, service
/// declaration, first data directory and agents. Then waits for one primary with streaming
/// standbys.
///
/// # Errors
/// Returns a `DatabaseError`. Any started processes are recorded in the lab's state file.
pub async fn create_databases(
    lab: &mut Lab,
    options: &DatabaseOptions,
    ground: Prerequisites,
    report_progress: &(dyn Fn(String) + Sync),
) -> Result<(), DatabaseError> {
    prepare_instances(lab, options, &ground, report_progress).await?;
    init_first_primaries(lab, report_progress).await?;
    start_instances(lab, &ground, report_progress).await
}

/// Creates the data directory of each PostgreSQL service's first primary. For other engines, the
/// driver creates the data.
///
/// # Errors
/// `regent agent init` could not be run, or failed.
pub async fn init_first_primaries(
    lab: &Lab,
    report_progress: &(dyn Fn(String) + Sync),
) -> Result<(), DatabaseError> {
    let of_postgres = lab.databases.iter().filter(|all| all.engine.is_postgres());
    for service in of_postgres.flat_map(LabDatabases::services) {
        let first = &service.instances[0];
        report_progress(format!("creating the data directory of {}, the first primary", first.id));
        init(lab, &service, first).await?;
    }
    Ok(())
}

/// Creates everything that the instances need except their data: files, certificates and the
/// service declaration.
///
/// # Errors
/// Returns a `DatabaseError`. Anything already created is recorded in the lab's state file.
pub async fn prepare_instances(
    lab: &mut Lab,
    options: &DatabaseOptions,
    ground: &Prerequisites,
    report_progress: &(dyn Fn(String) + Sync),
) -> Result<(), DatabaseError> {
    let mut databases = plan_databases(lab, options, ground)?;
    attach_to_network(lab, &mut databases)?;
    let services = databases.services();
    let specs = services.iter().map(service_spec).collect::<Result<Vec<_>, _>>()?;
    lab.databases = Some(databases.clone());
    save(lab)?;
    ensure_dir_access(lab, ground)?;
    if let Some(dir) = &databases.archive_dir {
        super::archive::create_archive_dir(dir)
            .map_err(system_error(format!("create {}", dir.display())))?;
        change_owner(dir, ground.owner.as_ref())?;
    }
    if databases.engine == LabEngine::Valkey {
        let (secret, [config, own, of_app]) =
            (generate_password(), agent_config::valkey_files(lab));
        let users = format!(
            "user default off resetpass\nuser regent on >{secret} ~* &* +@all\n\
             user {APP_ROLE_AND_DATABASE} on >{} ~* &* +@all -@admin +role\n",
            databases.password
        );
        for (path, text) in [(config, &users), (own, &secret), (of_app, &databases.password)] {
            write_secret(&path, text.as_bytes())?;
        }
    }
    for (service, spec) in services.iter().zip(&specs) {
        for instance in &service.instances {
            create_instance_files(lab, service, instance, ground.owner.as_ref())?;
        }
        report_progress(format!(
            "declaring service {} in {} mode",
            service.service,
            service.policy().mode
        ));
        declare(lab, spec).await?;
    }
    Ok(())
}

/// Starts the agents of the prepared instances, waits for one primary with streaming standbys, and
/// starts the proxies. The first instance must already have its data and its password file.
///
/// # Errors
/// Returns a `DatabaseError`. Any started processes are recorded in the lab's state file.
pub async fn start_instances(
    lab: &mut Lab,
    ground: &Prerequisites,
    report_progress: &(dyn Fn(String) + Sync),
) -> Result<(), DatabaseError> {
    let instances = lab.databases.iter().flat_map(|all| &all.instances).cloned();
    let instances: Vec<_> = instances.collect();
    for (first, others) in
        instances.chunk_by(|one, next| one.site == next.site).filter_map(<[_]>::split_first)
    {
        for other in others.iter().filter(|it| first.passfile().exists() && !it.passfile().exists())
        {
            copy_passfile(first, other, ground.owner.as_ref())?;
        }
    }
    for at in 0..instances.len() {
        start_agent(lab, at)?;
    }
    report_progress(format!(
        "started {} agents; cloning the standbys from the primary",
        instances.len()
    ));
    wait_for_primary_and_standbys(lab, REDUNDANCY_TIMEOUT, report_progress).await?;
    // Start the proxies last, because their health checks would only fail while the standbys are
    // cloned.
    proxy::start(lab).await
}

fn instance_count_error(options: &DatabaseOptions) -> DatabaseError {
    // Quorum mode needs two instances, because each commit waits for a standby.
    let least = if options.mode == regent_core::spec::ReplicationMode::Quorum { 2 } else { 1 };
    DatabaseError::Size { got: options.instances.total, least }
}

fn plan_databases(
    lab: &Lab,
    options: &DatabaseOptions,
    ground: &Prerequisites,
) -> Result<LabDatabases, DatabaseError> {
    let DatabaseError::Size { least, .. } = instance_count_error(options) else {
        return Err(instance_count_error(options));
    };
    if options.instances.total < least || options.instances.total > MAX_INSTANCES {
        return Err(instance_count_error(options));
    }
    let places = options.instances.localities();
    let regions = places.chunk_by(|one, next| one.0 == next.0);
    if options.sites && !regions.map(|it| it.len() >= 2).eq([true, true]) {
        let why = "--sites needs two regions with at least two instances each, such as --instances \
             eu:3,us:3";
        return Err(DatabaseError::Spec(why.to_owned()));
    }
    let count = places.len();
    let found = ports::find_free(2 * count + 4).ok_or(DatabaseError::Ports)?;
    let (front, found) = found.split_at(4);
    let instances = found.as_chunks::<2>().0.iter().zip(places).enumerate();
    let instances = instances.map(|(at, (ports, (region, zone)))| {
        let id = options.engine.instance_name(at);
        LabInstance {
            site: options.sites.then(|| format!("{SERVICE_NAME}-{region}")),
            region,
            zone,
            host: LOOPBACK_HOST.to_owned(),
            port: ports[0],
            http: format!("{LOOPBACK_HOST}:{}", ports[1]),
            dir: instance_dir(&lab.dir, &id),
            process: None,
            id,
        }
    });
    Ok(LabDatabases {
        engine: options.engine.clone(),
        service: SERVICE_NAME.to_owned(),
        mode: options.mode,
        ttl_ms: u64::try_from(options.ttl.as_millis()).unwrap_or(u64::MAX),
        user: APP_ROLE_AND_DATABASE.to_owned(),
        password: generate_password(),
        dbname: APP_ROLE_AND_DATABASE.to_owned(),
        bin_dir: ground.bin_dir.clone(),
        archive_dir: options.cutovers.backups.then(|| lab.dir.join("archive")),
        later_bin_dir: ground.upgrade_bin_dir.clone(),
        run_as: ground.owner.as_ref().map(|owner| owner.name.clone()),
        instances: instances.collect(),
        haproxy: ground
            .haproxy
            .clone()
            .map(|program| Proxy::new(ProxyKind::Haproxy, program, &lab.dir, [front[0], front[1]])),
        envoy: options
            .envoy
            .clone()
            .map(|program| Proxy::new(ProxyKind::Envoy, program, &lab.dir, [front[2], front[3]])),
    })
}

/// Gives each instance its own machine in the lab's network. Does nothing if the lab has no network
/// of its own.
fn attach_to_network(lab: &mut Lab, databases: &mut LabDatabases) -> Result<(), DatabaseError> {
    let Some(network) = &mut lab.network else { return Ok(()) };
    for (at, instance) in (0..).zip(&mut databases.instances) {
        let address = network.address_of_instance(at);
        instance.host = address.to_string();
        instance.port = databases.engine.port();
        instance.http = format!("{address}:{}", network::port::AGENT_HTTP_PORT);
        let (region, zone) = (instance.region.clone(), instance.zone.clone());
        let machine = Machine { name: instance.id.clone(), region, zone, address };
        network.create_machine(&machine)?;
        network.machines.push(machine);
    }
    Ok(())
}

fn generate_password() -> String {
    const LETTERS: &[u8] = b"abcdefghijkmnopqrstuvwxyz23456789";
    let mut random = rand::rng();
    (0..PASSWORD_LENGTH)
        .map(|_| char::from(LETTERS[random.random_range(0..LETTERS.len())]))
        .collect()
}

/// Makes the lab's directory traversable, and checks that PostgreSQL's system user can reach it.
fn ensure_dir_access(lab: &Lab, ground: &Prerequisites) -> Result<(), DatabaseError> {
    if ground.owner.is_some() {
        let what = || format!("inspect {}", lab.dir.display());
        let mode = fs::metadata(&lab.dir).map_err(system_error(what()))?.permissions().mode();
        // Change the permissions of the lab's own directory only. Its parent directories do not
        // belong to the lab.
        fs::set_permissions(&lab.dir, Permissions::from_mode(mode | 0o011))
            .map_err(system_error(what()))?;
    }
    Ok(ground.check_dir_access(&lab.dir)?)
}

/// Creates the directory, certificate and agent configuration of one instance.
fn create_instance_files(
    lab: &Lab,
    databases: &LabDatabases,
    instance: &LabInstance,
    owner: Option<&SystemUser>,
) -> Result<(), DatabaseError> {
    for dir in [&instance.dir, &instance.state_dir()] {
        let what = || format!("create {}", dir.display());
        fs::create_dir(dir).map_err(system_error(what()))?;
        fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(system_error(what()))?;
        change_owner(dir, owner)?;
    }
    let mut request = pki::CertificateRequest::new(
        AccessRole::Agent,
        agent_config::agent_certificate_name(&databases.service, &instance.id),
    );
    request.names = vec![instance.host.clone(), "localhost".to_owned()];
    pki::issue(&lab.pki_dir(), &request)?;
    // PostgreSQL uses the agent's certificate, copied to files that its system user can read.
    let stem = format!("agent-{}+{}", databases.service, instance.id);
    let files = [(format!("{stem}.crt"), "crt"), (format!("{stem}.key"), "key")];
    for (from, what) in files.into_iter().chain([("bundle.crt".to_owned(), "ca")]) {
        let from = lab.pki_dir().join(from);
        let text = fs::read(&from).map_err(system_error(format!("read {}", from.display())))?;
        write_secret(&instance.server_tls_file(what), &text)?;
        change_owner(&instance.server_tls_file(what), owner)?;
    }
    let config = instance.config_file();
    fs::write(&config, agent_config::render(lab, databases, instance)?)
        .map_err(system_error(format!("write {}", config.display())))
}

fn change_owner(path: &Path, owner: Option<&SystemUser>) -> Result<(), DatabaseError> {
    let Some(owner) = owner else { return Ok(()) };
    chown(path, Some(owner.uid), Some(owner.gid)).map_err(system_error(format!(
        "change the owner of {} to {}",
        path.display(),
        owner.name
    )))
}

/// Creates a new file that only its owner may read. Fails if the file already exists.
fn write_secret(path: &Path, text: &[u8]) -> Result<(), DatabaseError> {
    let what = || format!("write {}", path.display());
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(system_error(what()))?;
    file.write_all(text).map_err(system_error(what()))
}

async fn declare(lab: &Lab, spec: &ServiceSpec) -> Result<(), DatabaseError> {
    let certificates = lab.certificates();
    let tls = Tls::load(TlsFiles {
        cert: certificates.operator.cert,
        key: certificates.operator.key,
        ca: certificates.ca,
        revoked: None,
        trust: Some(lab.trust_domain.clone()),
    })?;
    let options = ClientOptions { timeout: Duration::from_secs(10), ..ClientOptions::default() };
    let message = |error: &dyn std::fmt::Display| DatabaseError::Declare(error.to_string());
    let client = Client::new(&lab.endpoints(), tls, options).map_err(|error| message(&error))?;
    // Other engines need a higher feature level, which a new cluster reaches within a second.
    let deadline = Instant::now() + INIT_TIMEOUT;
    while spec.engine != regent_core::spec::EngineKind::Postgres
        && Instant::now() < deadline
        && client.status().await.is_ok_and(|it| it.feature_level < ENGINES_LEVEL)
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    client.apply_service(spec, Expect::Absent, false).await.map_err(|error| message(&error))?;
    Ok(())
}

/// Runs `regent agent init`, which runs `initdb` and creates Regent's roles and the client's role
/// and database. The server is left stopped, and configured to reject clients.
async fn init(
    lab: &Lab,
    databases: &LabDatabases,
    first: &LabInstance,
) -> Result<(), DatabaseError> {
    let failed = |message: String| DatabaseError::Init { instance: first.id.clone(), message };
    // Pass the password in a file, because every user of the machine can read command-line
    // arguments.
    let secret = lab.dir.join("app-password");
    write_secret(&secret, databases.password.as_bytes())?;
    let admin: [OsString; 4] = [
        "--admin-user".into(),
        ADMIN_ROLE.into(),
        "--admin-password-file".into(),
        secret.clone().into(),
    ];
    let child = tokio::process::Command::new(&lab.binary)
        .args(["agent", "init", "--config"])
        .arg(first.config_file())
        .args(["--app-user", &databases.user, "--app-database", &databases.dbname])
        .arg("--app-password-file")
        .arg(&secret)
        .args(admin.iter().filter(|_| first.site.is_some() || databases.supports_cutovers()))
        .env_remove("REGENT_CONFIG")
        .current_dir(&lab.dir)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let ended = tokio::time::timeout(INIT_TIMEOUT, child).await;
    // Remove the temporary file, so that the password remains only in the lab's state file.
    fs::remove_file(&secret).map_err(system_error(format!("remove {}", secret.display())))?;
    let output = match ended {
        Ok(output) => output.map_err(system_error("run `regent agent init`"))?,
        Err(_) => return Err(failed(format!("it took longer than {INIT_TIMEOUT:?}"))),
    };
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = message.lines().filter(|line| !line.trim().is_empty()).collect();
    Err(failed(lines.join(" | ")))
}

/// Copies the password file to another instance, because standbys log in to the primary with the
/// same passwords.
fn copy_passfile(
    from: &LabInstance,
    to: &LabInstance,
    owner: Option<&SystemUser>,
) -> Result<(), DatabaseError> {
    let source = from.passfile();
    let text = fs::read(&source).map_err(system_error(format!("read {}", source.display())))?;
    write_secret(&to.passfile(), &text)?;
    change_owner(&to.passfile(), owner)
}

fn save(lab: &Lab) -> Result<(), DatabaseError> {
    lab.save().map_err(system_error(format!("write into {}", lab.dir.display())))
}

/// Starts the agent of the instance with index `at`, and immediately records its process in the
/// lab's state file.
///
/// # Errors
/// The process could not be started, or the state file could not be written.
pub fn start_agent(lab: &mut Lab, at: usize) -> Result<(), DatabaseError> {
    let Some(instance) = lab.databases.as_ref().and_then(|all| all.instances.get(at)) else {
        return Ok(());
    };
    let mut words: Vec<OsString> = vec!["agent".into(), "--config".into()];
    words.push(instance.config_file().into());
    let process = lab
        .spawn_on_machine(&instance.id, &lab.binary, &words, &instance.agent_log_path())
        .map_err(system_error(format!("start the agent of {}", instance.id)))?;
    if let Some(instance) = lab.databases.as_mut().and_then(|all| all.instances.get_mut(at)) {
        instance.process = Some(process);
    }
    save(lab)
}

/// Returns the latest problem that each agent reports, for the agents that have one.
async fn agent_problems(lab: &Lab) -> Vec<String> {
    let seen = super::inspect_databases(lab).await;
    let instances = seen.iter().flat_map(|seen| &seen.instances);
    let problems = instances.filter(|one| !one.problem.is_empty());
    problems.map(|one| format!("the agent of {}: {}", one.id, one.problem)).collect()
}

/// Waits until the databases have one healthy primary and all other instances stream from it.
///
/// # Errors
/// An agent exited, or the timeout `within` expired.
pub async fn wait_for_primary_and_standbys(
    lab: &Lab,
    within: Duration,
    report_progress: &(dyn Fn(String) + Sync),
) -> Result<LabDatabasesStatus, DatabaseError> {
    let deadline = Instant::now() + within;
    let (mut last, mut reported_at) = (String::new(), None);
    loop {
        let why = match check_redundancy(lab).await {
            Ok(seen) => return Ok(seen),
            Err(why) => why,
        };
        for instance in lab.databases.iter().flat_map(|all| &all.instances) {
            if !instance.process.as_ref().is_some_and(|process| process.is_alive()) {
                return Err(DatabaseError::Died {
                    instance: instance.id.clone(),
                    agent_log_tail: spawn::log_tail(&instance.agent_log_path()),
                });
            }
        }
        if Instant::now() >= deadline {
            let state = [why].into_iter().chain(agent_problems(lab).await).collect::<Vec<_>>();
            return Err(DatabaseError::NotReady { within, state: state.join("; ") });
        }
        // Rate-limit the progress messages, because the state may change with every poll.
        if why != last
            && reported_at
                .is_none_or(|reported_at: Instant| reported_at.elapsed() >= PROGRESS_INTERVAL)
        {
            report_progress(why.clone());
            (last, reported_at) = (why, Some(Instant::now()));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::databases::HaproxyMode;
    use crate::databases::tests::lab;
    use crate::regions::MembersPerRegion;
    use regent_core::spec::ReplicationMode;
    use regent_core::timing::RaftTimingProfile;

    const LAN: RaftTimingProfile = RaftTimingProfile {
        heartbeat_ms: 1,
        election_min_ms: 3,
        election_max_ms: 4,
        commit_tick_ms: 1,
        round_ms: 1,
        dial_ms: 1,
    };

    fn desired(mode: ReplicationMode, instances: u64) -> DatabaseOptions {
        DatabaseOptions {
            engine: Default::default(),
            instances: MembersPerRegion::single_region(instances),
            mode,
            ttl: Duration::from_secs(3),
            haproxy: HaproxyMode::Require,
            envoy: None,
            keep_on_failure: false,
            sites: false,
            cutovers: Default::default(),
        }
    }

    fn ground() -> Prerequisites {
        Prerequisites {
            upgrade_bin_dir: None,
            bin_dir: "/pg".into(),
            owner: None,
            haproxy: Some("/usr/sbin/haproxy".into()),
        }
    }

    #[test]
    fn every_lab_that_can_be_asked_for_has_a_declaration_that_the_nodes_take() {
        let ground = ground();
        for (mode, least) in [(ReplicationMode::Quorum, 2), (ReplicationMode::Lease, 1)] {
            for count in least..=MAX_INSTANCES {
                let databases = plan_databases(&lab(), &desired(mode, count), &ground).unwrap();
                let problems = service_spec(&databases).unwrap().validate(&LAN);
                assert!(problems.is_empty(), "{mode:?} {count}: {problems:?}");
                assert_eq!(databases.instances.len() as u64, count);
            }
            for count in [least - 1, MAX_INSTANCES + 1] {
                let refused = plan_databases(&lab(), &desired(mode, count), &ground);
                assert!(matches!(refused, Err(DatabaseError::Size { .. })), "{mode:?} {count}");
            }
        }
    }

    #[test]
    fn instances_are_in_zones_of_their_own_and_no_port_is_given_twice() {
        let ground = ground();
        let databases =
            plan_databases(&lab(), &desired(ReplicationMode::Quorum, 3), &ground).unwrap();
        let zones: Vec<&str> = databases.instances.iter().map(|one| one.zone.as_str()).collect();
        assert_eq!(zones, ["a", "b", "c"]);
        let mut ports: Vec<String> = databases
            .instances
            .iter()
            .flat_map(|one| [format!("{LOOPBACK_HOST}:{}", one.port), one.http.clone()])
            .collect();
        let front = databases.haproxy.unwrap();
        ports.extend([front.write.to_string(), front.read.to_string()]);
        ports.sort();
        ports.dedup();
        assert_eq!(ports.len(), 8);
        assert_eq!(databases.password.len(), PASSWORD_LENGTH);
        assert_ne!(databases.password, generate_password());
    }
}
