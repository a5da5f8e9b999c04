//! Docker's words for a cluster, at the host's own socket: `docker swarm init`, `join`, `join-token` and `leave`, and `docker node`.

use std::time::Duration;

use berth_wire::cluster::{HostRow, JoinRequest, MoveRow};
use http::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::refusal::Refusal;
use crate::state::place;

/// Longest wait for what is not needed for an answer.
const LONGEST_QUESTION: Duration = Duration::from_secs(1);

/// An answer of Docker's API.
#[derive(Debug, Clone, PartialEq)]
pub struct SwarmAnswer {
    /// The status.
    pub status: StatusCode,
    /// The document.
    pub document: Value,
}

impl From<Refusal> for SwarmAnswer {
    fn from(refusal: Refusal) -> Self {
        Self {
            status: StatusCode::from_u16(refusal.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            document: json!({ "message": refusal.message }),
        }
    }
}

fn found(document: impl Serialize) -> Result<Value, Refusal> {
    serde_json::to_value(document).map_err(|error| Refusal::failed("writing an answer", &error))
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body)
        .map_err(|error| Refusal::wrong(format!("the request cannot be read: {error}")))
}

/// Whether a query parameter is true, by the rules of Docker's API.
fn flag(query: &str, name: &str) -> bool {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.any(|(known, value)| {
        known == name && !["", "0", "no", "false", "none"].contains(&value.to_ascii_lowercase().as_str())
    })
}

/// What clients look for in the answer of a host without a cluster.
fn no_cluster() -> Refusal {
    Refusal::unavailable(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm \
         and try again.",
    )
}

impl Cluster {
    /// Answers a request whose path begins with `swarm`, `nodes` or `berth`; `None` for those that are nobody's.
    pub async fn answer(&self, method: &str, path: &[&str], query: &str, body: &[u8]) -> Option<SwarmAnswer> {
        let outcome = match (method, path) {
            ("POST", ["swarm", "init"]) => self.init(body).await,
            ("POST", ["swarm", "join"]) => {
                async { self.join(&read::<JoinRequest>(body)?).await.and_then(found) }.await
            }
            ("POST", ["swarm", "leave"]) => {
                let notes = self.leave(flag(query, "force")).await;
                notes.map(|notes| json!({ "Notes": notes }))
            }
            _ if self.active().is_none() => match path {
                ["berth", "hosts"] => found(self.rows()),
                ["berth", "placements", ..] => Ok(json!([])),
                ["swarm" | "nodes", ..] => Err(no_cluster()),
                ["berth", "hosts" | "strategy" | "moves" | "machines", ..] => Err(Refusal::unavailable(
                    "this host belongs to no cluster: berth up makes one, berth join joins one",
                )),
                _ => return None,
            },
            // `docker inspect NAME` tries each kind, and gives up at any other error than this one.
            ("GET", [kind @ ("services" | "tasks" | "secrets" | "configs"), name]) => Err(Refusal {
                status: 404,
                message: format!("{} {name} not found", kind.trim_end_matches('s')),
            }),
            (_, [kind @ ("services" | "tasks" | "secrets" | "configs"), ..]) => Err(Refusal {
                status: 501,
                message: format!("Swarm's {kind} are not supported yet"),
            }),
            ("GET", ["swarm"]) => self.swarm().await,
            // Nothing of a Swarm's settings counts here but the wish for another token.
            ("POST", ["swarm", "update"]) => {
                match flag(query, "rotateWorkerToken") || flag(query, "rotateManagerToken") {
                    true => self.token(true).await.map(|_| Value::Null),
                    false => Ok(Value::Null),
                }
            }
            ("GET", ["nodes"]) => found(self.rows_with_votes().await.iter().map(node).collect::<Vec<_>>()),
            ("GET", ["nodes", id]) => self.row(id).map(|row| node(&row)),
            ("DELETE", ["nodes", id]) => self.remove(id, flag(query, "force")).await.map(|()| Value::Null),
            ("GET", ["berth", "hosts"]) => found(self.rows_with_votes().await),
            _ => self.steer(method, path, body).await.transpose()?,
        };
        Some(match outcome {
            Ok(document) => SwarmAnswer {
                status: StatusCode::OK,
                document,
            },
            Err(refusal) => refusal.into(),
        })
    }

