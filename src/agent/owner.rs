//! The instance to which a `state_dir` belongs.
//!
//! A fencer obeys the newest agent (F5). So a second service's agent with the same directory would take the
//! first one's PostgreSQL over, and overwrite its promises.

use regent_engine::DiskError;
use regent_files::AtomicWrite;

use crate::config::HostConfig;
use crate::pod_fencer::FencerMode;

/// In `state_dir`: a line with `service/instance`, and one with the data directory.
const FILE: &str = "owner";

fn owner_lines(HostConfig { config, data_dir, .. }: &HostConfig) -> (String, String) {
    let name = format!("{}/{}", config.service, config.instance);
    (name, data_dir.display().to_string())
}

/// Fails if the directory is another instance's. An instance may move its data. It may also get another name,
/// as a copy of a volume does.
pub(crate) fn check(host: &HostConfig) -> Result<(), DiskError> {
    let dir = &host.config.state_dir;
    // The notebook reports a directory that cannot be read.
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

/// Records the owner. A full disk must not keep the agent from starting.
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

/// Names this host and the `state_dir` on it (K8). A copy of the directory has another name elsewhere. All
/// containers of an image may have one machine id, so a container gets no name.
pub(crate) fn host_identity(HostConfig { config, .. }: &HostConfig) -> Option<u64> {
    let id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let id = Some(id.trim()).filter(|id| id.len() == 32).map(str::to_owned);
    let id = id.or_else(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok())?;
    let name = format!("{id} {}", config.state_dir.canonicalize().ok()?.display());
    (config.fencer != FencerMode::Container).then(|| xxhash_rust::xxh3::xxh3_64(name.as_bytes()))
}
