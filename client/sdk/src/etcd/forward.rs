//! Passes another client's request on to the store, for `berth ui`.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Request, Response};
use hyper::body::Incoming;

use super::{EtcdClient, FORM_TYPE};
use crate::error::SdkError;
use crate::transport::Call;

impl EtcdClient {
    /// Sends a request to the first member that accepts a connection, and returns once the response's headers have
    /// arrived. There is no timeout. The request's own headers replace the client's password.
    ///
    /// # Errors
    /// If no member responds.
    #[doc(hidden)]
    pub async fn forward(&self, request: &Request<Bytes>) -> Result<Response<Incoming>, SdkError> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut at = first;
        loop {
            let mut call = Call::new(request.method().clone(), request.uri().to_string());
            if !request.body().is_empty() {
                call = call.body(FORM_TYPE, request.body().clone());
            }
            if let Some(credentials) = &self.authorization {
                call = call.header(AUTHORIZATION, credentials.clone());
            }
            for (name, value) in request.headers() {
                call = call.header(name.clone(), value.clone());
            }
            let result = self.member_transport(at).open(call).await;
            let is_unsent = matches!(result, Err(SdkError::Connect { .. } | SdkError::Tls { .. }));
            if !is_unsent || at + 1 == first + self.members.len() {
                self.preferred.store(at % self.members.len(), Ordering::Relaxed);
                return result;
            }
            at += 1;
        }
    }
}
