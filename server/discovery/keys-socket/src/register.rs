//! Self-registration: checks a container's PUT or DELETE of `PREFIX/NAME/PORT-PROTOCOL`, records it in the ledger, and
//! responds once the announcer has written it to the store.

mod confirm;
mod operation;
mod read;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_access::CallingContainer;
use berth_services::announce::{SHORT_ID_LEN, engine_registers, exposed_name, parse_endpoint_key};
use berth_services::registrations::is_service_name;
use berth_wire::etcd::{Event, Node};
use berth_wire::registration::{InstanceState, Registration, Registrations, SelfRegisteredPort};
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use tokio::time::{Instant, timeout};

use crate::caller::Caller;
use crate::ledger::Record;
use crate::rate::REGISTRATION_COST;
use crate::request::Parameters;
use crate::response::{KeysError, Response, full, json_line, keys_response};
use confirm::{Expected, is_stored, wait_for_cache, wait_for_store};
pub(crate) use operation::NAME_RULE;
use operation::Operation;
use read::node_of;
pub(crate) use read::{add_ttls, own_node};

/// Registrations per container, since every host caches them. Further ones get 429.
pub(crate) const MAX_REGISTRATIONS: usize = 64;
/// A larger body gets 413.
const MAX_FORM_BYTES: usize = 4096;
/// A slower body gets 408.
const FORM_TIMEOUT: Duration = Duration::from_secs(30);
/// A write that waits longer for the container's earlier ones gets 503.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The parts of `/NAME/PORT-PROTOCOL[.ID]`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServicePort<'a> {
    service: &'a str,
    port: u16,
    protocol: &'a str,
    id: Option<&'a str>,
}

impl<'a> ServicePort<'a> {
    pub(crate) fn parse(path: &'a str) -> Option<Self> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        let (port, protocol, id) = parse_endpoint_key(name)?;
        Some(Self {
            service,
            port,
            protocol,
            id,
        })
    }

    fn matches(&self, other: &SelfRegisteredPort) -> bool {
        other.service == self.service && other.address.port() == self.port && other.protocol == self.protocol
    }

    /// Its name in the ledger.
    fn name(&self) -> String {
        format!("{}/{}-{}", self.service, self.port, self.protocol)
    }

    fn primary_key(&self, caller: &Caller) -> String {
        format!("{}/{}", caller.host.services.directory(), self.name())
    }

    /// Whether an instance of the caller's own service has this shared key. A plain write would hit that instance.
    pub(crate) fn is_held_by_replica(&self, caller: &Caller) -> bool {
        let name = self.service.to_ascii_lowercase();
        let key = self.primary_key(caller);
        self.id.is_none()
            && caller.container().service_name(self.service).is_some()
            && caller.host.services.with_cached_services(|services| {
                services.is_some_and(|services| {
                    services
                        .keys_of(&name, Some(&key))
                        .any(|(_, endpoint)| endpoint.instance.is_some())
                })
            })
    }

    /// The key with the caller's ID. At its socket, that works even while the store has it under the primary key.
    fn own_key(&self, caller: &Caller) -> String {
        format!("{}.{}", self.primary_key(caller), short_id(&caller.container()))
    }
}

pub(crate) async fn read_form(body: Incoming) -> Result<Bytes, KeysError> {
    read_body(body, MAX_FORM_BYTES).await
}

