//! Tests a network partition between a primary and its standbys without needing root. The instances
//! connect to each other through TCP relays that can stop forwarding. Clients and coordinators can
//! still reach the old primary.

use std::io;
use std::time::Instant;

use regent_core::spec::ReplicationMode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::load::Load;
use super::rig::Rig;

/// Passes connections on to one port. While it is cut, no byte and no end of a connection gets through.
struct Relay {
    port: u16,
    is_cut: watch::Sender<bool>,
}

impl Relay {
    async fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, (is_cut, cut)) = (listener.local_addr().unwrap().port(), watch::channel(false));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(join(client, target, cut.clone()));
            }
        });
        Self { port, is_cut }
    }
}

async fn whole(cut: &mut watch::Receiver<bool>) -> io::Result<()> {
    cut.wait_for(|is_cut| !is_cut).await.map(drop).map_err(io::Error::other)
}

async fn join(client: TcpStream, target: u16, mut cut: watch::Receiver<bool>) -> io::Result<()> {
    whole(&mut cut).await?;
    let server = TcpStream::connect(("127.0.0.1", target)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) =
        (client.into_split(), server.into_split());
    tokio::try_join!(pass(from_client, to_server, cut.clone()), pass(from_server, to_client, cut))?;
    Ok(())
}

async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut cut: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut bytes = vec![0; 1 << 16];
    loop {
        let read = from.read(&mut bytes).await;
        whole(&mut cut).await?;
        match read? {
            0 => return Ok(()),
            count => to.write_all(&bytes[..count]).await?,
        }
    }
}

/// `make test` runs these.
mod basic {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_primary_that_no_standby_reaches_is_replaced_and_no_acknowledged_row_is_lost() {
        let (mut rig, ground) = Rig::laid_out("isolated", ReplicationMode::Quorum).await;
        let mut relays = Vec::new();
        for instance in rig.instances() {
            relays.push(Relay::to(instance.port).await);
        }
        rig.declare_all(|spec| {
            for (instance, relay) in spec.instances.iter_mut().zip(&relays) {
                instance.address = format!("127.0.0.1:{}", relay.port);
            }
        })
        .await;
        rig.start(&ground).await;
        let old = rig.redundant().await;
        let load = Load::start(&rig).await;

        let fault = Instant::now();
        relays[old].is_cut.send_replace(true);
        let first = load.resumed(fault, Some(old)).await;
        load.progress(100).await;
        relays[old].is_cut.send_replace(false);
        assert_eq!(rig.redundant().await, first.host, "the primary that took over stays");
        assert!(rig.seen(old).await.is_standby());

        let operation = rig.finished().await;
        assert_eq!(operation.verdict, "PrimaryIsolated", "{operation:?}");
        load.all_kept(&rig).await;
    }
}
