//! Checks a deploy as a whole, and stores it. One that is rejected has changed nothing.
//!
//! ```text
//!   up:  preview ──► the caller resolves the images ──► check ──┐
//!                                                               ├──► Draft ──► next_write, until the head is committed
//!   rollback, down, scale, restart ─────────────────────────────┘
//! ```
//!
//! A [`Draft`] refers to the services as they are, so the caller makes another for each attempt to write.

mod draft;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod goals;
mod resources;
mod staging;
#[cfg(test)]
mod tests;
mod up;
mod verdict;

use berth_wire::binds::is_record_name;
use berth_wire::order::Ticket;
use berth_wire::transaction::Transaction;

pub use self::draft::{Draft, Next};
pub use self::resources::{ResolvedFile, Resources, known_versions, preview};
pub use self::up::{CheckedUp, ResolvedService, ResolvedUp, check};
use crate::causes::InputCause;
use crate::schema::{CommandError, State, TransactionBuilder};
use crate::services::deploys::expiry::delete_staged;
use crate::services::deploys::{MAX_ID_BYTES, is_valid_id};
use crate::services::releases::short_line;
use crate::services::{Deploy, DeployGoal, keys};

/// What all submissions have, whatever their goal.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The Compose project.
    pub project: String,
    /// The ID that the client has chosen.
    pub id: String,
    /// The number of its command.
    pub ticket: Option<Ticket>,
    /// Who submits it.
    pub who: String,
    /// The git commit that the client reports; may be empty.
    pub commit: String,
    /// What is left of `--wait-timeout`.
    pub timeout_ms: Option<u64>,
    /// Whether it is only checked.
    pub is_dry_run: bool,
    /// The time, in Unix nanoseconds.
    pub now: i64,
}

impl Request {
    /// Checks what becomes part of a key.
    ///
    /// # Errors
    /// If the project's name or the ID is invalid, or the ticket is that of another project.
    pub fn check(&self) -> Result<(), CommandError> {
        if !is_record_name(&self.project) {
            let project = self.project.clone();
            return Err(CommandError::invalid(InputCause::InvalidProjectName { project }));
        }

        if !is_valid_id(&self.id) {
            let message = format!("the ID of a deploy must have 1 to {MAX_ID_BYTES} letters and digits");
            return Err(CommandError::invalid(message));
        }

        match &self.ticket {
            Some(ticket) if ticket.project != self.project => Err(CommandError::invalid(format!(
                "project {}: the deploy has the number of project {}",
                self.project, ticket.project
            ))),
            Some(_) | None => Ok(()),
        }
    }

    fn head(&self, goal: DeployGoal) -> Deploy {
        Deploy {
            id: self.id.clone(),
            project: self.project.clone(),
            ticket: self.ticket.clone(),
            who: short_line(&self.who),
            commit: short_line(&self.commit),
            submitted: self.now,
            timeout_ms: self.timeout_ms,
            goal,
        }
    }

    /// The name in the cluster of one of the project's services.
    fn service_name(&self, name: &str) -> String {
        format!("{}_{name}", self.project)
    }
}

/// Deletes what a submission has staged, unless it is committed. Otherwise that expires.
#[must_use]
pub fn discard(state: &State, request: &Request) -> Option<Transaction> {
    let name = keys::deploy_name(&request.project, &request.id);
    let documents = state.services.deploys.get(&name)?;
    delete_staged(&name, documents, TransactionBuilder::default())
}
