//! What operators say about placement and ask of it: labels and availability of hosts, the strategy, reasons, moves.

use berth_scheduler::{explain, explain_refusal, keys, order, rebalance};
use berth_sdk::SetOptions;
use berth_wire::cluster::{Availability, HostSettings, MoveRow, PlacementRow, SettingsChange, Strategy};
use berth_wire::transaction::{SetWrite, Transaction, Write};
use serde_json::Value;

use crate::cluster::Active;
use crate::refusal::Refusal;
use crate::schedule::Fate;

/// Tries to change a host's settings while others do the same.
const TRIES: usize = 5;
/// Bytes of all labels that operators give a host; every host keeps them in memory.
const LONGEST_LABELS: usize = 64 << 10;

fn unwritten() -> Refusal {
    Refusal::unavailable(
        "the cluster's store has not taken the change: berth hosts shows which hosts are silent",
    )
}

/// Whether a constraint can name a label.
///
/// # Errors
/// When it cannot.
pub fn check_label(name: &str) -> Result<(), Refusal> {
    let rule = berth_scheduler::Rule::parse(&format!("{name}==x"));
    if rule.is_ok_and(|rule| rule.key() == name) && !name.eq_ignore_ascii_case("node") {
        return Ok(());
    }
    Err(Refusal::wrong(format!(
        "label {name:?}: a name has letters, digits and - _ . /, and node stands for the host itself"
    )))
}

impl Active {
    /// Changes the labels or the availability of a host.
    pub(crate) async fn change_settings(
        &self,
        host: &str,
        change: impl Fn(&mut HostSettings),
    ) -> Result<(), Refusal> {
        for _ in 0..TRIES {
            let known = self.view.borrow().settings.get(host).cloned();
            let mut settings = known.as_deref().cloned().unwrap_or_default();
            change(&mut settings);
            settings.labels.keys().try_for_each(|name| check_label(name))?;
            let value = serde_json::to_string(&settings).unwrap_or_default();
            if value.len() > LONGEST_LABELS {
                return Err(Refusal::wrong(format!(
                    "the labels of a host may have {LONGEST_LABELS} bytes"
                )));
            }
            let write = Write::Set(SetWrite {
                key: keys::of("settings", host),
                value,
                prev_exist: known.is_none().then_some(false),
                prev_index: known.map(|known| known.index),
                ..SetWrite::default()
            });
            let transaction = Transaction {
                conditions: Vec::new(),
                writes: vec![write],
            };
            match self.write_for_client(&transaction).await {
                Fate::Seen => return Ok(()),
                Fate::Refused => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
                Fate::Unknown => break,
            }
        }
        Err(unwritten())
    }

    pub(crate) async fn apply_change(&self, host: &str, change: &SettingsChange) -> Result<(), Refusal> {
        self.change_settings(host, |settings| {
            settings.availability = change.availability.unwrap_or(settings.availability);
            for (name, value) in &change.labels {
                match value {
                    Some(value) => settings.labels.insert(name.clone(), value.clone()),
                    None => settings.labels.remove(name),
                };
            }
        })
        .await
    }

    /// `docker node update`, whose request has all labels.
    pub(crate) async fn apply_node_spec(&self, host: &str, spec: &Value) -> Result<(), Refusal> {
        if spec["Role"].as_str().is_some_and(|role| role != "manager") {
            return Err(Refusal::wrong(
                "all hosts are managers: Berth chooses the members of the store by itself",
            ));
        }
        let availability: Availability = serde_json::from_value(spec["Availability"].clone())
            .map_err(|_| Refusal::wrong("the availability is active, pause or drain"))?;
        let labels = serde_json::from_value::<Option<_>>(spec["Labels"].clone())
            .map_err(|_| Refusal::wrong("labels have names and values that are strings"))?;
        let wanted = HostSettings {
            availability,
            labels: labels.unwrap_or_default(),
        };
        self.change_settings(host, |settings| settings.clone_from(&wanted))
            .await
    }

    pub(crate) async fn set_strategy(&self, strategy: Strategy) -> Result<(), Refusal> {
        let value = serde_json::to_string(&strategy).unwrap_or_default();
        let written = self
            .store
            .set(&keys::strategy(), &value, &SetOptions::default())
            .await;
        written.map(drop).map_err(|_| unwritten())
    }

    /// All containers of the cluster; or that of a name or an id, and else the last refusal of that name.
    pub(crate) fn placements(&self, name: Option<&str>) -> Vec<PlacementRow> {
        let view = std::sync::Arc::clone(&self.view.borrow());
        let mut rows = explain(&view);
        if let Some(name) = name {
            rows.retain(|row| row.name == name || name.len() >= 12 && row.id.starts_with(name));
            if rows.is_empty() {
                rows.extend(explain_refusal(&view, name));
            }
        }
        rows
    }

    pub(crate) fn moves(&self) -> Vec<MoveRow> {
        let view = std::sync::Arc::clone(&self.view.borrow());
        rebalance(&view)
    }

    /// Asks the scheduler to move a container to a host.
    pub(crate) async fn order_move(&self, id: &str, to: &str) -> Result<(), Refusal> {
        let container = self.view.borrow().containers.get(id).cloned();
        let container = container.ok_or_else(|| Refusal {
            status: 404,
            message: format!("No such container: {id}"),
        })?;
        match self.write_for_client(&order(id, &container, to)).await {
            Fate::Seen => Ok(()),
            Fate::Refused | Fate::Unknown => Err(unwritten()),
        }
    }
}
