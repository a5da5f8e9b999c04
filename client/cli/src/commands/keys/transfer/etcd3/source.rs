//! Client for the source etcd of an import, using its JSON gateway.

use std::time::Duration;

use anyhow::Context;
use berth_etcd3::auth::Credentials;
use berth_etcd3::kv::RangeResponse;
use berth_etcd3::watch::{WatchCreateRequest, WatchRequest, WatchResponse};
use berth_etcd3::{Bytes, ResponseHeader};
use berth_sdk::{ClientTls, EtcdClient, TlsFiles, V3Error, V3Stream};

use super::{ALL_KEYS, probe_request};
use crate::args::ImportCommandArgs;
use crate::commands::keys::kv::{CliStyle, users};
use crate::commands::keys::v3::V3Client;
use crate::plumbing::exit::Failure;

/// Request timeout. A large etcd can take seconds per page.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct SourceEtcd {
    pub(super) client: V3Client,
}

impl SourceEtcd {
    pub(super) fn new(args: &ImportCommandArgs) -> Result<Self, Failure> {
        let files = TlsFiles {
            ca: args.etcd_cacert.clone(),
            cert: args.etcd_cert.clone(),
            key: args.etcd_key.clone(),
            insecure: false,
        };
        let tls = (!files.is_empty()).then(|| ClientTls::new(&files)).transpose()?;
        let client = EtcdClient::from_list(&args.image.archive.to_string_lossy())?;
        let user = args.etcd_user.as_deref().map(|user| {
            let (name, password) = match user.split_once(':') {
                Some((name, password)) => (name.to_owned(), password.to_owned()),
                None => (
                    user.to_owned(),
                    users::prompt_password(CliStyle::Berth, "Password at etcd: ")?,
                ),
            };
            Ok::<_, Failure>(Credentials { name, password })
        });
        let client = client.with_tls(tls).with_limit(REQUEST_TIMEOUT);
        Ok(Self {
            client: V3Client::new(client, user.transpose()?),
        })
    }

    /// Fetches the source's cluster ID and current revision.
    pub(super) async fn fetch_response_header(&self) -> anyhow::Result<ResponseHeader> {
        let response = self.client.call::<RangeResponse>("kv/range", &probe_request()).await;
        let hint = match &response {
            Err(V3Error::Status { message, .. }) if message.ends_with("user name is empty") => " without --etcd-user",
            Ok(_) | Err(_) => "",
        };
        let response = response.with_context(|| format!("cannot read from etcd{hint}"))?;
        Ok(response.header.unwrap_or_default())
    }

    /// The next response of a watch on all keys. Opens the watch at revision `from` if needed, and drops it on error.
    pub(super) async fn next_watch_response(
        &self,
        watch: &mut Option<V3Stream>,
        from: i64,
    ) -> Result<WatchResponse, V3Error> {
        let stream = match watch {
            Some(stream) => stream,
            None => watch.insert(self.open_watch(from).await?),
        };

        let response = stream.next().await;
        if response.is_err() {
            *watch = None;
        }
        response
    }

    /// Opens a watch on all keys, from revision `from`.
    async fn open_watch(&self, from: i64) -> Result<V3Stream, V3Error> {
        // Send a cheap range request first, which selects a reachable member and refreshes the auth token for the
        // watch.
        self.client.call::<RangeResponse>("kv/range", &probe_request()).await?;

        let create_request = Some(WatchCreateRequest {
            key: Bytes::from_static(ALL_KEYS),
            range_end: Bytes::from_static(ALL_KEYS),
            start_revision: from,
            fragment: true,
            ..Default::default()
        });
        let request = WatchRequest {
            create_request,
            ..WatchRequest::default()
        };
        self.client.authenticated_client().v3_stream("watch", &request).await
    }
}
