//! Requests that are everybody's: all hosts are asked, and what they say becomes one answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_wire::cluster::HostDocument;
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};

use super::head::{Head, encode};
use super::merge::{self, Rows};
use super::{Door, Plan};
use crate::exchange::Answer;
use crate::refusal::Refusal;

/// Longest wait for what one host has to say of one container.
const INSPECTION: Duration = Duration::from_secs(10);

type Answers = Vec<(Arc<HostDocument>, Result<Answer, Refusal>)>;

/// The filters of a list, in either of the two forms that clients use.
fn filters(head: &Head) -> BTreeMap<String, Vec<String>> {
    let text = head.parameter("filters").unwrap_or_default();
    let read: BTreeMap<String, Value> = serde_json::from_str(&text).unwrap_or_default();
    let values = |value: Value| match value {
        Value::Object(map) => map.into_iter().map(|(name, _)| name).collect(),
        Value::Array(list) => list.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    };
    read.into_iter()
        .map(|(kind, value)| (kind, values(value)))
        .collect()
}

/// The refusal of the host that was asked, if it refuses or does not answer: what it does not understand, no other one does.
fn refused(answers: &Answers) -> Option<Plan> {
    match answers.first() {
        Some((_, Ok(answer))) if answer.status.is_success() => None,
        Some((_, Ok(answer))) => Some(Plan::Answer(answer.status, answer.document().unwrap_or_default())),
        Some((_, Err(refusal))) => Some(Plan::Answer(
            StatusCode::SERVICE_UNAVAILABLE,
            json!({ "message": refusal.message }),
        )),
        None => None,
    }
}

fn rows(answer: &Answer) -> Vec<Value> {
    answer.document().unwrap_or_default()
}

impl Door {
    pub(super) async fn containers(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        let mut filters = filters(head);
        // Classic Swarm had this filter, which engines do not know.
        let nodes = filters.remove("node").unwrap_or_default();
        let target = if nodes.is_empty() {
            head.target.clone()
        } else {
            let others = json!(filters).to_string();
            head.with_parameter("filters", if filters.is_empty() { "" } else { &others })
        };
        let mut answers = self.ask_all(&target, None).await;
        if let Some(refusal) = refused(&answers) {
            return Ok(refusal);
        }
        answers.retain(|(host, _)| {
            nodes.is_empty() || nodes.iter().any(|node| *node == host.name || *node == host.id)
        });
        let all = head
            .parameter("all")
            .is_some_and(|all| !matches!(all.as_str(), "0" | "false" | ""));
        let lists = answers.iter().map(|(host, answer)| Rows {
            host,
            rows: match answer {
                Ok(answer) => rows(answer),
                Err(_) => self.last_known(host, all, &filters),
            },
        });
        let limit = head.parameter("limit").and_then(|limit| limit.parse().ok());
        let limit = limit.filter(|limit: &usize| *limit > 0);
        Plan::json(&merge::containers(lists.collect(), limit))
    }

    /// The containers of a host that does not answer. Nobody knows whether they run.
    fn last_known(
        &self,
        host: &HostDocument,
        all: bool,
        filters: &BTreeMap<String, Vec<String>>,
    ) -> Vec<Value> {
        let status = self.host.view.borrow().status.get(&host.id).cloned();
        let silence = self.silence(host);
        let containers = status.iter().flat_map(|status| &status.containers);
        let rows = containers.filter_map(|container| serde_json::to_value(container).ok());
        let mut rows: Vec<Value> = rows.filter(|row| merge::fits(row, all, filters)).collect();
        for row in &mut rows {
            row["Status"] = json!(format!("Unknown ({silence})"));
            row["State"] = json!("unknown");
        }
        rows
    }

    /// What the engine says of a container, with its host as classic Swarm had it.
    pub(super) async fn inspect(self: &Arc<Self>, head: &Head, reference: &str) -> Result<Plan, Refusal> {
        let (id, container) = self.find_container(reference).await?;
        let answer = self
            .ask(&id, &head.with_segment(1, &container), INSPECTION)
            .await?;
        let mut document: Value = answer.document().unwrap_or_default();
        let host = self.host.view.borrow().hosts.get(&id).cloned();
        if let Some(host) = host.filter(|_| answer.status.is_success()) {
            document["Node"] = json!({
                "ID": host.id, "IP": host.address, "Addr": crate::state::place(&host.address, host.port),
                "Name": host.name, "Cpus": host.cpus, "Memory": host.memory, "Labels": host.labels,
            });
        }
        Ok(Plan::Answer(answer.status, document))
    }

