//! Client methods that read the hash-chained audit log.

use tonic::Streaming;

use super::{CallError, Client, Safety};
use crate::method;
use crate::pb::v1;

impl Client {
    /// Streams audit records in order. The caller must apply its own timeout to the stream.
    ///
    /// # Errors
    /// [`CallError`] if no coordinator opens the stream. Later errors arrive through the stream.
    pub async fn list_audit(
        &self,
        request: v1::ListAuditRequest,
    ) -> Result<Streaming<v1::AuditRecord>, CallError> {
        self.retry(Safety::Read, |calls, _| method::LIST_AUDIT.open(calls.channel(), &request))
            .await
    }

    /// Returns the sequence number and hash of the newest audit record.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    pub async fn audit_head(&self) -> Result<v1::AuditHeadResponse, CallError> {
        self.read(method::AUDIT_HEAD, &v1::AuditHeadRequest {}).await
    }
}
