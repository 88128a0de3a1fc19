//! Tests the lab's writer, prober and row check against a standalone PostgreSQL server that each
//! test starts.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;

use super::ledger::WriteOutcome;
use super::{
    ClientTiming, DatabaseAccess, LabTestTable, SteadyWriter, WriteProber,
    verify_table_against_ledger,
};
use crate::databases::segments::SharedMemorySegments;
use crate::databases::{DatabaseOptions, HaproxyMode, Prerequisites};

const PATIENCE: Duration = Duration::from_secs(30);

/// A server on loopback that is killed and removed in the end.
struct Server {
    dir: PathBuf,
    ground: Prerequisites,
    port: u16,
    postmaster: Option<Child>,
}

impl Server {
    fn new(what: &str) -> Self {
        let desired = DatabaseOptions {
            engine: Default::default(),
            instances: 1.into(),
            mode: ReplicationMode::Lease,
            ttl: Duration::from_secs(3),
            haproxy: HaproxyMode::Off,
            envoy: None,
            keep_on_failure: false,
            sites: false,
            cutovers: Default::default(),
        };
        let ground =
            Prerequisites::detect(&desired).expect("PostgreSQL: scripts/install/setup installs it");
        let dir = std::env::temp_dir().join(format!("regent-writer-{}-{what}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700)).unwrap();
        if let Some(owner) = &ground.owner {
            chown(&dir, Some(owner.uid), Some(owner.gid)).unwrap();
        }
        let port = crate::ports::find_free(1).unwrap()[0];
        let mut server = Self { dir, ground, port, postmaster: None };
        let data = server.data();
        let made = server
            .program("initdb")
            .args(["-N", "-A", "trust", "-U", "app", "-D"])
            .arg(&data)
            .stdout(Stdio::null())
            .status();
        assert!(made.unwrap().success(), "initdb failed");
        server.start();
        server
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// A program of PostgreSQL, as its owner.
    fn program(&self, name: &str) -> Command {
        use std::os::unix::process::CommandExt as _;
        let mut command = Command::new(self.ground.bin_dir.join(name));
        if let Some(owner) = &self.ground.owner {
            command.uid(owner.uid).gid(owner.gid);
        }
        command.current_dir(&self.dir).stdin(Stdio::null());
        command
    }

    fn start(&mut self) {
        let socket = format!("unix_socket_directories={}", Path::new(&self.dir).display());
        let log = std::fs::File::create(self.dir.join("log")).unwrap();
        let child = self
            .program("postgres")
            .args(["-c", "listen_addresses=127.0.0.1", "-c", &socket, "-c", "fsync=off"])
            .args(["-p", &self.port.to_string(), "-D"])
            .arg(self.data())
            .stderr(log)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        self.postmaster = Some(child);
    }

    /// SIGKILL to the first process, and collects it: a zombie would still own its lock file. The
    /// backends end when they notice.
    fn kill(&mut self) {
        let postmaster = self.postmaster.as_mut().unwrap();
        postmaster.kill().unwrap();
        postmaster.wait().unwrap();
    }

    /// Whether it ended by itself.
    fn is_over(&mut self) -> bool {
        self.postmaster.as_mut().unwrap().try_wait().unwrap().is_some()
    }

    fn access(&self) -> DatabaseAccess {
        // No server listens on port 1: this host is gone.
        let hosts = vec![("127.0.0.1".to_owned(), 1), ("127.0.0.1".to_owned(), self.port)];
        let (user, dbname) = ("app".to_owned(), "postgres".to_owned());
        let password = String::new();
        DatabaseAccess { hosts, user, password, dbname, source_namespace: None, write_proxy: None }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(postmaster) = &mut self.postmaster {
            let segments = SharedMemorySegments::of_postmaster(postmaster.id());
            let _ = postmaster.kill();
            let _ = postmaster.wait();
            segments.inspect(SharedMemorySegments::remove_if_unused);
        }
        // Backends end within moments of their postmaster, and may write until then.
        let deadline = Instant::now() + PATIENCE;
        while std::fs::remove_dir_all(&self.dir).is_err() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "{what} did not come");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_writer_goes_on_after_a_crash_and_every_row_it_was_promised_is_there() {
    let mut server = Server::new("crash");
    let access = server.access();
    let table = LabTestTable::unique("crash");
    table.create(&access, PATIENCE).await.unwrap();
    let writer = SteadyWriter::start(access.clone(), table.clone(), ClientTiming::STEADY);
    until("twenty rows", || writer.ledger().outcome_counts().acked >= 20).await;
    server.kill();
    let killed = Instant::now();
    tokio::time::sleep(Duration::from_millis(300)).await;
    server.start();
    // A backend that has not ended yet holds the shared memory: then it is started again.
    until("a start", || {
        if server.is_over() {
            server.start();
        }
        writer.ledger().first_ack(killed).is_some()
    })
    .await;
    let first = writer.wait_for_ack_since(killed, PATIENCE).await.expect("writes go on");
    assert_eq!(first.host, 1, "the host that is there");
    until("twenty more", || writer.ledger().outcome_counts().acked >= 40).await;
    let ledger = writer.stop().await;
    let gap = ledger.longest_gap(killed, Instant::now());
    assert!(gap.length() >= Duration::from_millis(300), "{gap:?}");
    let mut verdict =
        verify_table_against_ledger(&access, &table, &ledger, PATIENCE).await.unwrap();
    assert!(verdict.matches_ledger(), "{verdict:?}");
    assert_eq!(verdict.acked, ledger.outcome_counts().acked);
    assert!(!ledger.errors().is_empty(), "the crash was noticed");

    // A row that goes missing is named.
    let lost = *ledger.row_ids_with_outcome(WriteOutcome::Acked).first().unwrap();
    let (session, _) = access.connect_writable(ClientTiming::STEADY, 0).await.unwrap();
    let sql = format!("DELETE FROM {} WHERE id = {lost}", table.name());
    session.batch_execute(&sql, PATIENCE).await.unwrap();
    verdict = verify_table_against_ledger(&access, &table, &ledger, PATIENCE).await.unwrap();
    assert_eq!(verdict.lost, [lost]);
    table.drop(&access, PATIENCE).await.unwrap();
}

#[tokio::test]
async fn a_commit_with_a_warning_is_unknown_and_a_refused_row_is_failed() {
    let server = Server::new("warning");
    let access = server.access();
    let table = LabTestTable::unique("warning");
    table.create(&access, PATIENCE).await.unwrap();
    let (session, _) =
        access.connect_writable_within(ClientTiming::STEADY, 0, PATIENCE).await.unwrap();
    let name = table.name();
    let trigger = format!(
        "CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
         IF new.id % 3 = 0 THEN RAISE WARNING 'not replicated'; END IF; \
         IF new.id % 3 = 1 THEN RAISE EXCEPTION 'no'; END IF; \
         RAISE NOTICE 'harmless'; RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER warn AFTER INSERT ON {name} DEFERRABLE INITIALLY DEFERRED \
         FOR EACH ROW EXECUTE FUNCTION warn()"
    );
    session.batch_execute(&trigger, PATIENCE).await.unwrap();
    let writer = SteadyWriter::start(access.clone(), table.clone(), ClientTiming::STEADY);
    until("nine rows", || writer.ledger().attempts().len() >= 9).await;
    let ledger = writer.stop().await;
    for attempt in ledger.attempts() {
        // At the commit itself, after the statement was done: as a wait for standbys would.
        let expected = [WriteOutcome::Unknown, WriteOutcome::Failed, WriteOutcome::Acked]
            [(attempt.id % 3) as usize];
        assert_eq!(attempt.outcome, expected, "{attempt:?}");
    }
    let verdict = verify_table_against_ledger(&access, &table, &ledger, PATIENCE).await.unwrap();
    assert!(verdict.matches_ledger() && verdict.unknown_and_there > 0, "{verdict:?}");
}

#[tokio::test]
async fn a_prober_finds_the_one_host_that_takes_writes_and_no_overlap() {
    let server = Server::new("probe");
    let access = server.access();
    let table = LabTestTable::unique("probe");
    table.create(&access, PATIENCE).await.unwrap();
    let prober = WriteProber::start(access.clone(), table.clone(), ClientTiming::PROBE);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let ledger = prober.stop().await;
    assert!(ledger.outcome_counts().acked > 0, "{:?}", ledger.errors());
    assert!(ledger.attempts().iter().all(|one| one.host == 1));
    assert!(ledger.errors().keys().any(|why| why.starts_with("host 0: connecting failed")));
    assert_eq!(ledger.dual_primary_overlaps(Duration::from_secs(1)), []);
    assert!(
        verify_table_against_ledger(&access, &table, &ledger, PATIENCE)
            .await
            .unwrap()
            .matches_ledger()
    );
}

#[tokio::test]
async fn the_shared_memory_of_a_server_is_freed_after_its_death_and_not_before() {
    let mut server = Server::new("memory");
    LabTestTable::unique("memory").create(&server.access(), PATIENCE).await.unwrap();
    let pid = server.postmaster.as_ref().unwrap().id();
    let segments = SharedMemorySegments::from_file_name(
        &SharedMemorySegments::of_postmaster(pid).unwrap().file_name(),
    )
    .unwrap();
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let lock_file = read(server.data().join("postmaster.pid").to_str().unwrap());
    let id = lock_file.lines().nth(6).unwrap().split_whitespace().nth(1).unwrap();
    let is_locked =
        || read("/proc/sysvipc/shm").lines().any(|it| it.split_whitespace().nth(1) == Some(id));
    // The server's children map further files.
    let all = format!("{pid} {}", read(&format!("/proc/{pid}/task/{pid}/children")));
    let maps: String = all.split_whitespace().map(|it| read(&format!("/proc/{it}/maps"))).collect();
    let files: Vec<_> = maps.split_whitespace().filter(|it| it.starts_with("/dev/shm/")).collect();
    let left = || files.iter().filter(|file| Path::new(file).exists()).count();

    segments.remove_if_unused();
    assert!(is_locked() && left() == files.len() && left() > 0);
    server.kill();
    until("the end of the segments", || {
        segments.remove_if_unused();
        !is_locked()
    })
    .await;
    assert_eq!(left(), 0, "{files:?}");
}
