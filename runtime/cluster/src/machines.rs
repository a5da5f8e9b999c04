//! The records of `berth machine`, in the cluster's store: any host knows how each machine was set up.

use berth_discovery::error_codes::KEY_EXISTS;
use berth_scheduler::keys;
use berth_sdk::{DeleteOptions, GetOptions, SdkError, SetOptions};
use berth_wire::cluster::{DIRECTORY, Machine};

use crate::cluster::Active;
use crate::refusal::Refusal;

fn away(error: &SdkError) -> Refusal {
    Refusal::unavailable(format!("the cluster's store: {}", error.chain()))
}

fn key(name: &str) -> Result<String, Refusal> {
    let is_name = name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || "-.".contains(letter));
    is_name
        .then(|| keys::of("machines", name))
        .ok_or_else(|| Refusal::wrong(format!("{name:?} is no name of a machine")))
}

impl Active {
    /// All of them, by their names. Without a majority this host's last copy counts: that is when people need a shell most.
    pub(crate) async fn machines(&self) -> Result<Vec<Machine>, Refusal> {
        let directory = format!("{DIRECTORY}/machines");
        let options = |quorum| GetOptions {
            quorum,
            ..GetOptions::default()
        };
        let mut listed = self.writer.get(&directory, options(true)).await;
        if listed.as_ref().is_err_and(|error| !error.is_store_refusal()) {
            listed = self.store.get(&directory, options(false)).await;
        }
        match listed {
            Ok(answer) => {
                let nodes = answer.event.node.nodes.into_iter();
                Ok(nodes
                    .filter_map(|node| serde_json::from_str(&node.value?).ok())
                    .collect())
            }
            Err(error) if error.is_store_refusal() => Ok(Vec::new()),
            Err(error) => Err(away(&error)),
        }
    }

    pub(crate) async fn add_machine(&self, machine: &Machine) -> Result<(), Refusal> {
        let options = SetOptions {
            prev_exist: Some(false),
            ..SetOptions::default()
        };
        let text = serde_json::to_string(machine).unwrap_or_default();
        match self.store.set(&key(&machine.name)?, &text, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.store_code() == Some(KEY_EXISTS) => Err(Refusal {
                status: 409,
                message: format!("machine {:?} already exists", machine.name),
            }),
            Err(error) => Err(away(&error)),
        }
    }

    pub(crate) async fn remove_machine(&self, name: &str) -> Result<(), Refusal> {
        match self.store.delete(&key(name)?, &DeleteOptions::default()).await {
            Err(error) if !error.is_store_refusal() => Err(away(&error)),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