    /// Sums of all hosts.
    pub(super) async fn info(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        let answers = self.ask_all(&head.target, None).await;
        if let Some(refusal) = refused(&answers) {
            return Ok(refusal);
        }
        let read: Vec<(&HostDocument, Result<Value, String>)> = answers
            .iter()
            .map(|(host, answer)| {
                let info = answer.as_ref().map_err(|_| self.silence(host));
                (
                    &**host,
                    info.map(|info| info.document::<Value>().unwrap_or_default()),
                )
            })
            .collect();
        let mut sum = read
            .iter()
            .find_map(|(_, info)| info.clone().ok())
            .unwrap_or_default();
        for field in [
            "Containers",
            "ContainersRunning",
            "ContainersPaused",
            "ContainersStopped",
            "Images",
            "NCPU",
            "MemTotal",
        ] {
            let values = read
                .iter()
                .filter_map(|(_, info)| info.as_ref().ok()?[field].as_i64());
            sum[field] = json!(values.sum::<i64>());
        }
        let hosts: Vec<_> = read
            .iter()
            .map(|(host, info)| (*host, info.as_ref().map_err(Clone::clone)))
            .collect();
        sum["SystemStatus"] = merge::status(&hosts);
        Plan::json(&sum)
    }

    async fn all_of(
        self: &Arc<Self>,
        head: &Head,
        by: &str,
        list: impl Fn(&Answer) -> Vec<Value>,
    ) -> Result<Vec<Value>, Plan> {
        let answers = self.ask_all(&head.target, None).await;
        if let Some(refusal) = refused(&answers) {
            return Err(refusal);
        }
        let lists = answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().ok().map(&list));
        Ok(merge::once(lists.collect(), by))
    }

    pub(super) async fn images(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        match self.all_of(head, "Id", rows).await {
            Ok(images) => Plan::json(&images),
            Err(refusal) => Ok(refusal),
        }
    }

    /// Each host has the same three networks of its own: those of the host that was asked stand for all.
    pub(super) async fn networks(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        match self.all_of(head, "Id", rows).await {
            Ok(mut networks) => {
                let mut seen = Vec::new();
                networks.retain(|network| {
                    let name = network["Name"].as_str().unwrap_or_default().to_owned();
                    let is_usual = matches!(name.as_str(), "bridge" | "host" | "none");
                    let is_first = !seen.contains(&name);
                    seen.push(name);
                    is_first || !is_usual
                });
                Plan::json(&networks)
            }
            Err(refusal) => Ok(refusal),
        }
    }

    pub(super) async fn volumes(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        let list = |answer: &Answer| {
            let mut document: Value = answer.document().unwrap_or_default();
            document["Volumes"].take().as_array().cloned().unwrap_or_default()
        };
        match self.all_of(head, "Mountpoint", list).await {
            Ok(volumes) => Plan::json(&json!({ "Volumes": volumes, "Warnings": null })),
            Err(refusal) => Ok(refusal),
        }
    }

    /// What the images, containers and volumes of all hosts take: each host has its own copy.
    pub(super) async fn disk_use(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        let answers = self.ask_all(&head.target, None).await;
        if let Some(refusal) = refused(&answers) {
            return Ok(refusal);
        }
        let documents = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let documents = documents.filter_map(|answer| answer.document().ok());
        Plan::json(&merge::sum(documents.collect()))
    }

    /// What is not used on one host may be the last copy of something: nobody removes it on all of them by accident.
    pub(super) fn prune(&self, head: &Head) -> Result<Plan, Refusal> {
        let mut filters = filters(head);
        let nodes = filters.remove("node").unwrap_or_default();
        let hosts = self.hosts();
        let mut found = hosts
            .iter()
            .filter(|host| nodes.iter().any(|node| *node == host.name || *node == host.id));
        let (Some(host), None) = (found.next(), found.next()) else {
            return Err(Refusal::wrong(
                "a prune is for one host: name it with --filter node=NAME, or use that host's own socket",
            ));
        };
        let others = json!(filters).to_string();
        let others = if filters.is_empty() { "" } else { &others };
        Ok(Plan::Of(host.id.clone(), head.with_parameter("filters", others)))
    }

    /// A container is connected with a network of its own host.
    pub(super) async fn of_network_change(
        self: &Arc<Self>,
        head: &Head,
        body: &Bytes,
    ) -> Result<Plan, Refusal> {
        let request: Value = serde_json::from_slice(body).unwrap_or_default();
        let Some(reference) = request["Container"].as_str() else {
            return Ok(Plan::Of(self.host.id.clone(), head.target.clone()));
        };
        let (host, id) = self.find_container(reference).await?;
        if id != reference && host != self.host.id {
            // The other engine does not know the container by a name that only the cluster has.
            let known = self
                .ask(
                    &host,
                    &format!("/containers/{}/json", encode(reference)),
                    INSPECTION,
                )
                .await;
            if !known.is_ok_and(|known| known.status == StatusCode::OK) {
                return Err(Refusal::wrong(format!("name the container by its id here: {id}")));
            }
        }
        Ok(Plan::Of(host, head.target.clone()))
    }
}
