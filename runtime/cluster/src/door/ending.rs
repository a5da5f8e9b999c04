//! `stop` and `rm` of the cluster's containers. They return when the cluster has heard of it, so that the client's next container
//! finds the name, the ports and the memory free.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::{Activity, Container, retire};
use http::{Method, StatusCode};
use serde_json::Value;

use super::head::Head;
use super::{Door, Plan};
use crate::refusal::Refusal;
use crate::schedule::Fate;

/// Longest wait for the engine: the client says how long a container may take to stop.
const LONGEST_END: Duration = Duration::from_secs(86_400);
/// Longest wait until the cluster has heard of it; without a majority it does not.
const HEARING: Duration = Duration::from_secs(3);

impl Door {
    pub(super) async fn stop(self: &Arc<Self>, head: &Head, reference: &str) -> Result<Plan, Refusal> {
        let (host, id) = self.find_container(reference).await?;
        self.end(head, Method::POST, (host, id), |one| {
            one.activity() != Activity::Running
        })
        .await
    }

    /// A container of a silent host is removed from the cluster by force; that host removes its copy when it is back.
    pub(super) async fn remove(self: &Arc<Self>, head: &Head, reference: &str) -> Result<Plan, Refusal> {
        let (host, id) = self.find_container(reference).await?;
        let view = Arc::clone(&self.host.view.borrow());
        let is_silent = host != self.host.id && !view.is_ready(&host);
        let Some(container) = view.containers.get(&id).filter(|_| is_silent) else {
            return self.end(head, Method::DELETE, (host, id), |_| false).await;
        };
        if !head.flag("force") {
            let host = view.host_name(&host);
            return Err(Refusal::unavailable(format!(
                "{host} does not answer, and the container may still run there: remove it by force (rm -f), and {host} stops it \
                 when it is back"
            )));
        }
        match self.host.write_for_client(&retire(&id, container)).await {
            Fate::Seen => Ok(Plan::Answer(StatusCode::NO_CONTENT, Value::Null)),
            Fate::Refused => Err(Refusal::unavailable(
                "the container has moved meanwhile: try again",
            )),
            Fate::Unknown => Err(Refusal::unavailable("the cluster's store does not answer")),
        }
    }

    /// Has the container's host carry the request out, and waits until the container is gone from the state or `is_heard`.
    async fn end(
        &self,
        head: &Head,
        method: Method,
        (host, id): (String, String),
        is_heard: impl Fn(&Container) -> bool,
    ) -> Result<Plan, Refusal> {
        let target = head.with_segment(1, &id);
        if !self.host.view.borrow().containers.contains_key(&id) {
            return Ok(Plan::Of(host, target));
        }
        let answer = self
            .host
            .call(&host, (method, &target), &Value::Null, LONGEST_END)
            .await?;
        if answer.status.is_success() {
            self.host
                .until(HEARING, |view| {
                    view.containers.get(&id).is_none_or(&is_heard).then_some(())
                })
                .await;
        }
        Ok(Plan::Answer(answer.status, answer.document().unwrap_or_default()))
    }
}