pub(crate) async fn read_body(body: Incoming, limit: usize) -> Result<Bytes, KeysError> {
    let (status, cause) = match timeout(FORM_TIMEOUT, Limited::new(body, limit).collect()).await {
        Ok(Ok(form)) => return Ok(form.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => (StatusCode::PAYLOAD_TOO_LARGE, "http: POST too large"),
        Ok(Err(_)) => (StatusCode::BAD_REQUEST, "unexpected EOF"),
        Err(_) => (StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"),
    };
    Err(KeysError::invalid_form(status, cause))
}

/// Serves a PUT or DELETE of a registration. One is *automatic* if the engine registers that port under that name
/// anyway.
pub(crate) async fn respond(
    caller: &Arc<Caller>,
    port: ServicePort<'_>,
    head: &Parts,
    form: &[u8],
) -> Result<Response, KeysError> {
    let spelling = own_spelling(caller, port.service, port.port, port.protocol);
    let port = ServicePort {
        service: spelling.as_deref().unwrap_or(port.service),
        ..port
    };

    let parameters = Parameters::new(form, head.uri.query());
    let automatic_state = state_if_automatic(caller, port);
    let is_automatic = automatic_state.is_some();
    check_name(&caller.container(), port, is_automatic).map_err(|reason| caller.deny(&reason))?;
    let operation = Operation::parse(caller, port, &head.method, &parameters, is_automatic)?;

    // An app that deregisters as it is stopped asks for what is already true.
    let is_delete = operation.put.is_none();
    if is_delete && is_automatic && automatic_state != Some(InstanceState::Draining) {
        return Err(caller.deny(&takeover_advice(port)));
    }

    caller.admit(REGISTRATION_COST).await?;
    let event = write(caller, port, &operation, is_automatic).await?;

    let status = if event.prev_node.is_some() || is_automatic {
        StatusCode::OK
    } else {
        StatusCode::CREATED
    };
    let body = if operation.is_brief {
        json_line(&serde_json::json!({ "action": event.action }))
    } else {
        let hint = if is_automatic {
            Some(takeover_advice(port))
        } else {
            warning(caller)
        };
        json_line(&HintedEvent { event: &event, hint })
    };
    let headers = caller.host.setting.store_headers();
    Ok(keys_response(status, headers, event.node.modified_index, full(body)))
}

#[derive(serde::Serialize)]
struct HintedEvent<'a> {
    #[serde(flatten)]
    event: &'a Event,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
}

fn takeover_advice(ServicePort { port, protocol, .. }: ServicePort<'_>) -> String {
    format!(
        "the engine registers its port {port}/{protocol}, without a TTL: \
         add the label SERVICE_{port}_IGNORE=1 to take that over"
    )
}

/// The engine's warning about a container that counts as healthy.
fn warning(caller: &Caller) -> Option<String> {
    let own = find_caller(caller, &caller.host.announced.borrow())?;
    (own.is_found() && !own.reason.is_empty()).then(|| own.reason.clone())
}

pub(crate) fn short_id(container: &CallingContainer) -> &str {
    container.id.get(..SHORT_ID_LEN).unwrap_or(&container.id)
}

pub(crate) fn find_caller(caller: &Caller, all: &Registrations) -> Option<Arc<Registration>> {
    let container = caller.container();
    let index = all.binary_search_by_key(&&container.id, |found| &found.container_id);
    all.get(index.ok()?).cloned()
}

pub(crate) fn current_registration(caller: &Caller) -> Option<Arc<Registration>> {
    find_caller(caller, &caller.host.services.local_containers()?.registrations.borrow())
}

/// The container's own spelling of a name, if it may register the port under that name. As in lookups, case does not
/// count.
pub(crate) fn own_spelling(caller: &Caller, name: &str, port: u16, protocol: &str) -> Option<String> {
    let (container, own) = (caller.container(), current_registration(caller));
    let exposed = own.as_deref().and_then(|own| exposed_name(own, name, port, protocol));
    let spellings = exposed.into_iter().chain(container.service_name(name));
    spellings.min_by_key(|spelling| *spelling != name).map(str::to_owned)
}

/// The container's state, if the engine registers this port under this name anyway.
fn state_if_automatic(caller: &Caller, port: ServicePort<'_>) -> Option<InstanceState> {
    let own = current_registration(caller)?;
    engine_registers(&own, port.service, port.port, port.protocol).then_some(own.state)
}

/// What lets a container register under a name that it lacks.
pub(crate) fn name_advice(container: &CallingContainer, service: &str) -> String {
    if container.service_names.is_empty() {
        "it was created without names to register: recreate it".to_owned()
    } else if is_service_name(service) {
        format!("add the label berth.keys.register={service}")
    } else {
        NAME_RULE.to_owned()
    }
}

fn check_name(container: &CallingContainer, port: ServicePort<'_>, is_automatic: bool) -> Result<(), String> {
    let ServicePort {
        service,
        port,
        protocol,
        id,
    } = port;
    if !is_automatic && container.service_name(service).is_none() {
        return Err(format!(
            "cannot register as {service:?}: {}",
            name_advice(container, service)
        ));
    }
    if id.is_some_and(|id| id != short_id(container)) {
        return Err(format!("cannot change another instance's key: write {port}-{protocol}"));
    }
    Ok(())
}

/// Applies an operation to the ledger, which is this host's record of the container's registrations. Then waits until
/// the store has it, and returns the event for the response. `is_automatic` says that the engine registers this port
/// under this name anyway.
///
/// Cancel-safe: the announcer follows the ledger whether or not anyone waits.
async fn write(
    caller: &Caller,
    port: ServicePort<'_>,
    operation: &Operation<'_>,
    is_automatic: bool,
) -> Result<Event, KeysError> {
    let ledger = &caller.ledger;
    let name = port.name();
    let key = port.own_key(caller);
    let _write_lock = timeout(QUEUE_TIMEOUT, ledger.turn.lock())
        .await
        .map_err(KeysError::unavailable)?;

    let before = ledger.get(&name);
    if before.is_some() || !is_automatic {
        operation.check_conditions(&key, before.as_ref())?;
    }

    let node = if let Some((address, ttl)) = operation.put {
        if before.is_none() && ledger.count() + caller.registry.count() >= MAX_REGISTRATIONS {
            let limit = format!("more than {MAX_REGISTRATIONS} registrations");
            return Err(KeysError::over_limit(caller.named(&limit)));
        }

        let record = new_record(port, operation, before.as_ref(), address, ttl, is_automatic);
        let must_be_first = operation.prev_exist == Some(false) && port.id.is_none() && !is_automatic;
        let record = if must_be_first {
            put_if_first(caller, port, record).await?
        } else {
            put(caller, port, record).await?
        };
        node_of(&key, &record)
    } else {
        ledger.retain(|other, _| other != name);
        let modified_index = wait_for_store(caller, port, Expected::Absent).await?;
        if let Some(before) = &before {
            let is_registered = false;
            wait_for_cache(caller, &before.port, is_registered).await;
        }
        Node {
            key: key.clone(),
            created_index: before.as_ref().map_or(modified_index, |before| before.index),
            modified_index,
            ..Node::default()
        }
    };

    Ok(Event {
        action: operation.action().to_owned(),
        node,
        prev_node: before.map(|before| node_of(&key, &before)),
    })
}

/// The record after a PUT of `address` and `ttl`. A refresh, or a PUT of the same address, keeps the address and the
/// indexes of the record `before`.
fn new_record(
    port: ServicePort<'_>,
    operation: &Operation<'_>,
    before: Option<&Record>,
    address: SocketAddr,
    ttl: u32,
    is_automatic: bool,
) -> Record {
    let kept = before.filter(|before| operation.is_refresh || before.port.address == address);
    let has_default_address = match kept {
        Some(kept) if operation.is_refresh => kept.has_default_address,
        Some(_) | None => !operation.has_value,
    };

    Record {
        port: SelfRegisteredPort {
            service: port.service.to_owned(),
            protocol: port.protocol.to_owned(),
            address: kept.map_or(address, |kept| kept.port.address),
        },
        is_automatic,
        has_default_address,
        ttl,
        renewed: Instant::now(),
        index: kept.map_or(0, |kept| kept.index),
        looked_up_index: kept.map_or(0, |kept| kept.looked_up_index),
    }
}

/// Fails if another instance has the primary key. The announcer decides a race: the loser gets the key with its ID.
async fn put_if_first(caller: &Caller, port: ServicePort<'_>, record: Record) -> Result<Record, KeysError> {
    let primary = port.primary_key(caller);
    let own = port.own_key(caller);
    if !is_stored(caller, &primary).await? {
        let record = put(caller, port, record).await?;
        if !is_stored(caller, &own).await? {
            return Ok(record);
        }
        caller.ledger.retain(|other, _| other != port.name());
        wait_for_store(caller, port, Expected::Absent).await?;
    }
    let hint = format!("another instance has this key: to register beside it, omit prevExist or PUT {own}");
    Err(operation::already_exists(primary).with_hint(hint))
}

async fn put(caller: &Caller, port: ServicePort<'_>, mut record: Record) -> Result<Record, KeysError> {
    let save = |record: &Record| {
        let saved = caller.ledger.put(&port.name(), record.clone());
        saved.map_err(|error| KeysError::unavailable(format!("this host cannot record the registration: {error}")))
    };
    save(&record)?;
    let confirmed = wait_for_store(caller, port, Expected::Present(&record)).await;
    if let Ok(index) = confirmed
        && std::mem::replace(&mut record.index, index) == 0
    {
        wait_for_cache(caller, &record.port, true).await;
    }
    // Also after a failure: the app could not renew while it waited.
    record.renewed = Instant::now();
    save(&record)?;
    match confirmed {
        Ok(_) => Ok(record),
        Err(error) if record.is_automatic => Err(error.with_hint(format!(
            "if the host's --registry-layout lacks plain, add the label SERVICE_{}_IGNORE=1",
            port.port
        ))),
        Err(error) => Err(error),
    }
}
