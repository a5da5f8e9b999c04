//! The SDK's error type.

use std::io;

use crate::endpoints::{Endpoint, EndpointError};
use crate::tls::{TlsFilesError, TlsProblem};

/// Why a request failed. The message names the server and the object involved.
#[derive(Debug, thiserror::Error)]
pub enum SdkError {
    /// The server address is invalid.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// Connecting failed, so the request was never sent.
    #[error("cannot connect to {endpoint}")]
    Connect {
        /// The server address.
        endpoint: Endpoint,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The TLS handshake failed, so the request was not processed.
    #[error("no TLS with {endpoint}")]
    Tls {
        /// The server address.
        endpoint: Endpoint,
        /// The underlying TLS error.
        source: TlsProblem,
    },
    /// The client's certificate files cannot be loaded.
    #[error(transparent)]
    TlsFiles(#[from] TlsFilesError),
    /// The request timed out; it may or may not have been processed.
    #[error("{endpoint} did not respond within {seconds} s")]
    TimedOut {
        /// The server address.
        endpoint: Endpoint,
        /// The timeout, in seconds.
        seconds: u64,
    },
    /// The connection broke or the response was not HTTP; the request may or may not have been processed.
    #[error("the connection to {endpoint} broke")]
    Broken {
        /// The server address.
        endpoint: Endpoint,
        /// The I/O or HTTP error that broke the connection.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// All endpoints failed. Holds one error message per endpoint.
    #[error("no store endpoint responds: {}", .0.join("; "))]
    NoEndpoint(Vec<String>),
    /// The store returned a v2 keys API error.
    #[error("{code}: {message} ({cause}) [{index}]")]
    Store {
        /// The HTTP status.
        status: u16,
        /// The etcd error code.
        code: u16,
        /// The error message returned by the store.
        message: String,
        /// The `cause` field of the etcd error, usually the affected key.
        cause: String,
        /// The store's index at the time of the error.
        index: u64,
    },
    /// The engine returned an error.
    #[error("{message}")]
    Engine {
        /// The HTTP status.
        status: u16,
        /// The engine's error message.
        message: String,
    },
    /// The response is not valid for this API.
    #[error("{endpoint} responded with status {status} and an unexpected body: {text:?}")]
    Unexpected {
        /// The server address.
        endpoint: Endpoint,
        /// The HTTP status.
        status: u16,
        /// The beginning of the unexpected response body.
        text: String,
    },
    /// The response exceeds the size limit.
    #[error("the response from {endpoint} is longer than {limit} bytes")]
    TooLong {
        /// The server address.
        endpoint: Endpoint,
        /// The maximum allowed response size, in bytes.
        limit: usize,
    },
    /// A value cannot be encoded in a request.
    #[error("{what} cannot be sent in a request: {text:?}")]
    Unsendable {
        /// What kind of value could not be sent in the request; used in the error message.
        what: &'static str,
        /// The value that could not be sent in the request, or the error from encoding it.
        text: String,
    },
    /// The request body could not be read from its source.
    #[error("cannot read the data to upload")]
    Input(#[source] io::Error),
}

impl SdkError {
    /// Whether the server was unreachable or the connection failed before the response was complete.
    #[must_use]
    pub fn is_connection(&self) -> bool {
        match self {
            Self::Connect { .. }
            | Self::Tls { .. }
            | Self::TimedOut { .. }
            | Self::Broken { .. }
            | Self::NoEndpoint(_) => true,
            Self::Endpoint(_)
            | Self::TlsFiles(_)
            | Self::Store { .. }
            | Self::Engine { .. }
            | Self::Unexpected { .. }
            | Self::TooLong { .. }
            | Self::Unsendable { .. }
            | Self::Input(_) => false,
        }
    }

    /// The v2 keys API error code, if the store returned one.
    #[must_use]
    pub fn store_code(&self) -> Option<u16> {
        if let Self::Store { code, .. } = self {
            Some(*code)
        } else {
            None
        }
    }

    /// Whether a healthy store rejected the request, so that retrying would not help.
    #[must_use]
    pub fn is_store_refusal(&self) -> bool {
        matches!(self, Self::Store { status, .. } if *status < 500)
    }

    /// Whether the error is transient: the server is unreachable or not ready. Authentication errors,
    /// certificate errors and rejected requests are permanent. [`SdkError::NoEndpoint`] holds only strings
    /// and always counts as transient; use [`crate::Failures::may_pass`] for an exact result.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::TimedOut { .. } | Self::Broken { .. } | Self::NoEndpoint(_) => true,
            Self::Tls { source, .. } => source.is_transient(),
            Self::Store { status, .. } | Self::Engine { status, .. } | Self::Unexpected { status, .. } => {
                *status >= 500
            }
            Self::Endpoint(_) | Self::TlsFiles(_) | Self::TooLong { .. } | Self::Unsendable { .. } | Self::Input(_) => {
                false
            }
        }
    }

    /// The HTTP status of an engine error.
    #[must_use]
    pub fn engine_status(&self) -> Option<u16> {
        if let Self::Engine { status, .. } = self {
            Some(*status)
        } else {
            None
        }
    }

    /// The error message followed by those of all its sources, on one line.
    #[must_use]
    pub fn chain(&self) -> String {
        berth_wire::failure::chain(self)
    }
}
