//! Several writes in one step, which etcd does not have.

use berth_wire::transaction::{Transaction, TransactionAnswer};
use http::{Method, StatusCode};

use super::{EtcdClient, Failures, JSON_TYPE, OutgoingRequest};
use crate::error::SdkError;

/// The number of the refusal while a member of an early version is in the cluster.
const UNSUPPORTED_BY_MEMBER: u16 = 302;

impl EtcdClient {
    /// Makes all writes in order, or none of them.
    ///
    /// # Errors
    /// What did not hold, as [`SdkError::Store`] with the key in `cause`: nothing is written then. A store that knows no
    /// transactions is told apart by [`SdkError::knows_no_transactions`]. Else as [`EtcdClient::set`].
    pub async fn transaction(&self, transaction: &Transaction) -> Result<TransactionAnswer, SdkError> {
        // Documents of strings and numbers can always be written.
        let text = serde_json::to_string(transaction).unwrap_or_default();
        let outgoing = OutgoingRequest {
            method: &Method::POST,
            path: "/berth/transaction",
            body: Some((JSON_TYPE, &text)),
        };
        let reply = self
            .send_with_failover(&outgoing)
            .await
            .map_err(Failures::into_error)?;
        if reply.status.is_success() {
            return serde_json::from_slice(&reply.body).map_err(|_| self.unexpected(&reply));
        }
        let error = self.parse_error(&reply);
        if error.store_code() == Some(0) {
            // Without a number the document is of another API.
            return Err(self.unexpected(&reply));
        }
        Err(error)
    }
}

impl SdkError {
    /// Whether a transaction was refused because the store knows none: etcd, an early Berth, or a cluster with a member of
    /// an early version. Nothing was written; single writes still work.
    #[must_use]
    pub fn knows_no_transactions(&self) -> bool {
        // An early Berth has its own paths for root alone, and says so first.
        let unknown = [
            StatusCode::NOT_FOUND,
            StatusCode::METHOD_NOT_ALLOWED,
            StatusCode::UNAUTHORIZED,
        ];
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
            | Self::Engine { .. }
            | Self::TooLong { .. }
            | Self::Unsendable { .. }
            | Self::Input(_) => false,
        }
    }
}
