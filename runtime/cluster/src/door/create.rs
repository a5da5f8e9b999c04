//! New containers at the cluster's socket: the request goes to the store, the scheduler finds a host, and the client has its answer
//! when that host has made the container.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::{Request, Tie, submit, withdraw};
use berth_wire::docker::CreateRequest;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use super::head::Head;
use super::request::understand;
use super::{Door, Plan};
use crate::cluster::random_word;
use crate::copies::steps::remove_if_unused;
use crate::refusal::Refusal;
use crate::schedule::{Fate, is_conflict};
use crate::state::View;

/// The longest request: the store takes 1.5 MB, of which quoting it needs a part.
const LONGEST: usize = 700 << 10;
/// Longest wait for the store.
const WRITING: Duration = Duration::from_secs(5);
/// Pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait until a host has begun with the container: the scheduler may have died, and then the host that it chose.
const PLACING: Duration = Duration::from_secs(30);
/// Longest wait until the host has made it: it may have to fetch a large image.
const MAKING: Duration = Duration::from_secs(3_600);

impl Door {
    pub(super) async fn create(self: &Arc<Self>, head: &Head, body: &[u8]) -> Result<Plan, Refusal> {
        // This host's engine refuses it in the words that clients look for: they pull an image that is missing.
        let refused = || Ok(Plan::Of(self.host.id.clone(), head.target.clone()));
        let Ok(body @ Value::Object(_)) = serde_json::from_slice::<Value>(body) else {
            return refused();
        };
        let Ok(read) = serde_json::from_value::<CreateRequest>(body.clone()) else {
            return refused();
        };
        if read.config.image.is_empty() {
            return refused();
        }
        let name = head.parameter("name").unwrap_or_default();
        let mut request = understand(body, &read, name.strip_prefix('/').unwrap_or(&name))?;
        let Some((image, source)) = self.pin_image(&read.config.image).await? else {
            return refused();
        };
        self.check_name(&request.name, None).await?;
        let mut warnings = self.pin(&mut request, &read).await?;
        request.asked.clone_from(&self.host.id);
        request.image = image;
        request.create["Berth"] = json!({ "ImageHost": source, "Platform": head.parameter("platform") });
        let id = random_word()? + &random_word()?;
        self.submit(&id, &request).await?;
        let (host, more) = self.until_made(&id).await?;
        warnings.extend(more);
        if host != self.host.id {
            self.remove_placeholders(&request).await;
        }
        Ok(Plan::Answer(
            StatusCode::CREATED,
            json!({ "Id": id, "Warnings": warnings }),
        ))
    }

    async fn submit(&self, id: &str, request: &Request) -> Result<(), Refusal> {
        let size = serde_json::to_vec(request).map_or(0, |text| text.len());
        if size > LONGEST {
            let message = format!(
                "the request has {size} bytes; the cluster's socket takes {LONGEST}, a host's own more"
            );
            return Err(Refusal::wrong(message));
        }
        let (transaction, deadline) = (submit(id, request), Instant::now() + WRITING);
        let mut why = "no answer in time".to_owned();
        // The first attempt may have gone to a leader that has died. The id makes it safe to repeat.
        while let Ok(written) = timeout_at(deadline, self.host.writer.transaction(&transaction)).await {
            match written {
                Ok(_) => return Ok(()),
                Err(error) if is_conflict(&error) => return Ok(()),
                Err(error) => why = error.chain(),
            }
            sleep(RETRY_INTERVAL).await;
        }
        // The store may still take it, when nobody waits for the container any more.
        let (host, id) = (Arc::clone(&self.host), id.to_owned());
        tokio::spawn(async move {
            if host
                .until(MAKING, |view| view.containers.contains_key(&id).then_some(()))
                .await
                .is_some()
            {
                host.write(&withdraw(&id)).await;
            }
        });
        Err(self.no_majority(&why).await)
    }

    /// The store does not answer: which of its members do not?
    async fn no_majority(&self, why: &str) -> Refusal {
        let mut calling = tokio::task::JoinSet::new();
        for member in self.hosts().into_iter().filter(|host| host.is_member) {
            let host = Arc::clone(&self.host);
            calling.spawn(async move {
                host.connect(&member.id)
                    .await
                    .is_err()
                    .then(|| member.name.clone())
            });
        }
        let mut missing: Vec<String> = calling.join_all().await.into_iter().flatten().collect();
        missing.sort();
        let why = if missing.is_empty() {
            why.to_owned()
        } else {
            format!("it needs {} back", missing.join(" or "))
        };
        Refusal::unavailable(format!(
            "the cluster's store places no container now: {why}. Containers run on, and the host's own socket works without it"
        ))
    }

    /// The host that has made a container, and its warnings.
    async fn until_made(&self, id: &str) -> Result<(String, Vec<String>), Refusal> {
        let mut was_seen = false;
        let mut outcome = |view: &View| {
            if let Some(refusal) = view.refusals.get(id) {
                let (status, message) = (refusal.status, refusal.message.clone());
                return Some(Err(Refusal { status, message }));
            }
            let Some(container) = view.containers.get(id) else {
                return was_seen.then(|| {
                    Err(Refusal::unavailable(
                        "the container was removed while it was being made",
                    ))
                });
            };
            was_seen = true;
            Some(Ok((
                container.host()?.to_owned(),
                container.facts()?.warnings.clone(),
            )))
        };
        if let Some(outcome) = self.host.until(PLACING, &mut outcome).await {
            return outcome;
        }
        let plan = self
            .host
            .view
            .borrow()
            .containers
            .get(id)
            .and_then(|one| one.plan.clone());
        // It is refused if a host is at work.
        let withdrawn = self.host.write_for_client(&withdraw(id)).await;
        if withdrawn == Fate::Refused
            && let Some(outcome) = self.host.until(MAKING, outcome).await
        {
            return outcome;
        }
        let waits = plan
            .map(|plan| format!(": it {}", plan.waits))
            .filter(|waits| waits != ": it ");
        Err(Refusal::unavailable(format!(
            "no host has made the container in time{}",
            waits.unwrap_or_default()
        )))
    }

    /// Networks and volumes that were only names here have gone to the container's host.
    async fn remove_placeholders(&self, request: &Request) {
        for pin in request.pins.iter().filter(|pin| pin.is_soft) {
            match &pin.tie {
                Tie::Network(id) => remove_if_unused(&self.host, id).await,
                Tie::Volume(name) => self.remove_placeholder(name).await,
                Tie::Container(_) | Tie::Host => {}
            }
        }
    }
}
