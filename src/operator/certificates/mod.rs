//! Provides TLS certificates for coordinators, instances, routers, users and the operator itself.
//! They are issued by the operator's own certificate authority or by cert-manager, and stored in
//! Secrets as `tls.crt`, `tls.key` and `ca.crt`.

mod authority;
mod rotation;
mod secrets;
#[cfg(test)]
mod tests;
mod x509;

pub use rotation::{renew_and_rotate, trust_bundle_metric_line};
pub use secrets::{
    CertificateFiles, CertificateRequest, TLS_MOUNT_DIR, ensure_certificate, load_mounted_tls,
    remove, secret_name,
};
