//! Provides TLS certificates for coordinators, instances, routers, users and the operator itself.
//! They are issued by the operator's own certificate authority or by cert-manager, and stored in
//! Secrets as `tls.crt`, `tls.key` and `ca.crt`.

mod authority;
mod rotation;
mod secrets;
#[cfg(test)]
mod tests;
mod x509;

pub use rotation::{bundle_metric, renew_and_rotate};
pub use secrets::{
    CertificateFiles, CertificateRequest, DIRECTORY, ensure, load, remove, secret_name,
};
