//! Fixtures for the driver tests: Redis or Valkey servers, driver scripts and a minimal client.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use std::{env, fs};

use regent_driver::check::TestInstance;
use serde_json::{Value, json};
use tempfile::TempDir;

pub const DRIVER: &str = env!("CARGO_BIN_EXE_regent-driver-valkey");
/// Only a failing test waits so long.
pub const LONG: Duration = Duration::from_secs(20);
pub const SHORT: Duration = Duration::from_millis(200);

/// The source is an argument, because a driver without capabilities may be unable to read the checkout.
pub fn python(source: &str, arguments: &[&str]) -> Vec<String> {
    ["python3", "-c", source].iter().chain(arguments).map(|it| it.to_string()).collect()
}

pub async fn eventually(mut holds: impl AsyncFnMut() -> bool) {
    let began_at = Instant::now();
    while !holds().await {
        assert!(began_at.elapsed() < LONG, "the condition never held");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// A server program with a configuration file.
pub struct Rig {
    pub settings: Value,
    dir: TempDir,
}

impl Rig {
    pub fn new(program: &str, config: &str) -> Self {
        println!("with {program}");
        let mut rig = Self { settings: json!({ "server": program }), dir: TempDir::new().unwrap() };
        rig.set_file("config_file", config);
        rig
    }

    pub fn each(config: &str) -> impl Iterator<Item = Self> {
        let path = env::var_os("PATH").unwrap();
        let has_valkey = env::split_paths(&path).any(|it| it.join("valkey-server").exists());
        let programs = ["redis-server"].into_iter().chain(has_valkey.then_some("valkey-server"));
        programs.map(move |it| Self::new(it, config))
    }

    pub fn set_file(&mut self, setting: &str, text: &str) {
        let path = self.dir.path().join(setting);
        fs::write(&path, text).unwrap();
        self.settings[setting] = json!(path);
    }

    pub fn instance(&self, name: &str) -> TestInstance {
        TestInstance::new(name, &[DRIVER.into()], &self.settings, LONG).unwrap()
    }

    pub async fn started(&self, name: &str) -> TestInstance {
        let mut it = self.instance(name);
        it.start().await.unwrap();
        it
    }

    /// An open primary that has its own name as a key.
    pub async fn primary(&self, name: &str) -> TestInstance {
        let it = self.started(name).await;
        it.driver.promote(None, LONG).await.unwrap();
        it.set_client_access(true).await.unwrap();
        it.write(name).await.unwrap();
        it
    }

    pub async fn pair(&self) -> (TestInstance, TestInstance) {
        let (a, b) = (self.primary("a").await, self.started("b").await);
        b.join_as_standby(&a, false).await.unwrap();
        (a, b)
    }
}

/// A session that never reconnects.
pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn of(instance: &TestInstance) -> Self {
        let stream = TcpStream::connect(&instance.address).unwrap();
        stream.set_read_timeout(Some(LONG)).unwrap();
        Self(BufReader::new(stream))
    }

    pub fn send(&mut self, command: &str) {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
    }

    /// Returns a bulk string, or else the first line of the reply.
    pub fn run(&mut self, command: &str) -> String {
        self.send(command);
        let mut reply = String::new();
        self.0.read_line(&mut reply).unwrap();
        if let Some(Ok(length)) = reply.trim().strip_prefix('$').map(str::parse::<u64>) {
            reply.clear();
            self.0.by_ref().take(length + 2).read_to_string(&mut reply).unwrap();
        }
        reply.trim().into()
    }

    #[track_caller]
    pub fn expect(&mut self, command: &str, part: &str) {
        let reply = self.run(command);
        assert!(reply.contains(part), "{command}: {reply}");
    }

    pub fn is_closed(&mut self) -> bool {
        self.0.read_to_end(&mut Vec::new()).is_ok()
    }
}
