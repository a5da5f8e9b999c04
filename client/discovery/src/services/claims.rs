//! Whose an address is, as far as the store tells, and whether it leads there from this host.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_wire::registration::{Registration, Registrations};
use tokio::sync::watch;

use crate::announce::is_of_service;
use crate::reach::{Leads, why_not};

/// Who has an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Holder {
    /// Whoever wrote it by hand, or for a process that is no container, is believed.
    #[default]
    Believed,
    /// One of these containers, by their short ids.
    Containers(Vec<String>),
    /// A container of this service, of which no engine tells more.
    OneOf(String),
}

/// What is known of an address beside itself.
#[derive(Debug, Default)]
pub(crate) struct Claim {
    pub holder: Holder,
    pub leads: Leads,
    /// The name of its host, for people.
    pub host: String,
    /// It was said that the address does not lead there.
    is_told: AtomicBool,
}

/// Tells the id of the container that has an address in this process's engine, in whatever network.
pub type ResidentAt = Arc<dyn Fn(IpAddr) -> Option<String> + Send + Sync>;

/// The containers of the engine in this process.
#[derive(Clone)]
pub struct Home {
    /// Who has an address.
    pub resident_at: ResidentAt,
    /// Tells when that has changed.
    pub changes: watch::Receiver<()>,
    /// What is told of these containers.
    pub registrations: watch::Receiver<Registrations>,
}

impl fmt::Debug for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Home")
    }
}

impl Claim {
    pub(crate) fn new(holder: Holder, leads: Leads, host: &str) -> Self {
        Self {
            holder,
            leads,
            host: host.to_owned(),
            is_told: AtomicBool::new(false),
        }
    }

    /// What the documents about an address come to for a key with it, which may name its container. `service` is that of a key
    /// that engines write.
    pub(super) fn of(told: &[&Self], id: Option<&str>, service: Option<&str>) -> Self {
        let is_meant = |claim: &&&Self| match (&claim.holder, id) {
            (Holder::Containers(ids), Some(id)) => ids.iter().any(|known| known == id),
            _ => true,
        };
        let meant = told.iter().filter(is_meant);
        let Some(best) = meant.clone().min_by_key(|claim| claim.leads) else {
            let holder = match (id, service) {
                (Some(id), Some(_)) => Holder::Containers(vec![id.to_owned()]),
                (None, Some(service)) => Holder::OneOf(service.to_owned()),
                (_, None) => Holder::Believed,
            };
            return Self::new(holder, Leads::ToIt, "");
        };
        let mut ids = Vec::new();
        for claim in meant {
            match &claim.holder {
                Holder::Containers(more) => ids.extend(more.iter().cloned()),
                Holder::Believed | Holder::OneOf(_) => {
                    return Self::new(Holder::Believed, best.leads, &best.host);
                }
            }
        }
        Self::new(Holder::Containers(ids), best.leads, &best.host)
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        (&self.holder, self.leads, &self.host) == (&other.holder, other.leads, &other.host)
    }

    /// Whether the address leads to who has it.
    pub(super) fn holds(&self, address: IpAddr, home: Option<&Home>) -> bool {
        self.leads == Leads::ToIt && home.is_none_or(|home| home.agrees(address, &self.holder))
    }

    /// Why it does not; only the first who asks has something to tell.
    pub(super) fn complaint(&self, address: SocketAddr) -> (String, bool) {
        let is_news = !self.is_told.swap(true, Ordering::Relaxed);
        (why_not(&self.host, &address.to_string()), is_news)
    }
}

impl Home {
    /// Whether an address is that of a container here.
    pub fn has(&self, address: IpAddr) -> bool {
        (self.resident_at)(address).is_some()
    }

    /// Whether an address is nobody's here, or that of the one who is said to have it.
    fn agrees(&self, address: IpAddr, holder: &Holder) -> bool {
        let resident = (self.resident_at)(address);
        resident.is_none_or(|resident| has_it(&resident, &self.registrations.borrow(), address, holder))
    }
}

