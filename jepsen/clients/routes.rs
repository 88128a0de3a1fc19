//! The `routes` workload, in which consumers query coordinators, DNS, agents and proxies for the
//! current primary.

use std::net::SocketAddr;
use std::time::Duration;

use regent_checkers::{Epoch, Op};
use regent_lab::databases::http;
use regent_lab::writer::valkey::find_primary;
use regent_lab::writer::{ClientTiming, DatabaseAccess};
use regent_rpc::client::Client;
use regent_rpc::pb::v1::ResolveRequest;
use regent_rpc::pb::v1::routing_service_client::RoutingServiceClient;
use serde_json::json;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::crew::Running;
use crate::journal::{Journal, op, wire_epoch};

const PATIENCE: Duration = Duration::from_secs(1);

/// What a consumer asks.
pub enum Source {
    /// The first node of this client.
    Node(Client),
    /// A node's name server.
    Dns {
        /// Where it listens.
        address: SocketAddr,
        /// Its zone.
        zone: String,
        /// The names of all instances.
        instances: Vec<String>,
    },
    /// The health check of an agent.
    Agent {
        /// Its instance.
        instance: String,
        /// `host:port`.
        address: String,
    },
    /// A node's port for the clients of Sentinel.
    Sentinel {
        /// `host:port`.
        address: String,
        /// The hosts.
        access: DatabaseAccess,
        /// Their names.
        instances: Vec<String>,
    },
    /// The write port of a proxy, with a new connection each time.
    Proxy {
        /// The login through it.
        access: DatabaseAccess,
        /// The names of the login's hosts.
        instances: Vec<String>,
    },
}

#[derive(Default)]
struct Answer {
    primary: Option<String>,
    epoch: Option<Epoch>,
    version: Option<u64>,
}

impl Source {
    /// `None`: no answer.
    async fn ask(&self, service: &str) -> Option<Answer> {
        let named = |primary| Some(Answer { primary, ..Answer::default() });
        match self {
            Self::Node(client) => {
                let (_, channel) = client.channels().into_iter().next()?;
                let ask = ResolveRequest { service: service.to_owned(), client: None };
                let routes = RoutingServiceClient::new(channel)
                    .resolve(ask)
                    .await
                    .ok()?
                    .into_inner()
                    .routes?;
                let primary = routes.write.map(|write| write.instance);
                Some(Answer {
                    primary,
                    epoch: wire_epoch(routes.epoch),
                    version: Some(routes.revision),
                })
            }
            Self::Dns { address, zone, instances } => {
                let records =
                    srv(*address, &format!("_postgresql._tcp.primary.{service}.{zone}")).await?;
                let has = |name: &&String| {
                    let label = label(name);
                    records.windows(label.len()).any(|bytes| bytes == label)
                };
                named(instances.iter().find(has).cloned())
            }
            Self::Agent { instance, address } => {
                let answer = http::get(address, "/primary", PATIENCE).await?;
                named((answer.code == 200).then(|| instance.clone()))
            }
            Self::Sentinel { address, access, instances } => {
                let at = find_primary(address, service, access, PATIENCE).await.ok()?;
                named(at.map(|at| instances[at].clone()))
            }
            Self::Proxy { access, instances } => {
                let (_, at) = access.connect_writable(ClientTiming::STEADY, 0).await.ok()?;
                named(instances.get(at).cloned())
            }
        }
    }
}

fn label(name: &str) -> Vec<u8> {
    [&[u8::try_from(name.len()).unwrap_or(0)], name.as_bytes()].concat()
}

/// The bytes of the records that answer a question for SRV records.
async fn srv(server: SocketAddr, name: &str) -> Option<Vec<u8>> {
    let mut question = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    question.extend(name.split('.').flat_map(label));
    question.extend([0, 0, 33, 0, 1]);
    let socket = UdpSocket::bind("0.0.0.0:0").await.ok()?;
    socket.connect(server).await.ok()?;
    socket.send(&question).await.ok()?;
    let mut reply = [0; 1_500];
    let length = socket.recv(&mut reply).await.ok()?;
    Some(reply.get(question.len()..length)?.to_vec())
}

/// One consumer, with a pause of about `every` between its questions.
pub async fn ask(
    source: Source,
    path: String,
    service: String,
    every: Duration,
    journal: Journal,
    running: Running,
) {
    let process = journal.process();
    let (mut newest, mut is_connected) = ((None, None), false);
    while running.after(every).await {
        let began_ns = journal.clock().now_ns();
        let Ok(Some(answer)) = timeout(PATIENCE, source.ask(&service)).await else {
            is_connected = false;
            continue;
        };
        let Answer { primary, epoch, version } = answer;
        // A node that has lost its power may begin with an older table, which a router drops by its revision.
        // Such a table must name no primary.
        if !is_connected && primary.is_none() && (epoch, version) < newest {
            continue;
        }
        (newest, is_connected) = ((epoch, version), true);
        let value = json!({ "primary": primary, "version": version });
        process.saw(began_ns, Op { value, epoch, path: path.clone(), ..op("route", &service) });
    }
}
