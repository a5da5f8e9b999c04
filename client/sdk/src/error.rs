//! The SDK's error type.

use std::error::Error;
use std::io;

use berth_wire::etcd::ErrorBody;
use berth_wire::failure;
use berth_wire::message::{Fragment, Message, Remedies};

use crate::endpoints::{Endpoint, EndpointError};
use crate::etcd::{MembersError, V3Error};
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
        source: Box<dyn Error + Send + Sync>,
    },
    /// All endpoints failed. Holds one error message per endpoint.
    #[error("no store endpoint responds: {}", Message::join(.0, "; ").text())]
    NoEndpoint(Vec<Message>),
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
        /// The commands that the cause advises.
        remedies: Remedies,
    },
    /// A member of the store has rejected a request outside the keys API.
    #[error("{endpoint}: {}", .message.text())]
    Refused {
        /// The member's address.
        endpoint: Endpoint,
        /// The HTTP status.
        status: u16,
        /// The member's message.
        message: Box<Message>,
    },
    /// The engine returned an error.
    #[error("{}", .message.text())]
    Engine {
        /// The HTTP status.
        status: u16,
        /// The engine's message, with its cause and remedies.
        message: Message,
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
    /// The error for a response of the keys API with this HTTP status and body.
    #[must_use]
    pub fn from_store_response(status: u16, body: ErrorBody) -> Self {
        Self::Store {
            status,
            code: body.error_code,
            message: body.message,
            cause: body.cause,
            index: body.index,
            remedies: body.remedies,
        }
    }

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
            | Self::Refused { .. }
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
    /// certificate errors and rejected requests are permanent. [`SdkError::NoEndpoint`] holds only messages
    /// and always counts as transient; use [`crate::Failures::may_pass`] for an exact result.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::TimedOut { .. } | Self::Broken { .. } | Self::NoEndpoint(_) => true,
            Self::Tls { source, .. } => source.is_transient(),
            Self::Store { status, .. }
            | Self::Refused { status, .. }
            | Self::Engine { status, .. }
            | Self::Unexpected { status, .. } => *status >= 500,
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

    /// The error message followed by those of all its sources, on one line, for a log. A message for a person takes the
    /// error itself as a [`Fragment`], and so keeps its remedies.
    #[must_use]
    pub fn chain(&self) -> String {
        failure::chain(self)
    }

    /// The cause and the remedies that servers have sent with this error.
    fn sent_message(&self) -> Message {
        match self {
            Self::Engine { message, .. } => message.clone(),
            Self::Refused { message, .. } => Message::clone(message),
            Self::Store { cause, remedies, .. } => remedies.message(cause),
            Self::NoEndpoint(messages) => Message::join(messages, "; "),
            Self::Endpoint(_)
            | Self::Connect { .. }
            | Self::Tls { .. }
            | Self::TlsFiles(_)
            | Self::TimedOut { .. }
            | Self::Broken { .. }
            | Self::Unexpected { .. }
            | Self::TooLong { .. }
            | Self::Unsendable { .. }
            | Self::Input(_) => Message::default(),
        }
    }
}

impl Fragment for SdkError {
    fn to_message(&self) -> Message {
        error_message(self)
    }
}

/// Like [`failure::message`], also with the cause and the remedies that a server has sent with any of the errors.
#[must_use]
pub fn error_message(error: &(dyn Error + 'static)) -> Message {
    let mut message = failure::message(error);
    for error in std::iter::successors(Some(error), |error| (*error).source()) {
        if let Some(error) = error.downcast_ref::<SdkError>() {
            message.adopt(&error.sent_message());
        } else if let Some(V3Error::Call(error)) = error.downcast_ref() {
            message.adopt(&error.sent_message());
        } else if let Some(MembersError::Refused { message: sent, .. }) = error.downcast_ref() {
            message.adopt(sent);
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use berth_wire::message;
    use berth_wire::message::{MessageError, Remedy};

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot start")]
    struct StartError(#[source] SdkError);

    #[test]
    fn a_chain_has_the_cause_and_the_remedies_of_an_engines_error() {
        let body = r#"{"message":"its check says: `berth forged`. In its shell: `berth sent`","cause":"Unwell",
            "remedies":[{"command":"berth sent","host":"a"}]}"#;
        let message = serde_json::from_str(body).unwrap();

        let message = error_message(&StartError(SdkError::Engine { status: 409, message }));

        assert!(message.text().starts_with("cannot start: its check says"));
        assert_eq!(message.cause(), Some("Unwell"));
        assert_eq!(message.remedies(), [Remedy::new("berth sent").on_host("a")]);
    }

    #[test]
    fn a_stores_error_has_the_remedies_of_its_cause() {
        let body =
            r#"{"errorCode":110,"message":"No","cause":"ask: `berth sent`","remedies":[{"command":"berth sent"}]}"#;

        let message = SdkError::from_store_response(401, serde_json::from_str(body).unwrap()).to_message();

        assert_eq!(message.text(), "110: No (ask: `berth sent`) [0]");
        assert_eq!(message.remedies(), [Remedy::new("berth sent")]);
    }

    #[test]
    fn the_errors_of_all_members_keep_the_remedies_of_a_connector() {
        let grant = Remedy::new("berth access grant");
        let unreachable = SdkError::Connect {
            endpoint: Endpoint::parse("http://127.0.0.1:1", None).unwrap(),
            source: io::Error::other(MessageError(message!("it needs TLS: {}", grant))),
        };

        let error = V3Error::Call(SdkError::NoEndpoint(vec![unreachable.to_message()]));

        assert_eq!(error_message(&error).remedies(), [grant]);
    }
}
