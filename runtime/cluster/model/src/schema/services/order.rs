//! The record by which the commands that change a stack are ordered.

use std::collections::BTreeMap;

use berth_wire::order::{BuiltImage, Ticket};
use serde::{Deserialize, Serialize};

/// The counter and the stamps of one Compose project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderRecord {
    /// The last number that a command has taken.
    pub counter: u64,
    /// The stamps of `up` and `rollback`.
    pub deploys: Stamps,
    /// Those of `down`. One `down` does not overtake another, so it must not replace the stamp of a deploy that does.
    pub removals: Stamps,
    /// The number of the latest command whose data each secret and config has, by ID.
    pub files: BTreeMap<String, u64>,
    /// What the latest command with an image of each name deploys.
    pub images: BTreeMap<String, StampedImage>,
    /// Data of secrets and configs that is not current, but that a command may yet deploy, oldest first.
    pub held: Vec<HeldData>,
}

/// What the latest commands of one kind cover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stamps {
    /// The latest command that covers the whole project.
    pub whole: Option<Ticket>,
    /// The commands after that one which cover a part, by the names of their services.
    pub parts: BTreeMap<String, Ticket>,
}

/// One version of a secret's or config's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldData {
    /// The ID of the secret or config.
    pub secret: String,
    /// The version.
    pub version: String,
}

/// A built image that a command deploys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StampedImage {
    /// The image.
    pub image: BuiltImage,
    /// The command's number.
    pub number: u64,
    /// The counter at the time of the stamp. The commands up to this number had started by then.
    pub counter: u64,
}
