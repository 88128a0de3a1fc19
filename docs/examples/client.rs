//! The code examples for the Rust client that appear in docs/rust.md.

use std::error::Error;
use std::path::PathBuf;

use regent_core::lease::EpochGuard;
use regent_rpc::client::{CampaignOptions, Client, ClientOptions, Safety, Session, SessionOptions};
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::tls::{Tls, TlsFiles};

type Outcome<T> = Result<T, Box<dyn Error>>;

pub fn connect(endpoints: &[String], ca: PathBuf, cert: PathBuf, key: PathBuf) -> Outcome<Client> {
    let tls = Tls::load(TlsFiles { cert, key, ca, revoked: None, trust: None })?;
    Ok(Client::new(endpoints, tls, ClientOptions::default())?)
}

pub async fn lead(client: &Client, resource: &mut EpochGuard) -> Outcome<()> {
    let session = Session::open(client, SessionOptions::default()).await?;
    let election = "nightly".parse()?;
    let lease = session.campaign(&election, b"worker-1", CampaignOptions::default()).await?;
    if lease.is_held() {
        // The receiver of each write does this, and refuses an epoch below its highest.
        resource.admit(lease.epoch())?;
    }
    lease.resign().await?;
    Ok(session.close().await?)
}

pub async fn primary(client: &Client, service: &str) -> Outcome<Option<String>> {
    let request = v1::ResolveRequest { service: service.to_owned(), client: None };
    let answer = client.call(Safety::Read, method::RESOLVE, &request).await?;
    Ok(answer.routes.and_then(|routes| routes.write).map(|write| write.address))
}
