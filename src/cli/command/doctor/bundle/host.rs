//! Collects the part of a support bundle that comes from the local host: its configuration files
//! and its logs. It also reads the host's secret files, but only to remove their contents from the
//! other items.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use toml::Value;

use super::config_file::{ConfigFile, read_config};
use super::item::{BundleItem, ItemFormat, path_component};
use super::known_secrets::{KnownSecrets, SecretFileFormat};
use super::logs::{LogFile, read_journal, read_log};
use super::{BundleArgs, allow_list, files, program};
use crate::connect::ConnectionSettings;
use crate::context::CommandContext;
use crate::render::text;

/// Where the packages and the Kubernetes manifests put the configuration files.
const CONFIG_DIRECTORIES: [&str; 2] = ["/etc/regent", "/etc/regent/config"];
/// The configuration keys whose value is the path of a file with secrets.
const SECRET_FILE_KEYS: [(&str, SecretFileFormat); 9] = [
    ("tls.key", SecretFileFormat::Lines),
    ("http.tls.key", SecretFileFormat::Lines),
    ("postgres.tls.key", SecretFileFormat::Lines),
    ("postgres.passfile", SecretFileFormat::Passfile),
    ("postgres.passfile_source", SecretFileFormat::Passfile),
    ("notify.receivers.secret_file", SecretFileFormat::Lines),
    ("driver.settings.password_file", SecretFileFormat::Lines),
    ("driver.settings.replication_password_file", SecretFileFormat::Lines),
    ("driver.settings.config_file", SecretFileFormat::ValkeyConfig),
];

/// Everything that was collected from this host.
#[derive(Default)]
pub struct HostCollection {
    pub items: Vec<BundleItem>,
    pub secrets: KnownSecrets,
    /// The logs that the configuration files refer to, and that have not been read yet.
    logs: Vec<LogFile>,
}

/// Collects the host's items within twice `stage_limit`, even if a disk hangs.
pub async fn collect(
    context: &CommandContext,
    args: &BundleArgs,
    stage_limit: Duration,
) -> HostCollection {
    let (paths, includes_database) = (args.host_config.clone(), args.include_database_log);
    let globals = context.globals.clone();
    let scan = spawn_blocking(move || {
        let mut host = HostCollection::default();
        host.items.push(describe_host());
        host.add_config_files(&CONFIG_DIRECTORIES.map(Path::new), &paths, includes_database);
        if let Ok(settings) = ConnectionSettings::resolve(&globals) {
            host.add_secret_file(&settings.key, SecretFileFormat::Lines);
        }
        host
    });
    let scanned = tokio::time::timeout(stage_limit, scan).await;
    let mut host = scanned.ok().and_then(Result::ok).unwrap_or_else(|| {
        let mut host = HostCollection::default();
        host.add_unreadable_config("config/", "the configuration files", program::TIMED_OUT);
        host
    });

    let mut logs = std::mem::take(&mut host.logs);
    logs.extend(args.include_log.iter().map(|source| LogFile {
        item_path: format!("logs/{}", file_name(source)),
        source: source.clone(),
        follows_symlink: true,
        required_owner: None,
    }));
    let (max_bytes, deadline) = (args.max_bytes(), Instant::now() + stage_limit);
    let reads = Vec::from_iter(logs.into_iter().map(|log| read_log(log, max_bytes, deadline)));
    let (journal, logs) = tokio::join!(read_journal(max_bytes, deadline), join_all(reads));
    host.items.push(journal);
    host.items.extend(logs);
    host
}

impl HostCollection {
    /// Adds the `given` files and those in `directories`. The latter are always read, because the
    /// journal has the messages of their processes, which may contain their secrets.
    pub(super) fn add_config_files(
        &mut self,
        directories: &[&Path],
        given: &[PathBuf],
        includes_database: bool,
    ) {
        let count_before = self.items.len();
        let mut paths = given.to_vec();
        let given_files = Vec::from_iter(given.iter().filter_map(|it| it.canonicalize().ok()));
        for directory in directories {
            paths.extend(
                self.find_toml_files(directory).into_iter().filter(|path| {
                    !path.canonicalize().is_ok_and(|file| given_files.contains(&file))
                }),
            );
        }
        for path in paths {
            let item_path = format!("config/{}", file_name(&path));
            let config = match read_config(&path) {
                Ok(config) => config,
                Err(reason) => {
                    self.add_unreadable_config(&item_path, &path.display().to_string(), &reason);
                    continue;
                }
            };
            // The directory may also contain declarations and a client's file.
            let is_host_config =
                ["node_id", "instance"].iter().any(|key| config.get(key).is_some());
            if !is_host_config && !given.contains(&path) {
                continue;
            }
            let config_file = ConfigFile { config, base: path.parent().unwrap_or(Path::new("")) };
            self.add_secret_files(&config_file);
            let body = allow_list::host_config(config_file.config.clone(), &mut self.secrets);
            self.items.push(BundleItem::new(item_path, ItemFormat::Toml, body));
            self.add_agent_logs(&config_file, includes_database);
        }
        if self.items.len() == count_before {
            let reason = "none found in /etc/regent; see --host-config";
            self.items.push(BundleItem::missing("config/", reason));
        }
    }

