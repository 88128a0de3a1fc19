//! The audit chain.

use tonic::Streaming;

use super::{CallError, Client, Safety};
use crate::method;
use crate::pb::v1;

impl Client {
    /// Records in order. The deadline is the caller's.
    ///
    /// # Errors
    /// [`CallError`] when no node begins; later the stream's own status.
    pub async fn list_audit(
        &self,
        request: v1::ListAuditRequest,
    ) -> Result<Streaming<v1::AuditRecord>, CallError> {
        self.retry(Safety::Read, |calls, _| method::LIST_AUDIT.open(calls.channel(), &request))
            .await
    }

    /// Number and hash of the newest record.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn audit_head(&self) -> Result<v1::AuditHeadResponse, CallError> {
        self.read(method::AUDIT_HEAD, &v1::AuditHeadRequest {}).await
    }
}