    /// Requests about placement and machines; `None` for others.
    async fn steer(&self, method: &str, path: &[&str], body: &[u8]) -> Result<Option<Value>, Refusal> {
        let active = self.active().ok_or_else(no_cluster)?;
        if method != "GET" {
            active.refuse_on_duplicate()?;
        }
        if matches!(path, ["berth", "placements" | "moves", ..]) {
            active.until_synced().await;
            active.require_synced()?;
        }
        match (method, path) {
            ("GET", ["berth", "placements"]) => return found(active.placements(None)).map(Some),
            ("GET", ["berth", "placements", name]) => return found(active.placements(Some(name))).map(Some),
            ("GET", ["berth", "moves"]) => return found(active.moves()).map(Some),
            ("GET", ["berth", "machines"]) => return found(active.machines().await?).map(Some),
            ("POST", ["berth", "machines"]) => active.add_machine(&read(body)?).await?,
            ("DELETE", ["berth", "machines", name]) => active.remove_machine(name).await?,
            ("POST", ["berth", "moves"]) => {
                let wanted: MoveRow = read(body)?;
                active
                    .order_move(&wanted.id, &self.row(&wanted.to)?.host.id)
                    .await?;
            }
            ("POST", ["berth", "strategy"]) => active.set_strategy(read(body)?).await?,
            ("POST", ["berth", "hosts", host]) => {
                active
                    .apply_change(&self.row(host)?.host.id, &read(body)?)
                    .await?
            }
            ("POST", ["nodes", host, "update"]) => {
                active
                    .apply_node_spec(&self.row(host)?.host.id, &read(body)?)
                    .await?
            }
            _ => return Ok(None),
        }
        Ok(Some(Value::Null))
    }

    async fn init(&self, body: &[u8]) -> Result<Value, Refusal> {
        let request: Value = read(body)?;
        let text = |name: &str| request[name].as_str().unwrap_or_default();
        self.up(text("ListenAddr"), text("AdvertiseAddr"))
            .await
            .map(Value::String)
    }

    async fn swarm(&self) -> Result<Value, Refusal> {
        let token = self.token(false).await?;
        Ok(json!({
            "ID": "berth", "Version": { "Index": 1 }, "CreatedAt": "0001-01-01T00:00:00Z", "UpdatedAt": "0001-01-01T00:00:00Z",
            "Spec": { "Name": "default", "Labels": {}, "Orchestration": {}, "Raft": {}, "Dispatcher": {}, "CAConfig": {},
                "TaskDefaults": {}, "EncryptionConfig": { "AutoLockManagers": false } },
            // There is one kind of host.
            "JoinTokens": { "Worker": token, "Manager": token },
        }))
    }

    /// The hosts, with what their store knows of votes.
    async fn rows_with_votes(&self) -> Vec<HostRow> {
        let Some(active) = self.active() else {
            return Vec::new();
        };
        let mut rows = active.host_rows().await;
        let asked = timeout(LONGEST_QUESTION, active.store.standings()).await;
        let members = asked.map(Result::unwrap_or_default).unwrap_or_default();
        for row in &mut rows {
            let member = members.iter().find(|known| known.member.name == row.host.name);
            row.has_vote = member.map(|member| !member.is_learner);
        }
        rows
    }

    /// A host by its id, the beginning of that, its name, or as the one that was asked.
    fn row(&self, reference: &str) -> Result<HostRow, Refusal> {
        self.active().ok_or_else(no_cluster)?.require_synced()?;
        let rows = self.rows();
        let is = |row: &&HostRow| {
            row.host.id == reference || row.host.name == reference || reference == "self" && row.is_own
        };
        let mut begins = rows
            .iter()
            .filter(|row| !reference.is_empty() && row.host.id.starts_with(reference));
        let found = rows
            .iter()
            .find(is)
            .or_else(|| begins.next().filter(|_| begins.next().is_none()));
        found.cloned().ok_or_else(|| Refusal {
            status: 404,
            message: format!("node {reference} not found"),
        })
    }

    /// Removes a host that will not come back.
    async fn remove(&self, reference: &str, by_force: bool) -> Result<(), Refusal> {
        let row = self.row(reference)?;
        if row.is_own {
            return Err(Refusal::wrong("this is the host itself: berth leave"));
        }
        self.forget(&row.host, by_force).await
    }
}

/// A host as `docker node` shows it.
fn node(row: &HostRow) -> Value {
    let host = &row.host;
    let state = if row.silent.is_none() { "ready" } else { "down" };
    json!({
        "ID": host.id, "Version": { "Index": 1 }, "CreatedAt": "0001-01-01T00:00:00Z", "UpdatedAt": "0001-01-01T00:00:00Z",
        "Spec": { "Labels": row.settings.labels, "Role": "manager", "Availability": row.settings.availability },
        "Description": {
            "Hostname": host.name, "Platform": { "Architecture": std::env::consts::ARCH, "OS": "linux" },
            "Resources": { "NanoCPUs": i64::from(host.cpus) * 1_000_000_000, "MemoryBytes": host.memory },
            "Engine": { "EngineVersion": host.version, "Labels": host.labels, "Plugins": [] }, "TLSInfo": {},
        },
        "Status": { "State": state, "Addr": host.address },
        "ManagerStatus": {
            "Reachability": if row.silent.is_none() { "reachable" } else { "unreachable" },
            "Addr": place(&host.address, host.port),
        },
    })
}
