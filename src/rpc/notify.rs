//! Notifies systemd that a coordinator or agent has started. This has no effect outside a
//! `Type=notify` unit.

use sd_notify::NotifyState;

/// The environment variable that contains systemd's notification socket. Hooks must not inherit it,
/// because only the main process reports readiness.
pub(crate) const NOTIFY_SOCKET_ENV: &str = "NOTIFY_SOCKET";

/// Reports that the process has opened its data and its ports.
///
/// Readiness must not depend on other hosts, because the first coordinator of a cluster starts
/// alone, and an agent supervises PostgreSQL even when no coordinator is reachable.
pub fn ready() {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(
            %error,
            "cannot tell systemd that this process is ready; the unit stays in the state \
             \"activating\""
        );
    }
}
