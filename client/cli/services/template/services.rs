//! Functions of templates that tell where services answer: `service "web"` and `services`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gotmpl::{FuncMap, TemplateError, Value};

use super::reader::Reader;
use super::values::{Arguments, put, text};
use crate::args::port_choice;
use berth_discovery::announce::why_no_segment;
use berth_discovery::places::{self, DOCUMENTS, Holders, Instance, Place};

/// What a place has. The first ones are the words of `berth lookup`, those with a capital letter are consul-template's.
pub(super) const PLACE: [&str; 14] = [
    "address", "host", "port", "protocol", "name", "service", "tags", "id", "Address", "Port", "Name",
    "Tags", "ID", "Node",
];

/// What a service of the list of all has.
pub(super) const SERVICE: [&str; 5] = ["name", "tags", "instances", "Name", "Tags"];

/// Adds the functions. `directory` is that of the services.
pub(super) fn add(functions: &mut FuncMap, reader: &Arc<Reader>, directory: &str) {
    let (store, below) = (Arc::clone(reader), directory.to_owned());
    put(functions, "service", move |given| {
        let asked = given.text(0)?;
        let is_plain = !asked.contains(['|', '@']) || !places(&store, given, &below, &asked)?.is_empty();
        let name = if is_plain {
            asked.as_str()
        } else {
            without_health(given, &asked)?
        };
        let found = places(&store, given, &below, name)?;
        // In consul's words a tag stands in front of the name; here a name may have a dot itself.
        let (Some((tag, name)), true) = (name.rsplit_once('.'), found.is_empty()) else {
            return Ok(found.into());
        };
        let mut found = places(&store, given, &below, name)?;
        let has_tag = |place: &Value| {
            let tags = place.field("tags").map(texts).unwrap_or_default();
            tags.iter().any(|found| found == tag)
        };
        found.retain(has_tag);
        Ok(found.into())
    });
    let (store, below) = (Arc::clone(reader), directory.to_owned());
    put(functions, "services", move |given| {
        let documents = documents(&store, given, &format!("{below}/{DOCUMENTS}"))?;
        let known = places_of(&store, given, (&below, &below), &documents)?;
        let services = known.iter().map(|(name, places)| {
            let places = places.iter().map(|place| value(name, place, &documents));
            let places: Vec<Value> = places.collect();
            let tags = places.iter().filter_map(|place| place.field("tags"));
            let tags: BTreeSet<String> = tags.flat_map(texts).collect();
            let tags: Value = tags.iter().map(text).collect::<Vec<_>>().into();
            let name = text(name);
            map(SERVICE, [name.clone(), tags.clone(), places.into(), name, tags])
        });
        Ok(services.collect::<Vec<_>>().into())
    });
}

/// The name without what consul-template says of health behind it: only what works is registered.
fn without_health<'a>(given: Arguments<'_>, asked: &'a str) -> Result<&'a str, TemplateError> {
    let (name, health) = asked.split_once('|').unwrap_or((asked, "passing"));
    if let Some(other) = health
        .split(',')
        .find(|word| !["passing", "warning"].contains(word))
    {
        let why = format!("{asked:?}: only instances that work are registered: leave out {other:?}");
        return Err(given.wrong(&why));
    }
    if let Some((name, place)) = name.split_once('@') {
        let why = format!("there are no data centres: write {name:?} without \"@{place}\"");
        return Err(given.wrong(&why));
    }
    Ok(name)
}

/// The places of a service, or those with the port that was asked for.
fn places(
    store: &Reader,
    given: Arguments<'_>,
    below: &str,
    name: &str,
) -> Result<Vec<Value>, TemplateError> {
    if let Some(reason) = why_no_segment(name) {
        return Err(given.wrong(&format!("{name:?} cannot be the name of a service: {reason}")));
    }
    let key = format!("{below}/{name}");
    let mut told = documents(store, given, &format!("{below}/{DOCUMENTS}/{name}"))?;
    let mut known = places_of(store, given, (below, &key), &told)?;
    if known.values().any(|places| Holders::new(&told).lack(places)) {
        told = documents(store, given, &format!("{below}/{DOCUMENTS}"))?;
        known = places_of(store, given, (below, &key), &told)?;
    }
    let known = known.remove(name).unwrap_or_default();
    let places = chosen(given, &known)?;
    Ok(places.map(|place| value(name, place, &told)).collect())
}

/// The places below a key in the directory of services, each address once.
fn places_of(
    reader: &Reader,
    given: Arguments<'_>,
    (directory, key): (&str, &str),
    documents: &[Instance],
) -> Result<BTreeMap<String, Vec<Place>>, TemplateError> {
    let files = reader.files(key).map_err(|why| given.wrong(&why))?;
    let files = files.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let holders = Holders::new(documents);
    let mut services = places::services(directory, files, &holders);
    for places in services.values_mut() {
        places.retain(|place| !holders.is_strangers(place));
        places.dedup_by(|one, other| one.is_same_place(other));
    }
    services.retain(|_, places| !places.is_empty());
    Ok(services)
}

/// What engines tell about instances; older ones tell nothing.
fn documents(reader: &Reader, given: Arguments<'_>, key: &str) -> Result<Vec<Instance>, TemplateError> {
    let files = reader.files(key).map_err(|why| given.wrong(&why))?;
    Ok(files
        .iter()
        .map(|(_, document)| Instance::new(document))
        .collect())
}

/// Those with the port that stands behind the name, if one does.
fn chosen<'a>(
    given: Arguments<'_>,
    places: &'a [Place],
) -> Result<impl Iterator<Item = &'a Place>, TemplateError> {
    let port = match given.values.get(1) {
        None => None,
        // Consul's word for what works.
        Some(port) if port.as_str() == Some("passing") => None,
        Some(port) => Some(port_choice(&port.to_string()).map_err(|why| given.wrong(why))?),
    };
    Ok(places.iter().filter(move |place| {
        port.as_ref()
            .is_none_or(|port| port.fits(place.port, &place.protocol))
    }))
}

/// A place, as templates see it.
fn value(service: &str, place: &Place, documents: &[Instance]) -> Value {
    let nobody = Instance::default();
    let by_id = |instance: &&Instance| !place.id.is_empty() && instance.id == place.id;
    let instance = documents.iter().find(by_id);
    let instance = instance.or_else(|| documents.iter().find(|instance| instance.is_at(&place.address)));
    let instance = instance.unwrap_or(&nobody);
    let name = Some(instance.name.as_str()).filter(|name| !name.is_empty());
    let (host, port) = place.parts();
    let tags: Value = instance.tags.iter().map(text).collect::<Vec<_>>().into();
    let port = Value::Int(port.into());
    let values = [
        text(&place.address),
        text(host),
        port.clone(),
        text(&place.protocol),
        text(name.unwrap_or(service)),
        text(service),
        tags.clone(),
        text(&instance.id),
        text(host),
        port,
        text(service),
        tags,
        text(&instance.id),
        text(&instance.host),
    ];
    map(PLACE, values)
}

fn map<const N: usize>(names: [&str; N], values: [Value; N]) -> Value {
    let fields = names.into_iter().map(str::to_owned).zip(values);
    fields.collect::<BTreeMap<String, Value>>().into()
}

fn texts(list: &Value) -> Vec<String> {
    match list {
        Value::List(list) => list.iter().map(ToString::to_string).collect(),
        Value::Nil
        | Value::Bool(_)
        | Value::Int(_)
        | Value::Uint(_)
        | Value::Float(_)
        | Value::String(_)
        | Value::Map(_)
        | Value::Function(_) => Vec::new(),
    }
}
