//! Fetches the member list over HTTP, through v3 if a member does not serve v2.

use crate::api::X_ETCD_CLUSTER_ID;
use crate::peers::wire;
use crate::proxy::upstream::Upstream;
use berth_wire::etcd::{Member, MembersBody};
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, header, request, response};
use http_body_util::{BodyExt as _, Full, Limited};
use serde_json::Value;
use std::sync::Arc;

/// Size limit for a member list response, far above any real one.
const MAX_MEMBER_LIST_BYTES: usize = 256 << 10;

/// Fetches a member list and the response headers. The client port wraps the list in an object; the peer port
/// returns a bare array.
pub(super) async fn fetch_members(upstream: &Arc<Upstream>, url: &str, path: &str) -> Option<(HeaderMap, Vec<Member>)> {
    let (head, body) = fetch(upstream, url, Request::get(path), "").await?;
    if head.status == StatusCode::NOT_FOUND {
        let (_, body) = fetch(upstream, url, Request::post("/v3/cluster/member/list"), "{}").await?;
        return from_v3(&serde_json::from_slice(&body).ok()?);
    }
    let document = serde_json::from_slice(&body).map(|MembersBody { members }| members);
    let members = document.or_else(|_| serde_json::from_slice(&body)).ok()?;
    (head.status == StatusCode::OK).then_some((head.headers, members))
}

/// Converts a v3 response, which has decimal IDs and omits empty fields, to its v2 form.
fn from_v3(list: &Value) -> Option<(HeaderMap, Vec<Member>)> {
    let hex = |id: &Value| Some(format!("{:x}", id.as_str()?.parse::<u64>().ok()?));
    let urls = |urls: &Value| serde_json::from_value(urls.clone()).unwrap_or_default();
    let members = list["members"].as_array()?.iter().map(|member| Member {
        id: hex(&member["ID"]).unwrap_or_default(),
        name: member["name"].as_str().unwrap_or_default().to_owned(),
        peer_urls: urls(&member["peerURLs"]),
        client_urls: urls(&member["clientURLs"]),
    });
    let cluster = hex(&list["header"]["cluster_id"])?.parse().ok()?;
    Some((HeaderMap::from_iter([(X_ETCD_CLUSTER_ID, cluster)]), members.collect()))
}

async fn fetch(
    upstream: &Arc<Upstream>,
    url: &str,
    request: request::Builder,
    body: &'static str,
) -> Option<(response::Parts, Bytes)> {
    let request = request.header(header::HOST, wire::split_url(url)?.1);
    let response = upstream.send(url, request.body(Full::from(body)).ok()?).await;
    let response = response.inspect_err(|error| {
        let error = error as &dyn std::error::Error;
        tracing::debug!(member = url, error, "cannot fetch the member list");
    });
    let (head, body) = response.ok()?.into_parts();
    let body = Limited::new(body, MAX_MEMBER_LIST_BYTES).collect().await.ok()?;
    Some((head, body.to_bytes()))
}
