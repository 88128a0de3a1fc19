//! Tells systemd that a node or an agent has started. Outside a unit of `Type=notify` it does nothing.

use sd_notify::NotifyState;

/// The variable with systemd's socket. Hooks must not inherit it, because only the main process reports.
pub(crate) const NOTIFY_SOCKET_ENV: &str = "NOTIFY_SOCKET";

/// Reports that the process has opened its data and its ports.
///
/// It must not wait for other hosts: the first node of a cluster starts alone, and an agent guards its
/// PostgreSQL while no node answers.
pub fn ready() {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(
            %error,
            "cannot tell systemd that this process is ready; the unit stays in the state \
             \"activating\""
        );
    }
}
