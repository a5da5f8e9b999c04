//! Self-registration: checks a container's PUT or DELETE of `PREFIX/NAME/PORT-PROTOCOL`, and writes it as the host
//! to a key that has the container's ID.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_access::CallingContainer;
use berth_discovery::announce::{
    SHORT_ID_LEN, SelfRegistration, engine_registers, parse_endpoint_key, self_document_key,
};
use berth_discovery::services::is_service_name;
use berth_sdk::{DeleteOptions, EtcdClient, SdkError, SetOptions};
use berth_wire::etcd::Event;
use berth_wire::transaction::{SetWrite, Transaction, Write};
use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use crate::caller::Caller;
use crate::ledger::{MAX_TTL_SECONDS, Record, Records, Registrant};
use crate::lookup::catch_up;
use crate::rate::REGISTRATION_COST;
use crate::request::Parameters;
use crate::response::{KeysError, Response, full, json_line, keys_response};

/// Registrations per container, since every host caches them. Further ones get 429.
const MAX_REGISTRATIONS: usize = 64;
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
}

enum Operation {
    Set {
        address: SocketAddr,
        document: String,
        options: SetOptions,
    },
    Refresh(SetOptions),
    Delete(DeleteOptions),
}

pub(crate) async fn read_form(body: Incoming) -> Result<Bytes, KeysError> {
    let (status, cause) = match timeout(FORM_TIMEOUT, Limited::new(body, MAX_FORM_BYTES).collect()).await {
        Ok(Ok(form)) => return Ok(form.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => (StatusCode::PAYLOAD_TOO_LARGE, "http: POST too large"),
        Ok(Err(_)) => (StatusCode::BAD_REQUEST, "unexpected EOF"),
        Err(_) => (StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"),
    };
    Err(KeysError::invalid_form(status, cause))
}

pub(crate) async fn respond(
    caller: &Arc<Caller>,
    port: ServicePort<'_>,
    head: &Parts,
    body: Incoming,
) -> Result<Response, KeysError> {
    let form = read_form(body).await?;
    let container = caller.container();
    check_port(caller, &container, port).map_err(|reason| caller.deny(&reason))?;
    let operation = parse_operation(
        caller,
        &container,
        port,
        &head.method,
        &Parameters::new(&form, head.uri.query()),
    )?;
    caller.admit(REGISTRATION_COST).await?;
    let directory = caller.host.services.directory();
    let key = format!(
        "{directory}/{}/{}-{}.{}",
        port.service,
        port.port,
        port.protocol,
        short_id(&container)
    );
    let is_refresh = matches!(operation, Operation::Refresh(_));
    // In its own task, so that the ledger stays locked until the outcome is known, even if the container exits.
    let written = tokio::spawn(write(Arc::clone(caller), key.clone(), operation));
    let event = written.await.map_err(KeysError::unavailable)??;
    let index = event.node.modified_index;
    if !is_refresh {
        // The write has succeeded even if the cache is slow.
        drop(catch_up(caller, &key, |services| services.journal().index() >= index).await);
    }
    let status = if event.prev_node.is_some() {
        StatusCode::OK
    } else {
        StatusCode::CREATED
    };
    Ok(keys_response(
        status,
        caller.host.setting.store_headers(),
        index,
        full(json_line(&event)),
    ))
}

fn short_id(container: &CallingContainer) -> &str {
    container.id.get(..SHORT_ID_LEN).unwrap_or(&container.id)
}

fn check_port(caller: &Caller, container: &CallingContainer, port: ServicePort<'_>) -> Result<(), String> {
    let ServicePort {
        service,
        port,
        protocol,
        id,
    } = port;
    let is_automatic = || {
        let registered = Arc::clone(&caller.host.services.local_containers()?.registrations.borrow());
        let own = registered.iter().find(|found| found.container_id == container.id)?;
        Some(engine_registers(own, service, port, protocol))
    };
    Err(if !is_service_name(service) {
        format!("cannot register as {service:?}: a name has at most 63 bytes, no dot and no leading _")
    } else if !container.service_names.iter().any(|name| name == service) {
        format!("cannot register as {service:?}: add the label berth.keys.register={service}")
    } else if id.is_some_and(|id| id != short_id(container)) {
        format!("cannot change another instance's key: write {port}-{protocol}")
    } else if port == 0 {
        "a registration needs a port from 1 to 65535".to_owned()
    } else if is_automatic() == Some(true) {
        format!(
            "the engine registers its port {port}/{protocol}: add the label SERVICE_{port}_IGNORE=1 to take that over"
        )
    } else {
        return Ok(());
    })
}

fn parse_operation(
    caller: &Caller,
    container: &CallingContainer,
    port: ServicePort<'_>,
    method: &Method,
    parameters: &Parameters<'_>,
) -> Result<Operation, KeysError> {
    let prev_value = parameters.text("prevValue").map(str::to_owned);
    let prev_index = parameters.index("prevIndex")?;
    if method == Method::DELETE {
        return Ok(Operation::Delete(DeleteOptions {
            prev_value,
            prev_index,
            ..DeleteOptions::default()
        }));
    }
    if parameters.flag("dir")? {
        return Err(caller.deny("a registration cannot be a directory"));
    }
    let ttl = parameters.text("ttl").and_then(|ttl| ttl.parse().ok());
    if !ttl.is_some_and(|ttl| (1..=MAX_TTL_SECONDS).contains(&ttl)) {
        return Err(caller.deny(&format!("a registration needs ttl=1 to {MAX_TTL_SECONDS}")));
    }
    let mut options = SetOptions {
        ttl,
        dir: false,
        prev_exist: parameters.boolean("prevExist")?,
        prev_value,
        prev_index,
        refresh: parameters.flag("refresh")?,
    };
    let value = parameters.text("value").unwrap_or_default();
    if options.refresh {
        if !value.is_empty() || options.prev_exist.replace(true) == Some(false) {
            return Err(KeysError::invalid_form(
                StatusCode::BAD_REQUEST,
                "a refresh takes no value and no prevExist=false",
            ));
        }
        return Ok(Operation::Refresh(options));
    }
    let address = own_address(&container.addresses, value, port.port).map_err(|reason| caller.deny(&reason))?;
    let registration = SelfRegistration {
        service: port.service,
        protocol: port.protocol,
        address,
        id: short_id(container),
        name: &container.scope.name,
        image: &container.image,
        project: container.project.as_deref(),
    };
    Ok(Operation::Set {
        address,
        document: registration.document(),
        options,
    })
}

/// Checks a value, which is empty, `IP` or `IP:PORT`. Only for IPv4 do other hosts know who reaches an address.
fn own_address(addresses: &[IpAddr], value: &str, port: u16) -> Result<SocketAddr, String> {
    let address = if value.is_empty() {
        let first = addresses.iter().find(|address| address.is_ipv4());
        SocketAddr::new(*first.ok_or("it has no IPv4 address")?, port)
    } else {
        let parsed = value
            .parse()
            .or_else(|_| value.parse().map(|ip| SocketAddr::new(ip, port)));
        parsed.map_err(|_| "the value of a registration is empty, IP or IP:PORT")?
    };
    if !addresses.contains(&address.ip()) {
        Err(format!("{} is not its address", address.ip()))
    } else if address.is_ipv6() {
        Err("a registration needs an IPv4 address".to_owned())
    } else if address.port() != port {
        Err(format!("the key has port {port}, but the value {}", address.port()))
    } else {
        Ok(address)
    }
}

/// Writes to the store. The ledger covers each key before it may exist.
async fn write(caller: Arc<Caller>, key: String, operation: Operation) -> Result<Event, KeysError> {
    let (Registrant { account, run }, store) = (&caller.registrant, &caller.host.store);
    let mut records = timeout(QUEUE_TIMEOUT, account.records.lock())
        .await
        .map_err(KeysError::unavailable)?;
    account
        .container_in_run(*run)
        .ok_or_else(|| caller.deny("it has stopped"))?;
    let before = records.get(&key).copied();
    // A key without a record is not this container's to refresh or delete.
    let recorded = before
        .filter(|record| record.run == *run)
        .ok_or_else(|| KeysError::not_found(&key, 0));
    let (address, ttl) = match &operation {
        Operation::Set { address, options, .. } => (address.ip(), options.ttl),
        Operation::Refresh(options) => (recorded?.address, options.ttl),
        Operation::Delete(_) => (recorded?.address, None),
    };
    if ttl.is_some() && count_others(&records, &key) >= MAX_REGISTRATIONS {
        return Err(KeysError::over_limit(
            caller.named(&format!("more than {MAX_REGISTRATIONS} registrations")),
        ));
    }
    let mut record = Record {
        address,
        expires: Instant::now() + Duration::from_secs(ttl.unwrap_or(0)),
        run: *run,
    };
    if before.is_none_or(|before| before.address != address) {
        let mut planned = records.clone();
        planned.insert(key.clone(), record);
        let saved = account.save(&planned).await;
        saved.map_err(|error| KeysError::unavailable(format!("this host cannot record the registration: {error}")))?;
    }
    let result = send(store, &key, operation).await;
    match (&result, before) {
        (Err(error), Some(before)) if error.is_store_refusal() => record = before,
        (Err(error), None) if error.is_store_refusal() => record.expires = Instant::now(),
        (Err(_), Some(before)) => record.expires = record.expires.max(before.expires),
        (Ok(_), _) | (Err(_), None) => {}
    }
    records.insert(key, record);
    Ok(result?)
}

fn count_others(records: &Records, key: &str) -> usize {
    let now = Instant::now();
    records
        .iter()
        .filter(|(other, record)| *other != key && record.expires > now)
        .count()
}

async fn send(store: &EtcdClient, key: &str, operation: Operation) -> Result<Event, SdkError> {
    let (value, document, options) = match operation {
        Operation::Delete(options) => return Ok(store.delete(key, &options).await?.event),
        Operation::Refresh(options) => return Ok(store.set(key, "", &options).await?.event),
        Operation::Set {
            address,
            document,
            options,
        } => (address.to_string(), document, options),
    };
    let registration = SetWrite {
        key: key.to_owned(),
        value: value.clone(),
        ttl: options.ttl,
        prev_exist: options.prev_exist,
        prev_value: options.prev_value.clone(),
        prev_index: options.prev_index,
        ..SetWrite::default()
    };
    // The key is the document's lease, so both are renewed and removed together.
    let document = self_document_key(key).map(|document_key| SetWrite {
        key: document_key,
        value: document,
        lease: Some(key.to_owned()),
        ..SetWrite::default()
    });
    let writes = [registration].into_iter().chain(document).map(Write::Set).collect();
    match store
        .transaction(&Transaction {
            conditions: Vec::new(),
            writes,
        })
        .await
    {
        Err(error) if error.knows_no_transactions() => Ok(store.set(key, &value, &options).await?.event),
        result => Ok(result?.events.into_iter().next().unwrap_or_default()),
    }
}
