//! A check in the registry's file.

use berth_wire::registration::details::CheckState;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Check, Kind, Message};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredCheck {
    state: CheckState,
    kind: Kind,
    #[serde(default)]
    message: Message,
    #[serde(default)]
    is_separate: bool,
}

impl From<Check> for StoredCheck {
    fn from(check: Check) -> Self {
        Self {
            state: check.state,
            kind: check.kind,
            message: check.message,
            is_separate: check.is_separate,
        }
    }
}

impl TryFrom<Value> for Check {
    type Error = serde_json::Error;

    fn try_from(mut document: Value) -> Result<Self, Self::Error> {
        berth_upgrade::engine::restore_check_kind(&mut document);
        let stored: StoredCheck = serde_json::from_value(document)?;

        Ok(Self {
            is_separate: stored.is_separate,
            ..Self::new(stored.state, stored.kind, stored.message)
        })
    }
}
