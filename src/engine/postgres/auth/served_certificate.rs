//! Finds out which TLS certificate PostgreSQL is actually serving, and reloads the server after a
//! renewal. PostgreSQL reads a renewed certificate file only on a reload.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::unchecked::unverified_connector;
use crate::capability::ServedCertificate;
use crate::engine::ServerProcess;
use crate::error::{ServerChangeError, SqlError};
use crate::postgres::config::reload_proof;
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::replication::protocol::SSL_REQUEST;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Query for the server's TLS file names, with the certificate first, and for the server's start
/// time.
const TLS_FILES_SQL: &str =
    "SELECT ARRAY[current_setting('ssl_cert_file'), current_setting('ssl_key_file'),
  current_setting('ssl_ca_file'), current_setting('ssl_crl_file')] AS files,
  pg_postmaster_start_time()::text AS started WHERE current_setting('ssl') = 'on'";

async fn fetch_certificate(port: u16) -> io::Result<Vec<u8>> {
    let mut tcp = TcpStream::connect(("127.0.0.1", port)).await?;
    tcp.write_all(&SSL_REQUEST).await?;
    if tcp.read_u8().await? != b'S' {
        return Err(io::Error::other("the server refuses TLS"));
    }
    let name = tcp.peer_addr()?.ip().into();
    let mut stream = unverified_connector()?.connect(name, tcp).await?;
    let first = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).map(|it| it.to_vec());
    // Otherwise the server logs the end of the connection as an error.
    let _ = stream.shutdown().await;
    first.ok_or_else(|| io::Error::other("the server presented no TLS certificate"))
}

impl Postgres {
    /// Returns the certificate that the server presents, or `None` if TLS is off. First reloads the
    /// server if a TLS file has changed since the `last` check. If nothing has changed, this costs
    /// one small query.
    ///
    /// # Errors
    /// When the server does not respond.
    pub async fn served(
        &self,
        last: Option<&ServedCertificate>,
        postmaster: &dyn ServerProcess,
    ) -> Result<Option<ServedCertificate>, ServerChangeError> {
        let by = Instant::now() + CHECK_TIMEOUT;
        let rows = self
            .monitor(by)
            .await?
            .prepared_rows("read the names of the TLS files", TLS_FILES_SQL, by)
            .await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let (names, started): (Vec<String>, String) = (get(row, "files")?, get(row, "started")?);
        let (file, stamps, on_disk) = self
            .run_file_io(move |options, _| {
                let stamp = |name: &String| {
                    let meta =
                        options.data_dir.join(name).metadata().ok().filter(|it| it.is_file())?;
                    Some((meta.ino(), meta.ctime(), meta.ctime_nsec()))
                };
                let file = options.data_dir.join(&names[0]);
                let stamps: Vec<_> = names.iter().map(stamp).collect();
                let on_disk = CertificateDer::from_pem_file(&file).ok().map(|it| it.to_vec());
                Ok((file, stamps, on_disk))
            })
            .await?;
        let last = last.filter(|last| last.started == started);
        if let Some(last) = last.filter(|last| last.stamps == stamps) {
            return Ok(Some(last.clone()));
        }
        let read = async || {
            let ended = timeout_at(by, fetch_certificate(self.options.port)).await;
            ended
                .map_err(|_| SqlError::TimedOut("complete a TLS handshake"))?
                .map_err(ServerChangeError::Upstream)
        };
        let mut certificate = read().await?;
        if last.is_some() || on_disk.as_ref() != Some(&certificate) {
            tracing::info!(
                file = %file.display(),
                "a TLS certificate or key file has changed; reloading PostgreSQL"
            );
            postmaster.reload().await.map_err(ServerChangeError::Signal)?;
            reload_proof::wait_for_signal_handling(&self.options, by).await?;
            certificate = read().await?;
        }
        let is_stale = on_disk.as_ref() != Some(&certificate);
        Ok(Some(ServedCertificate { file, certificate, is_stale, started, stamps }))
    }
}
