//! What a host sees to for as long as it belongs to a cluster: that the others know it as it is, that it has a certificate, and that
//! its store has the right role.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_sdk::query_of;
use berth_wire::cluster::{HOSTS_KEY, HostDocument};
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use tokio::time::{sleep, timeout};

use super::place::{is_own, own_address};
use super::renewal::{agree_on_authority, renew};
use super::{Active, Cluster};
use crate::agent::write_host;
use crate::exchange::{Answer, send};
use crate::refusal::Refusal;
use crate::roles::StoreRole;
use crate::ways::{Purpose, Ways};

/// How often everything is looked at without a change.
const LOOK: Duration = Duration::from_secs(3);
/// A burst of changes is looked at once.
const QUIET: Duration = Duration::from_millis(500);
/// Longest wait for the store of another host.
const ANSWER: Duration = Duration::from_secs(10);

const FORM: &str = "application/x-www-form-urlencoded";

/// What has happened to the host's address since its process has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Address {
    Kept,
    /// No interface has it, and no other one leads to the hosts.
    Lost,
    /// It is that of the route to the other hosts, and changes with that: the first route to come back may be a detour.
    Followed,
}

/// Sees to it until the host leaves.
pub(super) async fn run(cluster: Weak<Cluster>, active: Arc<Active>) {
    let mut view = active.view.clone();
    let (mut address, mut is_agreed) = (Address::Kept, false);
    loop {
        drop(timeout(LOOK, view.changed()).await);
        sleep(QUIET).await;
        let Some(cluster) = cluster.upgrade() else { return };
        if is_duplicate(&active).await {
            // That ends this task.
            tokio::spawn(cluster.become_duplicate(active.own()));
            return;
        }
        for done in [
            cluster.follow_members(&active),
            cluster.follow_address(&active, &mut address).await,
            renew(&active, &mut is_agreed).await,
            agree_on_authority(&active, &mut is_agreed).await,
            tell(&active).await,
            cluster.take_role(&active).await,
        ] {
            if let Err(refusal) = done {
                tracing::debug!(reason = refusal.message, "the host will try again");
            }
        }
    }
}

/// Asked before the host tells the others of another address: the recorded one may still lead to this host's original.
async fn is_duplicate(active: &Active) -> bool {
    let recorded = active
        .view
        .borrow()
        .hosts
        .get(&active.id)
        .map(|host| host.address.clone());
    active
        .has_original_at(&recorded.unwrap_or_else(|| active.own().address))
        .await
}

impl Cluster {
    /// Keeps the addresses of the members, also for the next start.
    fn follow_members(&self, active: &Active) -> Result<(), Refusal> {
        let view = Arc::clone(&active.view.borrow());
        let members = view.members(&active.id);
        if !view.is_known || members.is_empty() {
            return Ok(());
        }
        active.upstreams.members.send_replace(members.clone());
        active.change_own(|own| own.entrances = members).map(drop)
    }

    /// An address that nobody has chosen is that of the interface, which may get another one. A member says so to the others when it
    /// starts, also without a majority.
    async fn follow_address(&self, active: &Active, state: &mut Address) -> Result<(), Refusal> {
        let own = active.own();
        if own.is_told || *state != Address::Followed && is_own(&own.address) {
            return Ok(());
        }
        let Ok(_changing) = self.changing.try_lock() else {
            return Ok(());
        };
        let other: Option<SocketAddr> = own.entrances.iter().find_map(|place| place.parse().ok());
        let address = own_address(other, &self.settings.bridge).inspect_err(|refusal| {
            if std::mem::replace(state, Address::Lost) != Address::Lost {
                tracing::warn!(
                    reason = refusal.message,
                    "this host has lost its address, and waits for another one"
                );
            }
        });
        let address = address?.to_string();
        *state = Address::Followed;
        if address == own.address {
            return Ok(());
        }
        tracing::warn!(
            before = own.address,
            now = address,
            "this host has another address now"
        );
        let own = active.change_own(|own| own.address.clone_from(&address))?;
        if own.is_member {
            let role = StoreRole::Member(self.member_settings(&own, None));
            self.half.change(role).await?;
        }
        self.half.advertise(self.advertised()).await
    }

    async fn take_role(&self, active: &Arc<Active>) -> Result<(), Refusal> {
        // Whoever joins or leaves sees to it.
        let Ok(_changing) = self.changing.try_lock() else {
            return Ok(());
        };
        self.give_way(active).await?;
        self.replace_lost_member(active).await?;
        self.settle_role(active).await
    }
}

/// Writes the host's document when it is not as it should be. One that is gone was removed by somebody.
async fn tell(active: &Active) -> Result<(), Refusal> {
    let view = Arc::clone(&active.view.borrow());
    let document = active.document();
    let Some(known) = view.hosts.get(&active.id) else {
        if view.is_known {
            tracing::warn!(
                "this host was removed from its cluster: berth leave --force, and then berth join with a new token"
            );
        }
        return Ok(());
    };
    if **known == document {
        return Ok(());
    }
    if known.address == document.address {
        let written = write_host(&active.store, &document, false).await;
        return written.map_err(|error| Refusal::unavailable(error.chain()));
    }
    move_to(active, &document).await
}

/// Tells the others of a new address. The store of this host may hear nothing from them yet, so that one of theirs is asked.
async fn move_to(active: &Active, document: &HostDocument) -> Result<(), Refusal> {
    let body = query_of(&[("value", &serde_json::to_string(document).unwrap_or_default())]);
    let target = format!(
        "/v2/keys{}?prevExist=true",
        berth_scheduler::keys::of("hosts", &active.id)
    );
    let members = active.own().entrances;
    if request_members(&active.ways, &active.key, &members, (Method::PUT, &target), body)
        .await
        .is_ok()
    {
        return Ok(());
    }
    let written = write_host(&active.store, document, false).await;
    written.map_err(|error| Refusal::unavailable(error.chain()))
}

/// Sends a form to the store of other hosts, one after the other until it succeeds.
pub(super) async fn request_members(
    ways: &Ways,
    hosts_key: &str,
    members: &[String],
    (method, target): (Method, &str),
    body: String,
) -> Result<Answer, Refusal> {
    let mut last = Refusal::unavailable("no other host has a member of the store");
    for place in members {
        let sent = async {
            let stream = ways.call(place, Purpose::Store).await?;
            let request = Request::builder()
                .method(method.clone())
                .uri(target)
                .header(header::CONTENT_TYPE, FORM)
                .header(HOSTS_KEY, hosts_key)
                .body(Full::new(Bytes::from(body.clone())))
                .map_err(std::io::Error::other)?;
            send(stream, request, ANSWER).await
        };
        match sent.await {
            Ok(answer) if answer.status.is_success() => return Ok(answer),
            Ok(answer) => last = Refusal::unavailable(String::from_utf8_lossy(&answer.body)),
            Err(error) => last = Refusal::failed(&format!("calling {place}"), &error),
        }
    }
    Err(last)
}
