//! Atomic multi-key v2 writes, a Berth extension.

use berth_wire::transaction::{Transaction, TransactionAnswer};
use http::{Method, StatusCode};

use super::{EtcdClient, Failures, JSON_TYPE, OutgoingRequest};
use crate::error::SdkError;

/// Error code returned while the cluster has a member that does not know transactions.
const UNSUPPORTED_BY_MEMBER: u16 = 302;

impl EtcdClient {
    /// Applies all writes atomically and in order.
    ///
    /// # Errors
    /// A failed condition returns [`SdkError::Store`] with the key in `cause`, and nothing is written. Use
    /// [`SdkError::knows_no_transactions`] to detect a store without transactions. Other errors are as for
    /// [`EtcdClient::set`].
    pub async fn transaction(&self, transaction: &Transaction) -> Result<TransactionAnswer, SdkError> {
        // Serializing strings and numbers cannot fail.
        let text = serde_json::to_string(transaction).unwrap_or_default();
        let outgoing = OutgoingRequest {
            method: &Method::POST,
            path: "/berth/transaction",
            body: Some((JSON_TYPE, &text)),
        };
        let reply = self.send_with_failover(&outgoing).await.map_err(Failures::into_error)?;
        if reply.status.is_success() {
            return serde_json::from_slice(&reply.body).map_err(|_| self.unexpected_response_error(&reply));
        }
        let error = self.parse_error(&reply);
        if error.store_code() == Some(0) {
            // Code 0 means that the response had no etcd error code, so report it as an unexpected response.
            return Err(self.unexpected_response_error(&reply));
        }
        Err(error)
    }
}

impl SdkError {
    /// Whether the store does not support transactions, as etcd does not.
    /// Nothing was written; single writes still work.
    #[must_use]
    pub fn knows_no_transactions(&self) -> bool {
        let unknown = [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED];
        match self {
            Self::Unexpected { status, .. } => unknown.iter().any(|known| known.as_u16() == *status),
            Self::Store { code, .. } => *code == UNSUPPORTED_BY_MEMBER,
            Self::Endpoint(_)
            | Self::Connect { .. }
            | Self::Tls { .. }
            | Self::TlsFiles(_)
            | Self::TimedOut { .. }
            | Self::Broken { .. }
            | Self::NoEndpoint(_)
            | Self::Refused { .. }
            | Self::Engine { .. }
            | Self::TooLong { .. }
            | Self::Unsendable { .. }
            | Self::Input(_) => false,
        }
    }
}