    fn find_toml_files(&mut self, directory: &Path) -> Vec<PathBuf> {
        let mut paths = files::list_directory(directory).unwrap_or_else(|error| {
            if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
                let name = directory.display().to_string();
                let reason = format!("cannot read {name}: {error}");
                self.add_unreadable_config("config/", &name, &reason);
            }
            Vec::new()
        });
        paths.retain(|path| path.extension().is_some_and(|it| it == "toml"));
        paths
    }

    fn add_unreadable_config(&mut self, item_path: &str, source: &str, reason: &str) {
        self.items.push(BundleItem::missing(item_path, reason));
        self.secrets.add_unread_source(source);
    }

    fn add_secret_files(&mut self, file: &ConfigFile<'_>) {
        for (key, format) in SECRET_FILE_KEYS {
            for path in file.paths(key) {
                self.add_secret_file(&path, format);
            }
        }
        if file.config.get("postgres").is_some() {
            let default = || file.base.join("secrets");
            let directory = file.path("postgres.secrets_dir").unwrap_or_else(default);
            match files::list_directory(&directory) {
                Ok(paths) => {
                    paths.iter().for_each(|it| self.add_secret_file(it, SecretFileFormat::Lines));
                }
                Err(error) => self.warn_of_secret_file(&directory, &error),
            }
        }
    }

    fn add_secret_file(&mut self, path: &Path, format: SecretFileFormat) {
        match files::read_text(path) {
            Ok(text) => self.secrets.add_file(&text, format),
            Err(error) => self.warn_of_secret_file(path, &error),
        }
    }

    fn warn_of_secret_file(&mut self, path: &Path, error: &io::Error) {
        // Do not print the path of a file that does not exist, because a mistaken configuration
        // may have the secret itself in its place.
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) {
            self.secrets.add_unread_source(&format!("{} ({error})", path.display()));
        }
    }

    /// Finds the logs of the fencer and of the managed server. A coordinator has neither.
    fn add_agent_logs(&mut self, file: &ConfigFile<'_>, includes_database: bool) {
        let name = |key| file.config.get(key).and_then(Value::as_str).map(path_component);
        let (Some(service), Some(instance)) = (name("service"), name("instance")) else { return };
        let item_path = |name: &str| format!("logs/{service}-{instance}/{name}");
        let log = |name: &str, source, required_owner| LogFile {
            item_path: item_path(name),
            source,
            follows_symlink: false,
            required_owner,
        };
        if let Some(state_dir) = file.path("state_dir") {
            self.logs.push(log("fencer.log", state_dir.join("fencer/fencer.log"), None));
        }
        if !includes_database {
            let reason = "it may contain row data; see --include-database-log";
            return self.items.push(BundleItem::missing(item_path("server.log"), reason));
        }
        match file.server_log() {
            Some(source) => self.logs.push(log("server.log", source, None)),
            None => {
                let reason = "the configuration file has no data directory";
                self.items.push(BundleItem::missing(item_path("server.log"), reason));
            }
        }
        // With `logging_collector`, PostgreSQL lists its current log files in this file.
        let Some(data_dir) = file.path("postgres.data_dir") else { return };
        let list = data_dir.join("current_logfiles");
        match list.symlink_metadata().and_then(|it| Ok((it.uid(), files::read_text(&list)?))) {
            Ok((owner, text)) => {
                let lines = text.lines().filter_map(|line| line.split_once(' '));
                for (_, path) in lines.filter(|it| ["stderr", "csvlog", "jsonlog"].contains(&it.0))
                {
                    let source = data_dir.join(path);
                    self.logs.push(log(&file_name(&source), source, Some(owner)));
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                let reason = format!("cannot read {}: {error}", list.display());
                self.items.push(BundleItem::missing(item_path("collector.log"), reason));
            }
        }
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().map_or_else(|| "unnamed".to_owned(), |name| name.display().to_string())
}

fn describe_host() -> BundleItem {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_else(|_| "unknown".to_owned());
    let os_release = read("/etc/os-release");
    let system = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let description = format!(
        "collected  {}\nhost       {}\nregent     {}\nsystem     {}\nkernel     {} ({})\n",
        text::timestamp(crate::instant::now_ms()),
        read("/proc/sys/kernel/hostname").trim(),
        regent_rpc::release::version(),
        system.unwrap_or("unknown").trim_matches('"'),
        read("/proc/sys/kernel/osrelease").trim(),
        std::env::consts::ARCH,
    );
    BundleItem::new("host.txt", ItemFormat::Text, Ok(description))
}
