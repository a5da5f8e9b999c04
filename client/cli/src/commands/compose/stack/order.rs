//! A command's number, by which the cluster lets the `up`, `rollback` or `down` that started last win.

use std::collections::BTreeSet;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_sdk::EngineClient;
use berth_wire::order::{Claim, Command, NumberRequest, Standing, TICKET_HEADER, TakenNumber, Ticket};
use serde_json::json;

use super::releases::{git_commit, user_at_machine};
use crate::commands::compose::state::percent_encode;
use crate::commands::documents;
use crate::plumbing::exit::{Failure, error_message};
use crate::plumbing::terminal::print_diagnostic;

/// A command that has a number.
#[derive(Clone)]
pub(in crate::commands::compose) struct Order {
    /// Sends the ticket with each request.
    client: EngineClient,
    ticket: Ticket,
    /// What it has tried to stamp.
    claim: Claim,
}

impl Order {
    /// Takes a number. `None` for the `down` of a project that the cluster does not know.
    /// `directory` has the command's files.
    pub(in crate::commands::compose) async fn take(
        client: &EngineClient,
        project: &str,
        command: Command,
        directory: Option<&Path>,
    ) -> Result<Option<Self>, Failure> {
        let path = format!("/berth/order/numbers/{}", percent_encode(project));
        let request = NumberRequest { command };
        let taken: TakenNumber = documents::post(client, &path, &request).await?;
        let Some(mut ticket) = taken.ticket else {
            return Ok(None);
        };

        ticket.who = user_at_machine();
        if let Some(directory) = directory {
            ticket.commit = git_commit(directory).await;
        }
        Ok(Some(Self {
            client: with_ticket(client, &ticket),
            ticket,
            claim: Claim::default(),
        }))
    }

    /// The client for the writes of a command that may have no number.
    pub(in crate::commands::compose) fn client_or<'a>(
        order: Option<&'a Self>,
        plain: &'a EngineClient,
    ) -> &'a EngineClient {
        order.map_or(plain, |order| &order.client)
    }

    pub(super) fn commit(&self) -> &str {
        &self.ticket.commit
    }

    pub(super) fn set_fingerprint(&mut self, fingerprint: Option<u64>) {
        self.ticket.fingerprint = fingerprint;
        self.client = with_ticket(&self.client, &self.ticket);
    }

    /// Stamps the number on what the command covers, unless the result says that it is overtaken.
    pub(super) async fn stamp(&mut self, claim: Claim) -> Result<Standing, Failure> {
        self.claim = claim;
        documents::post(&self.client, "/berth/order/stamps", &self.claim).await
    }

    pub(super) async fn standing(&self) -> Result<Standing, Failure> {
        documents::post(&self.client, "/berth/order/checks", &self.claim).await
    }

    /// Fails if a later command has covered one of this one's changes by now.
    pub(in crate::commands::compose) async fn confirm(&self) -> Result<(), Failure> {
        refuse_overtaken(&self.standing().await?)
    }

    /// Whether the cluster knows of a later command that covers one of `services`.
    pub(super) async fn is_overtaken_at(&self, services: BTreeSet<String>) -> bool {
        let mut order = self.clone();
        order.claim = Claim {
            changes: services,
            ..Claim::default()
        };
        order.standing().await.is_ok_and(|standing| standing.error.is_some())
    }

    /// Names the later command that covers one of this one's changes or `services`, if the cluster knows of one.
    pub(in crate::commands::compose) async fn overtaker(&self, services: Vec<String>) -> Option<String> {
        let mut order = self.clone();
        order.claim.changes.extend(services);
        order.standing().await.ok()?.error
    }
}

/// Makes the `overtaker`, if there is one, the last thing that a failed command reports.
pub(super) fn blame(mut failure: Failure, overtaker: Option<String>) -> Failure {
    let Some(overtaker) = overtaker else { return failure };
    let is_refusal = failure
        .sdk_error()
        .is_some_and(|error| error.engine_status() == Some(409));
    if let Some(error) = failure.error.take().filter(|_| !is_refusal) {
        print_diagnostic(error_message(&error));
    }
    Failure::usage(overtaker)
}

pub(super) fn refuse_overtaken(standing: &Standing) -> Result<(), Failure> {
    standing
        .error
        .clone()
        .map_or(Ok(()), |error| Err(Failure::usage(error)))
}

fn with_ticket(client: &EngineClient, ticket: &Ticket) -> EngineClient {
    let header = STANDARD.encode(json!(ticket).to_string());
    client.clone().with_header(TICKET_HEADER, &header)
}