/// Whether the container that has an address here is the one who is said to have it.
fn has_it(resident: &str, registered: &[Arc<Registration>], address: IpAddr, holder: &Holder) -> bool {
    match holder {
        Holder::Believed => true,
        Holder::Containers(ids) => {
            // Several containers may share an address.
            let is_here = |id: &String| {
                let mut here = registered.iter();
                resident.starts_with(id) || here.any(|found| found.container_id.starts_with(id))
            };
            ids.iter().any(is_here)
        }
        Holder::OneOf(service) => registered
            .iter()
            .any(|container| is_at(container, address) && is_of_service(container, service)),
    }
}

fn is_at(container: &Registration, address: IpAddr) -> bool {
    let addresses = container
        .endpoints
        .iter()
        .filter_map(|port| port.address.as_ref());
    let mut addresses = addresses.filter_map(|text| text.parse::<SocketAddr>().ok());
    addresses.any(|found| found.ip() == address)
}

/// The short id that a key has behind the port, if it has one that a container may have.
pub(super) fn id_of(place: &str) -> Option<&str> {
    let (_, id) = place.split_once('.')?;
    (id.len() == crate::announce::SHORT_ID).then_some(id)
}

#[cfg(test)]
mod tests {
    use berth_wire::registration::RegisteredPort;

    use super::*;

    #[test]
    fn an_address_of_a_container_here_is_nobody_elses() {
        let registered = [Arc::new(Registration {
            container_id: "aaaaaaaaaaaa1111".to_owned(),
            name: "Web".to_owned(),
            endpoints: vec![RegisteredPort {
                port: 80,
                protocol: "tcp".to_owned(),
                address: Some("10.0.0.2:80".to_owned()),
                published: None,
            }],
            ..Registration::default()
        })];
        let containers = |ids: &[&str]| Holder::Containers(ids.iter().map(|id| (*id).to_owned()).collect());
        for (resident, holder, wanted) in [
            ("aaaaaaaaaaaa1111", containers(&["aaaaaaaaaaaa"]), true),
            ("aaaaaaaaaaaa1111", containers(&["bbbbbbbbbbbb"]), false),
            (
                "aaaaaaaaaaaa1111",
                containers(&["bbbbbbbbbbbb", "aaaaaaaaaaaa"]),
                true,
            ),
            // It has the network of another one.
            ("cccccccccccc1111", containers(&["aaaaaaaaaaaa"]), true),
            ("aaaaaaaaaaaa1111", Holder::OneOf("web".to_owned()), true),
            ("aaaaaaaaaaaa1111", Holder::OneOf("db".to_owned()), false),
            ("aaaaaaaaaaaa1111", Holder::Believed, true),
        ] {
            let address = IpAddr::from([10, 0, 0, 2]);
            assert_eq!(
                has_it(resident, &registered, address, &holder),
                wanted,
                "{holder:?}"
            );
        }
    }

    #[test]
    fn documents_say_whose_a_key_is() {
        let claim = |id: &str, leads| Claim::new(Holder::Containers(vec![id.to_owned()]), leads, id);
        let (here, there) = (claim("a", Leads::ToIt), claim("b", Leads::ToAnother));
        let both = [&here, &there];
        let of = |told: &[&Claim], id, service| {
            let claim = Claim::of(told, id, service);
            (claim.holder, claim.leads)
        };
        let containers = |ids: &[&str]| Holder::Containers(ids.iter().map(|id| (*id).to_owned()).collect());
        assert_eq!(
            of(&both, Some("b"), Some("web")),
            (containers(&["b"]), Leads::ToAnother)
        );
        assert_eq!(
            of(&both, None, Some("web")),
            (containers(&["a", "b"]), Leads::ToIt)
        );
        assert_eq!(of(&[], Some("c"), Some("web")), (containers(&["c"]), Leads::ToIt));
        assert_eq!(
            of(&[], None, Some("web")),
            (Holder::OneOf("web".to_owned()), Leads::ToIt)
        );
        assert_eq!(of(&[], None, None), (Holder::Believed, Leads::ToIt));
        let process = Claim::default();
        assert_eq!(
            of(&[&process], Some("c"), Some("web")),
            (Holder::Believed, Leads::ToIt)
        );
    }
}
