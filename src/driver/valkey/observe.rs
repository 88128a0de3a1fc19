//! Implements the Valkey driver's `observe` call, which never modifies the server and never waits
//! for another call.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::discard;
use super::error::{Error, Result};
use super::info::ServerInfo;
use super::resp::{RespConnection, with_cached_connection};
use super::review::{ConfigReviewFindings, ValkeyConfigReview};
use super::server::ValkeyServer;
use crate::wire::{DriverObservation, ServerState, Upstream};

#[derive(Default)]
pub struct Observer {
    /// Persistent connection, so that the driver can still observe a server that has reached
    /// `maxclients`.
    connection: Mutex<Option<RespConnection>>,
    /// The latest replication progress counters, and the time when the driver first saw these
    /// values.
    last_progress: Mutex<Option<(String, Instant)>>,
    review: Mutex<ValkeyConfigReview>,
}

impl Observer {
    pub fn observe(
        &self,
        server: &Arc<ValkeyServer>,
        deadline: Instant,
    ) -> Result<DriverObservation> {
        let mut kept = self.connection.lock().take();
        let info = with_cached_connection(
            &mut kept,
            deadline,
            || server.connect(deadline),
            ServerInfo::read,
        );
        if kept.is_some() {
            *self.connection.lock() = kept;
        }
        match info {
            Ok(info) => Ok(self.describe(server, &info)),
            Err(Error::Down) => Ok(DriverObservation::from_state(ServerState::Down)),
            Err(error @ (Error::Silent | Error::Closed)) => Err(error),
            Err(error) if error.code() == Some("BUSY") => {
                Ok(DriverObservation::from_state(ServerState::Busy))
            }
            // Report the server as busy, so that a wrong or unreadable password is not mistaken for
            // a dead server.
            Err(error) => Ok(DriverObservation {
                warnings: vec![error.to_string()],
                ..DriverObservation::from_state(ServerState::Busy)
            }),
        }
    }

    pub fn describe(&self, server: &Arc<ValkeyServer>, info: &ServerInfo) -> DriverObservation {
        let awaits_copy = info.upstream().is_some()
            && !info.is_streaming()
            && (info.position().is_none() || discard::is_discarded(server, info));
        let is_loading = info.is_loading() || awaits_copy;
        let role = if info.is_primary() { ServerState::Primary } else { ServerState::Standby };
        let silent_ms = self.silent_ms(info);
        let ConfigReviewFindings { warnings, discarded } =
            self.review.lock().findings(server, info);
        DriverObservation {
            state: if is_loading { ServerState::Loading } else { role },
            is_empty: !is_loading && !info.has_data() && info.position().is_none(),
            position: info.position().filter(|_| !is_loading),
            upstream: info.upstream().map(|address| Upstream {
                address,
                streams: info.is_receiving_writes(),
                silent_ms,
            }),
            streams: info.standby_streams(),
            is_open: info.accepts_clients(),
            warnings,
            discarded,
        }
    }

    /// Returns a lower bound on the milliseconds since the server last received data from its
    /// upstream. The server counts whole seconds, so a reported 1 can mean as little as a
    /// millisecond.
    fn silent_ms(&self, info: &ServerInfo) -> u64 {
        let names = [
            "run_id",
            "master_host",
            "master_port",
            "slave_read_repl_offset",
            "loading_loaded_bytes",
        ];
        let counters = names.map(|it| info.text_field(it)).join(" ");
        let mut heard = self.last_progress.lock();
        heard.take_if(|(seen, _)| *seen != counters);
        let (_, seen_at) = heard.get_or_insert_with(|| (counters, Instant::now()));
        let by_server = info.numeric_field("master_last_io_seconds_ago").saturating_sub(1) * 1_000;
        by_server.max(seen_at.elapsed().as_millis() as u64)
    }
}
