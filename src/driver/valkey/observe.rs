//! `observe`. It never changes the server, and never waits for another call.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::discard;
use super::error::{Error, Result};
use super::info::Info;
use super::resp::{Connection, with_kept};
use super::review::{Findings, Review};
use super::server::Server;
use crate::wire::{Observed, State, Upstream};

#[derive(Default)]
pub struct Observer {
    /// Kept, so that the driver still sees a server that has reached `maxclients`.
    connection: Mutex<Option<Connection>>,
    /// The counters of the stream from the upstream, and when the driver first saw these values.
    heard: Mutex<Option<(String, Instant)>>,
    review: Mutex<Review>,
}

impl Observer {
    pub fn observe(&self, server: &Arc<Server>, deadline: Instant) -> Result<Observed> {
        let mut kept = self.connection.lock().take();
        let info = with_kept(&mut kept, deadline, || server.connect(deadline), Info::read);
        if kept.is_some() {
            *self.connection.lock() = kept;
        }
        match info {
            Ok(info) => Ok(self.describe(server, &info)),
            Err(Error::Down) => Ok(Observed::only(State::Down)),
            Err(error @ (Error::Silent | Error::Closed)) => Err(error),
            Err(error) if error.code() == Some("BUSY") => Ok(Observed::only(State::Busy)),
            // A wrong or unreadable password must not look like a dead server.
            Err(error) => {
                Ok(Observed { warnings: vec![error.to_string()], ..Observed::only(State::Busy) })
            }
        }
    }

    pub fn describe(&self, server: &Arc<Server>, info: &Info) -> Observed {
        let awaits_copy = info.upstream().is_some()
            && !info.is_streaming()
            && (info.position().is_none() || discard::is_discarded(server, info));
        let is_loading = info.is_loading() || awaits_copy;
        let role = if info.is_primary() { State::Primary } else { State::Standby };
        let silent_ms = self.silent_ms(info);
        let Findings { warnings, discarded } = self.review.lock().findings(server, info);
        Observed {
            state: if is_loading { State::Loading } else { role },
            is_empty: !is_loading && !info.has_data() && info.position().is_none(),
            position: info.position().filter(|_| !is_loading),
            upstream: info.upstream().map(|address| Upstream {
                address,
                streams: info.is_fed(),
                silent_ms,
            }),
            streams: info.streams(),
            is_open: info.is_open(),
            warnings,
            discarded,
        }
    }

    /// A lower bound. The server counts whole seconds, so its "1" can mean a millisecond.
    fn silent_ms(&self, info: &Info) -> u64 {
        let names = [
            "run_id",
            "master_host",
            "master_port",
            "slave_read_repl_offset",
            "loading_loaded_bytes",
        ];
        let counters = names.map(|it| info.text(it)).join(" ");
        let mut heard = self.heard.lock();
        heard.take_if(|(seen, _)| *seen != counters);
        let (_, seen_at) = heard.get_or_insert_with(|| (counters, Instant::now()));
        let by_server = info.number("master_last_io_seconds_ago").saturating_sub(1) * 1_000;
        by_server.max(seen_at.elapsed().as_millis() as u64)
    }
}
