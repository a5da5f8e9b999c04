//! Requests that are everybody's: all hosts are asked, and what they say becomes one answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_wire::cluster::HostDocument;
use http::StatusCode;
use serde_json::{Value, json};

use super::head::Head;
use super::merge::{self, Rows};
use super::{Answers, Door, Plan};
use crate::exchange::Answer;
use crate::refusal::Refusal;
use crate::state::View;

/// Longest wait for what one host has to say of one container.
const INSPECTION: Duration = Duration::from_secs(10);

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

/// Whether a request has the filter `node`.
pub(super) fn names_node(head: &Head) -> bool {
    filters(head).contains_key("node")
}

/// Rows for the placed containers that no engine has, because `host` has taken them over and not created them. They hold their names.
fn uncreated(view: &View, host: &str) -> Vec<Value> {
    let rows = view.containers.iter().filter_map(|(id, one)| {
        let report = one.report.as_ref().filter(|report| !report.is_made && report.facts.is_some())?;
        let request = one.request.as_ref().filter(|_| report.place.host == host)?;
        let waits = one.plan.as_ref().map_or("", |plan| &plan.waits);
        let status = if waits.is_empty() { "Moving".to_owned() } else { format!("Moving ({waits})") };
        Some(json!({
            "Id": id, "Names": [format!("/{}", one.name())], "Image": request.image.name, "ImageID": request.image.id,
            "Command": "", "Created": 0, "Ports": [], "Labels": request.create["Labels"], "State": "created", "Status": status,
            "HostConfig": {}, "NetworkSettings": { "Networks": {} }, "Mounts": [],
        }))
    });
    rows.collect()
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

/// The cluster has removed a host's copy of a container, or another host has taken over.
fn is_replaced(view: &View, host: &str, id: &str) -> bool {
    match view.containers.get(id) {
        Some(container) => container
            .report
            .as_ref()
            .is_some_and(|report| report.place.host != host),
        None => view.eviction(host, id).is_some(),
    }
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
        let mut answers = self.ask_all(&target).await;
        if let Some(refusal) = refused(&answers) {
            return Ok(refusal);
        }
        answers.retain(|(host, _)| {
            nodes.is_empty() || nodes.iter().any(|node| *node == host.name || *node == host.id)
        });
        let view = Arc::clone(&self.host.view.borrow());
        let lists = answers.iter().map(|(host, answer)| {
            let mut rows = match answer {
                Ok(answer) => rows(answer),
                Err(_) => self.last_known(host, head.flag("all"), &filters),
            };
            rows.retain(|row| !is_replaced(&view, &host.id, row["Id"].as_str().unwrap_or_default()));
            for row in uncreated(&view, &host.id) {
                if merge::fits(&row, head.flag("all"), &filters)
                    && rows.iter().all(|known| known["Id"] != row["Id"])
                {
                    rows.push(row);
                }
            }
            Rows { host, rows }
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
        let view = Arc::clone(&self.host.view.borrow());
        let status = view.status.get(&host.id);
        let silence = self.host.silence(host);
        let containers = status.iter().flat_map(|status| &status.containers);
        let rows = containers.filter_map(|container| serde_json::to_value(container).ok());
        let mut rows: Vec<Value> = rows.filter(|row| merge::fits(row, all, filters)).collect();
        for row in &mut rows {
            let container = row["Id"].as_str().and_then(|id| view.containers.get(id));
            let plan = container
                .and_then(|one| one.plan.as_ref())
                .filter(|plan| !plan.waits.is_empty());
            let waits = plan.map(|plan| format!("; {}", plan.waits)).unwrap_or_default();
            row["Status"] = json!(format!("Unknown ({silence}{waits})"));
            row["State"] = json!("unknown");
        }
        rows
    }

    /// What the engine says of a container, with its host as classic Swarm had it.
    pub(super) async fn inspect(self: &Arc<Self>, head: &Head, reference: &str) -> Result<Plan, Refusal> {
        let (id, container) = self.find_container(reference).await?;
        let answer = self
            .host
            .ask(&id, &head.with_segment(1, &container), INSPECTION)
            .await?;
        let mut document: Value = answer.document().unwrap_or_default();
        let view = Arc::clone(&self.host.view.borrow());
        if let Some(host) = view.hosts.get(&id).filter(|_| answer.status.is_success()) {
            if id != self.host.id {
                merge::lead_bindings(&mut document, &host.address);
            }
            document["Node"] = json!({
                "ID": host.id, "IP": host.address, "Addr": crate::state::place(&host.address, host.port),
                "Name": host.name, "Cpus": host.cpus, "Memory": host.memory, "Labels": view.labels(host),
            });
        }
        Ok(Plan::Answer(answer.status, document))
    }

    /// Sums of all hosts.
    pub(super) async fn info(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        let answers = self.ask_all(&head.target).await;
        if let Some(refusal) = refused(&answers) {
            return Ok(refusal);
        }
        let read: Vec<(&HostDocument, Result<Value, String>)> = answers
            .iter()
            .map(|(host, answer)| {
                let info = answer.as_ref().map_err(|_| self.host.silence(host));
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
        sum["SystemStatus"] = merge::status(&self.host.view.borrow(), &hosts);
        Plan::json(&sum)
    }

    async fn all_of(
        self: &Arc<Self>,
        head: &Head,
        list: impl Fn(&Answer) -> Vec<Value>,
    ) -> Result<Vec<Vec<Value>>, Plan> {
        let answers = self.ask_all(&head.target).await;
        if let Some(refusal) = refused(&answers) {
            return Err(refusal);
        }
        let lists = answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().ok().map(&list));
        Ok(lists.collect())
    }

    pub(super) async fn images(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        match self.all_of(head, rows).await {
            Ok(images) => Plan::json(&merge::images(images)),
            Err(refusal) => Ok(refusal),
        }
    }

    /// Each host has the same three networks of its own: those of the host that was asked stand for all.
    pub(super) async fn networks(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        match self.all_of(head, rows).await {
            Ok(networks) => {
                let mut networks = merge::once(networks, "Id");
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
        match self.all_of(head, list).await {
            Ok(volumes) => {
                Plan::json(&json!({ "Volumes": merge::once(volumes, "Mountpoint"), "Warnings": null }))
            }
            Err(refusal) => Ok(refusal),
        }
    }

    /// What the images, containers and volumes of all hosts take: each host has its own copy.
    pub(super) async fn disk_use(self: &Arc<Self>, head: &Head) -> Result<Plan, Refusal> {
        let answers = self.ask_all(&head.target).await;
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
}
