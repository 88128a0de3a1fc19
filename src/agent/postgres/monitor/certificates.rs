//! Monitors this host's TLS certificates: the agent's own and the one that PostgreSQL serves. It
//! warns a month before a certificate expires, and makes PostgreSQL load a renewed one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::role::condition::ConditionKind;
use regent_engine::{ServedCertificate, ServerSettings};
use regent_rpc::tls::{Tls, expiry_of_der, expiry_of_file};
use tokio::sync::mpsc;

use crate::guard::FencerHandle;
use crate::report::TaskReport;
use crate::status::StatusPage;
use crate::ticker::Ticker;

/// The interval between checks. A check costs one small query and reading a few small files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks and reports the TLS certificates until the agent exits. `configured` is the certificate
/// that PostgreSQL will serve when it starts.
pub async fn watch(
    tls: Arc<Tls>,
    server: Option<(Arc<dyn ServerSettings>, FencerHandle)>,
    configured: Option<PathBuf>,
    ticker: Ticker,
    page: Arc<Mutex<StatusPage>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let mut served: Option<ServedCertificate> = None;
    while !reports.is_closed() {
        let bundle = tls.bundle_sha256();
        if page.lock().ca_bundle_sha256.replace(bundle.clone()).as_ref() != Some(&bundle) {
            let _ = reports.send(TaskReport::Bundle(
                bundle.get(..16).and_then(|it| u64::from_str_radix(it, 16).ok()),
            ));
        }
        let _ = reports.send(TaskReport::CertificateEnd(tls.valid_until()));
        served = match server.as_ref().filter(|(_, guard)| guard.is_server_running()) {
            Some((engine, guard)) => engine.served(served.as_ref(), guard).await.unwrap_or(served),
            None => None,
        };
        let stale = served.as_ref().filter(|it| it.is_stale).map(|it| {
            format!(
                "PostgreSQL is not using the TLS certificate in {}, even after a reload; see \
                 PostgreSQL's log for the reason",
                it.file.display()
            )
        });
        let _ = reports.send(TaskReport::Condition(ConditionKind::CertificateNotLoaded, stale));
        let (tls, served, configured) = (Arc::clone(&tls), served.clone(), configured.clone());
        let expiry_check = regent_tasks::spawn_blocking(move || {
            let what = |path: &PathBuf| format!("PostgreSQL's certificate {}", path.display());
            let server = match served {
                Some(served) => expiry_of_der(&what(&served.file), &served.certificate),
                None => configured.and_then(|path| expiry_of_file(&what(&path), &path)),
            };
            tls.expiry_warnings().into_iter().chain(server).collect::<Vec<_>>()
        });
        let found = expiry_check.await.unwrap_or_default();
        let detail =
            (!found.is_empty()).then(|| format!("{}: renew the certificate", found.join("; ")));
        let _ = reports.send(TaskReport::Condition(ConditionKind::CertificateExpires, detail));
        ticker.sleep_aligned(CHECK_INTERVAL).await;
    }
}
