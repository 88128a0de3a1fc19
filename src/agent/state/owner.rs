//! Records which instance owns a `state_dir`, and refuses to start the agent of another instance
//! there.
//!
//! Under the fencer access control rule (F5), a fencer obeys the newest agent. A second service's
//! agent in the same directory would therefore take over the first one's PostgreSQL, and overwrite
//! its durable promises.

use regent_engine::DiskError;
use regent_files::AtomicWrite;

use crate::config::HostConfig;
use crate::guard::container::FencerMode;

/// Name of the owner file in `state_dir`. It has one line with `service/instance`, and one with the
/// data directory.
const FILE: &str = "owner";

fn owner_lines(HostConfig { config, data_dir, .. }: &HostConfig) -> (String, String) {
    let name = format!("{}/{}", config.service, config.instance);
    (name, data_dir.display().to_string())
}

/// Fails if `state_dir` belongs to another instance. Either the name or the data directory must
/// match, because an instance may move its data, or be renamed as a copied volume is.
pub(crate) fn check(host: &HostConfig) -> Result<(), DiskError> {
    let dir = &host.config.state_dir;
    // Ignore read errors here: opening the agent state file reports an unreadable directory.
    let text = std::fs::read_to_string(dir.join(FILE)).unwrap_or_default();
    let Some((owner, its_data)) = text.trim_end().split_once('\n') else { return Ok(()) };
    let (name, data) = owner_lines(host);
    if owner == name || its_data == data {
        return Ok(());
    }
    Err(DiskError::Setting(format!(
        "state_dir: {} belongs to {owner}, whose data is in {its_data}; give {name} a directory of its own",
        dir.display()
    )))
}

/// Writes the owner file. A failure is only logged, because a full disk must not prevent the agent
/// from starting.
pub(crate) fn record(host: &HostConfig) {
    let (path, (name, data)) = (host.config.state_dir.join(FILE), owner_lines(host));
    let text = format!("{name}\n{data}\n");
    if std::fs::read_to_string(&path).is_ok_and(|was| was == text) {
        return;
    }
    if let Err(error) = AtomicWrite::PRIVATE.replace(&path, text.as_bytes()) {
        tracing::warn!(
            %error,
            "cannot write this instance's name into state_dir, so Regent may not notice if \
             another instance uses the same directory"
        );
    }
}

/// Returns a hash that identifies this host and its `state_dir`, for the witness fencing rule (K8).
/// A copy of the directory elsewhere gets a different hash. Returns `None` in a container, because
/// all containers of an image may share one machine id.
pub(crate) fn host_identity(HostConfig { config, .. }: &HostConfig) -> Option<u64> {
    let id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let id = Some(id.trim()).filter(|id| id.len() == 32).map(str::to_owned);
    let id = id.or_else(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok())?;
    let name = format!("{id} {}", config.state_dir.canonicalize().ok()?.display());
    (config.fencer != FencerMode::Container).then(|| xxhash_rust::xxh3::xxh3_64(name.as_bytes()))
}
