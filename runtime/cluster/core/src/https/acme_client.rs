//! The connections through which `instant_acme` reaches the CA.

use std::error::Error;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use berth_tls::Pem;
use berth_wire::clock::parse_http_date;
use berth_wire::https::HttpsSetting;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::identity::machine::now;
use crate::transport::http::send_streaming;
use crate::transport::outbound::{Outbound, Target, read_system_cas, tls_trusting};

/// After this time a request has failed, and its order is resumed later.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// A longer response fails. A chain has a few KiB, and the store keeps it.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// Let's Encrypt's longest limit lasts a week. A longer `Retry-After` counts as this many seconds.
const MAX_RETRY_AFTER: i64 = 7 * 24 * 3_600;

type BoxError = Box<dyn Error + Send + Sync>;

/// The way to one CA. Its clones send one request at a time, which keeps them below the CA's rate limits.
#[derive(Debug, Clone)]
pub(super) struct AcmeClient {
    outbound: Arc<Outbound>,
    tls: Arc<ClientConfig>,
    turn: Arc<Mutex<()>>,
    /// The time that the last error's `Retry-After` names, in Unix seconds.
    retry_after: Arc<AtomicI64>,
}

/// The certificates of `--acme-ca`.
pub(crate) fn parse_cas(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = Pem::from_bytes(Path::new("--acme-ca"), pem.into());
    pem.certificates().map_err(|error| error.to_string())
}

/// Checks a URL of the CA. Only one on this host may lack TLS.
pub(crate) fn check_url(uri: &Uri) -> Result<(&str, bool), &'static str> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    match uri.scheme_str() {
        Some("https") if !host.is_empty() => Ok((host, true)),
        Some("http") if host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback()) => Ok((host, false)),
        _ => Err("expected an https:// URL"),
    }
}

impl AcmeClient {
    /// Reads the system's CAs, and so blocks.
    pub(super) fn new(setting: &HttpsSetting, outbound: Arc<Outbound>) -> Result<Self, String> {
        let mut trusted = read_system_cas().unwrap_or_default();
        if !setting.acme_ca.is_empty() {
            trusted.extend(parse_cas(&setting.acme_ca)?);
        }
        if trusted.is_empty() && setting.directory().starts_with("https:") {
            return Err("the scheduling host has no trusted CA certificates (package ca-certificates)".to_owned());
        }
        let tls = tls_trusting(trusted).map_err(|error| error.to_string())?;
        Ok(Self {
            outbound,
            tls: Arc::new(tls),
            turn: Arc::default(),
            retry_after: Arc::default(),
        })
    }

    /// A clone whose [`Self::retry_after`] concerns only its own requests.
    pub(super) fn for_one_name(&self) -> Self {
        Self {
            retry_after: Arc::default(),
            ..self.clone()
        }
    }

    pub(super) fn retry_after(&self) -> i64 {
        self.retry_after.load(Ordering::Relaxed)
    }

    async fn exchange(&self, mut request: Request<BodyWrapper<Bytes>>) -> Result<Response<Full<Bytes>>, BoxError> {
        let uri = request.uri().clone();
        let (host, has_tls) = check_url(&uri)?;
        let authority = uri.authority().map_or(host, |authority| authority.as_str());
        request.headers_mut().insert(header::HOST, authority.parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;

        let target = Target::Name {
            name: host.to_owned(),
            port: uri.port_u16().unwrap_or(if has_tls { 443 } else { 80 }),
        };
        let stream = self.outbound.connect(target).await?;
        let response = if has_tls {
            let name = ServerName::try_from(host.to_owned())?;
            let stream = TlsConnector::from(Arc::clone(&self.tls)).connect(name, stream).await?;
            send_streaming(stream, request).await?
        } else {
            send_streaming(stream, request).await?
        };

        let (parts, body) = response.into_parts();
        if !parts.status.is_success() {
            let time = parts
                .headers
                .get(header::RETRY_AFTER)
                .and_then(|value| parse_retry_after(value, now()));
            self.retry_after.store(time.unwrap_or(0), Ordering::Relaxed);
        }

        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        // A gateway's error page would otherwise be reported as invalid JSON.
        if !parts.status.is_success() && !body.trim_ascii_start().starts_with(b"{") {
            return Err(format!("HTTP status {}", parts.status).into());
        }
        Ok(Response::from_parts(parts, Full::new(body)))
    }
}

fn parse_retry_after(value: &HeaderValue, now: i64) -> Option<i64> {
    let text = value.to_str().ok()?.trim();
    let date = || Some(parse_http_date(text)? - now);
    Some(now + text.parse().ok().or_else(date)?.clamp(0, MAX_RETRY_AFTER))
}

impl HttpClient for AcmeClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move {
            let _turn = client.turn.lock().await;
            let response = timeout(REQUEST_TIMEOUT, client.exchange(request)).await;
            let response = response.unwrap_or_else(|_| Err("the request timed out".into()));
            response.map(BytesResponse::from).map_err(instant_acme::Error::Other)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_delay_or_a_date() {
        for (value, expected) in [
            ("120", Some(220)),
            ("Thu, 01 Jan 1970 01:00:00 GMT", Some(3_600)),
            ("99999999", Some(100 + MAX_RETRY_AFTER)),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(&HeaderValue::from_static(value), 100), expected);
        }
    }

    #[test]
    fn only_a_ca_on_this_host_may_lack_tls() {
        for (url, is_accepted) in [
            ("https://ca.example/dir", true),
            ("http://[::1]:14000/dir", true),
            ("http://ca.example/dir", false),
            ("ca.example", false),
        ] {
            assert_eq!(check_url(&url.parse().unwrap()).is_ok(), is_accepted, "{url}");
        }
    }
}
