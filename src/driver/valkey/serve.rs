//! The loop over stdin, with a thread for each call. Nothing but answers may reach stdout.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::discard::CopyKind;
use super::error::{Error, Result};
use super::observe::Observer;
use super::peers::Peers;
use super::resp::{Connection, join_address, with_kept};
use super::server::Server;
use super::{roles, start};
use crate::wire::{Call, Found, Greeting, Pinged, Synced, VERSION};

#[derive(Default)]
struct Valkey {
    server: OnceLock<Arc<Server>>,
    observer: Observer,
    peers: Peers,
    /// The connection of the changing calls.
    session: Mutex<Option<Connection>>,
    /// The client session of `regent driver check` and of a drill.
    client: Mutex<Option<Connection>>,
}

/// Answers the requests of stdin on stdout, until stdin ends. The caller must then exit the process.
pub fn serve() {
    let valkey = Arc::new(Valkey::default());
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
            let call = Call::deserialize(&request)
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

impl Valkey {
    fn server(&self) -> Result<&Arc<Server>> {
        self.server.get().ok_or_else(|| Error::other("the first call must be hello"))
    }

    fn answer(&self, call: Call, deadline: Instant) -> Result<Value> {
        Ok(match call {
            Call::Hello(hello) => {
                let server = Arc::new(Server::new(hello)?);
                self.server.get_or_init(|| server);
                json!(Greeting { version: VERSION, engine: "valkey".into() })
            }
            Call::Prepare {} => json!(start::prepare(self.server()?)?),
            Call::Observe {} => json!(self.observer.observe(self.server()?, deadline)?),
            Call::Ping { address } => json!(Pinged { pong: self.peers.ping(&address, deadline)? }),
            Call::Detach {} => {
                let info = self.change(deadline, |_, it| roles::detach(it))?;
                json!(self.observer.describe(self.server()?, &info))
            }
            Call::Follow { upstream, discard, redundant } => {
                let kind = if redundant { CopyKind::Redundant } else { CopyKind::Discarded };
                let discard = discard.then_some(kind);
                self.change(deadline, |server, it| roles::follow(server, it, &upstream, discard))?;
                json!({})
            }
            Call::Promote { at_least } => {
                let promote =
                    |server: &_, it: &mut _| roles::promote(server, it, at_least.as_ref());
                json!(self.change(deadline, promote)?)
            }
            Call::Admit { open } => {
                self.change(deadline, |server, it| roles::admit(server, it, open))?;
                json!({})
            }
            Call::Sync { standbys } => {
                let standbys = self.change(deadline, |_, it| roles::sync(it, standbys))?;
                json!(Synced { standbys })
            }
            Call::CheckWrite { key, value } => {
                match value {
                    Some(value) => self.as_client(&["SET", &key, &value], deadline)?,
                    None => self.as_client(&["DEL", &key], deadline)?,
                };
                json!({})
            }
            Call::CheckRead { key } => {
                json!(Found { value: self.as_client(&["GET", &key], deadline)?.pop() })
            }
        })
    }

    /// Runs a change once. It is not retried on a new connection, which could reach a restarted server.
    fn change<T>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&Server, &mut Connection) -> Result<T>,
    ) -> Result<T> {
        let server = self.server()?;
        let mut session = self.session.try_lock_until(deadline).ok_or(Error::Silent)?;
        let connect = || roles::take_over(server, deadline);
        with_kept(&mut session, deadline, connect, |it| it.run(&["CLIENT", "ID"]))?;
        let result = work(server, session.as_mut().ok_or(Error::Closed)?);
        session.take_if(|it| !it.is_reusable());
        result
    }

    fn as_client(&self, words: &[&str], deadline: Instant) -> Result<Vec<String>> {
        let server = self.server()?;
        let address = join_address(&server.hello.listen_host, &server.hello.port.to_string());
        let connect = || server.log_in(Connection::tcp(&address, deadline)?);
        with_kept(&mut self.client.lock(), deadline, connect, |it| it.run(words))
    }
}
