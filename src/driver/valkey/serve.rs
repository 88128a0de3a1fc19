//! Main loop of the Valkey driver. It reads requests from stdin and handles each call after `hello`
//! in its own thread. Stdout is reserved for responses.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::discard::DiscardedCopyKind;
use super::error::{Error, Result};
use super::observe::Observer;
use super::peers::PeerPinger;
use super::resp::{RespConnection, join_address, with_cached_connection};
use super::server::ValkeyServer;
use super::{roles, start};
use crate::wire::{
    CheckReadResponse, DriverCall, DriverHelloResponse, PROTOCOL_VERSION, PingResponse,
    SyncResponse,
};

#[derive(Default)]
struct ValkeyDriver {
    server: OnceLock<Arc<ValkeyServer>>,
    observer: Observer,
    peers: PeerPinger,
    /// Connection used by the calls that modify the server.
    session: Mutex<Option<RespConnection>>,
    /// Ordinary client connection for the test reads and writes of `regent driver check` and of
    /// failover drills.
    client: Mutex<Option<RespConnection>>,
}

/// Answers the requests of stdin on stdout, until stdin ends. The caller must then exit the process.
pub fn serve() {
    let valkey = Arc::new(ValkeyDriver::default());
    for line in io::stdin().lines().map_while(io::Result::ok) {
        let request: Value = serde_json::from_str(&line).unwrap_or_default();
        let (Some(id), Some(within_ms)) = (request["id"].as_u64(), request["within_ms"].as_u64())
        else {
            eprintln!("ignoring a line that is not a JSON object with `id` and `within_ms`");
            continue;
        };
        let (valkey, deadline) =
            (valkey.clone(), Instant::now() + Duration::from_millis(within_ms));
        let answer = move |request: Value| {
            let call = DriverCall::deserialize(&request)
                .map_err(|error| Error::other(format!("bad request: {error}")));
            let answer = match call.and_then(|call| valkey.answer(call, deadline)) {
                Ok(value) => json!({ "id": id, "ok": value }),
                Err(error) => json!({ "id": id, "error": error.to_string() }),
            };
            // This fails only if the agent is gone, and then stdin ends too.
            let _ = writeln!(io::stdout().lock(), "{answer}");
        };
        if request["call"] == "hello" {
            answer(request);
        } else {
            thread::spawn(move || answer(request));
        }
    }
}

impl ValkeyDriver {
    fn server(&self) -> Result<&Arc<ValkeyServer>> {
        self.server.get().ok_or_else(|| Error::other("the first call must be hello"))
    }

    fn answer(&self, call: DriverCall, deadline: Instant) -> Result<Value> {
        Ok(match call {
            DriverCall::Hello(hello) => {
                let server = Arc::new(ValkeyServer::new(hello)?);
                self.server.get_or_init(|| server);
                json!(DriverHelloResponse { version: PROTOCOL_VERSION, engine: "valkey".into() })
            }
            DriverCall::Prepare {} => json!(start::prepare_server_start(self.server()?)?),
            DriverCall::Observe {} => json!(self.observer.observe(self.server()?, deadline)?),
            DriverCall::Ping { address } => {
                json!(PingResponse { pong: self.peers.ping(&address, deadline)? })
            }
            DriverCall::Detach {} => {
                let info = self.run_mutation(deadline, |_, it| roles::detach_from_upstream(it))?;
                json!(self.observer.describe(self.server()?, &info))
            }
            DriverCall::Follow { upstream, discard, redundant } => {
                let kind = if redundant {
                    DiscardedCopyKind::Redundant
                } else {
                    DiscardedCopyKind::Discarded
                };
                let discard = discard.then_some(kind);
                self.run_mutation(deadline, |server, it| {
                    roles::follow(server, it, &upstream, discard)
                })?;
                json!({})
            }
            DriverCall::Promote { at_least } => {
                let promote =
                    |server: &_, it: &mut _| roles::promote(server, it, at_least.as_ref());
                json!(self.run_mutation(deadline, promote)?)
            }
            DriverCall::Admit { open } => {
                self.run_mutation(deadline, |server, it| {
                    roles::set_client_access(server, it, open)
                })?;
                json!({})
            }
            DriverCall::Sync { standbys } => {
                let standbys = self
                    .run_mutation(deadline, |_, it| roles::wait_for_standby_acks(it, standbys))?;
                json!(SyncResponse { standbys })
            }
            DriverCall::CheckWrite { key, value } => {
                match value {
                    Some(value) => self.run_as_client(&["SET", &key, &value], deadline)?,
                    None => self.run_as_client(&["DEL", &key], deadline)?,
                };
                json!({})
            }
            DriverCall::CheckRead { key } => {
                json!(CheckReadResponse {
                    value: self.run_as_client(&["GET", &key], deadline)?.pop()
                })
            }
        })
    }

    /// Runs a modifying operation exactly once. It is not retried on a new connection, because that
    /// could reach a server that has restarted.
    fn run_mutation<T>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&ValkeyServer, &mut RespConnection) -> Result<T>,
    ) -> Result<T> {
        let server = self.server()?;
        let mut session = self.session.try_lock_until(deadline).ok_or(Error::Silent)?;
        let connect = || roles::connect_exclusively(server, deadline);
        with_cached_connection(&mut session, deadline, connect, |it| it.run(&["CLIENT", "ID"]))?;
        let result = work(server, session.as_mut().ok_or(Error::Closed)?);
        session.take_if(|it| !it.is_reusable());
        result
    }

    fn run_as_client(&self, words: &[&str], deadline: Instant) -> Result<Vec<String>> {
        let server = self.server()?;
        let address = join_address(&server.hello.listen_host, &server.hello.port.to_string());
        let connect = || server.log_in(RespConnection::connect_tcp(&address, deadline)?);
        with_cached_connection(&mut self.client.lock(), deadline, connect, |it| it.run(words))
    }
}
