//! What files say when all is read: services, and the networks, volumes and texts that they share.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use berth_wire::docker::{NetworkCreate, VolumeCreate};

use crate::error::{ComposeError, Place, Result};
use crate::fields::Fields;
use crate::interpolate::Notes;
use crate::load::{Around, Asked, FileVariables, Loaded, Loader};
use crate::service::Service;
use crate::shared::{contents, networks, volumes};
use crate::tree::{Map, Node, Value};

/// A project as its files have it.
#[derive(Debug, Clone)]
pub struct Project {
    /// Its name, which begins the names of all that belongs to it.
    pub name: String,
    /// Where relative paths begin.
    pub directory: PathBuf,
    /// Its files.
    pub files: Vec<PathBuf>,
    /// The services that are wanted: those without a profile, and those of the profiles that were asked for.
    pub services: BTreeMap<String, Service>,
    /// Services of other profiles.
    pub others: BTreeSet<String>,
    /// Networks by their names in the files.
    pub networks: BTreeMap<String, Network>,
    /// Volumes by their names in the files.
    pub volumes: BTreeMap<String, Volume>,
    /// What was noticed and is no failure, with file and line.
    pub notes: Vec<String>,
    /// What stands between the parts of the names of containers and images.
    pub(crate) separator: char,
    /// The files as one.
    pub(crate) top: Map,
}

/// A network of a project.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Network {
    /// It is there already, and stays.
    pub external: bool,
    /// How to make it; the name is the engine's.
    pub create: NetworkCreate,
}

/// A volume of a project.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Volume {
    /// It is there already, and stays.
    pub external: bool,
    /// How to make it; the name is the engine's.
    pub create: VolumeCreate,
}

/// What a configuration or a secret is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    File(String),
    Text(String),
    /// It cannot be had; the text says why.
    Missing(String),
}

/// What services are read with.
pub(crate) struct Context<'a> {
    pub(crate) around: &'a dyn Around,
    pub(crate) notes: &'a Notes,
    pub(crate) known: &'a FileVariables,
    pub(crate) project: &'a str,
    pub(crate) separator: char,
    pub(crate) directory: &'a Path,
    /// Names of all services, whatever their profile.
    pub(crate) services: &'a BTreeSet<String>,
    pub(crate) networks: &'a BTreeMap<String, Network>,
    pub(crate) volumes: &'a BTreeMap<String, Volume>,
    pub(crate) configs: &'a BTreeMap<String, Content>,
    pub(crate) secrets: &'a BTreeMap<String, Content>,
}

/// The network of services that name none.
pub(crate) const DEFAULT: &str = "default";

/// The services by name, as they stand in the files.
fn service_nodes(services: Option<Node>, top: &Map) -> Result<Map> {
    let Some(node) = services else {
        return match top.get("services") {
            Some(node) => Err(node.wrong("services: nothing stands below it")),
            // Networks and volumes may have a file of their own.
            None => Ok(Map::new()),
        };
    };
    match node.value {
        Value::Map(nodes) => Ok(nodes),
        Value::Null | Value::Text { .. } | Value::List(_) => {
            Err(node.place.wrong("services: lines of NAME: VALUE belong there"))
        }
    }
}

impl Project {
    /// Reads the files of a project.
    ///
    /// # Errors
    /// What is wrong, with file, line and key.
    pub fn load(asked: &Asked, around: &dyn Around) -> Result<Self> {
        let notes = Notes::default();
        let loaded = Loader::new(around, &notes, &asked.current).load(asked)?;
        let Loaded {
            top,
            name,
            directory,
            files,
            profiles,
            known,
            separator,
        } = loaded;
        let first = files.first().map_or(Path::new(""), PathBuf::as_path);
        let first = first.strip_prefix(&asked.current).unwrap_or(first);
        let place = Place {
            file: first.to_string_lossy().into(),
            line: 0,
        };
        let mut fields = Fields::of(Node::map(&place, top.clone()), "", &notes)?;
        let networks = networks(&mut fields, &name)?;
        let volumes = volumes(&mut fields, &name)?;
        let configs = contents(&mut fields, "configs", around, &known)?;
        let secrets = contents(&mut fields, "secrets", around, &known)?;
        let services = fields.take("services");
        for key in ["name", "version"] {
            fields.take(key);
        }
        fields.refuse(&[("models", "language models (models)")])?;
        fields.end();
        let nodes = service_nodes(services, &top)?;
        let (wanted, others) = split_profiles(nodes, &profiles, &asked.services);
        let names: BTreeSet<String> = wanted.keys().chain(&others).cloned().collect();
        let context = Context {
            around,
            notes: &notes,
            known: &known,
            project: &name,
            separator,
            directory: &directory,
            services: &names,
            networks: &networks,
            volumes: &volumes,
            configs: &configs,
            secrets: &secrets,
        };
        let read = |(name, node): (String, Node)| {
            let service = Service::read(&name, node, &context)?;
            Ok((name, service))
        };
        let services = wanted.into_iter().map(read).collect::<Result<BTreeMap<_, _>>>()?;
        let project = Self {
            name,
            directory,
            files,
            services,
            others,
            networks,
            volumes,
            separator,
            notes: notes.into_inner(),
            top,
        };
        project.check_needs()?;
        Ok(project)
    }

    /// Services need services that are there, and not each other in a circle.
    fn check_needs(&self) -> Result<()> {
        for service in self.services.values() {
            for (name, need) in &service.depends_on {
                if need.required && !self.services.contains_key(name) {
                    let why = if self.others.contains(name) {
                        "which belongs to a profile that is not asked for"
                    } else {
                        "which is in no file"
                    };
                    return Err(service
                        .place
                        .wrong(format!("services.{}: it needs {name:?}, {why}", service.name)));
                }
            }
        }
        self.in_order(&self.services.keys().cloned().collect()).map(drop)
    }

    /// These services, each behind those that it needs.
    pub(crate) fn in_order(&self, names: &BTreeSet<String>) -> Result<Vec<String>> {
        let mut left: BTreeSet<&String> = names.iter().collect();
        let mut ordered = Vec::new();
        while !left.is_empty() {
            let is_ready = |name: &&String| {
                let needs = self.services.get(*name).map(|service| &service.depends_on);
                needs.is_none_or(|needs| needs.keys().all(|need| !left.contains(need)))
            };
            let ready: Vec<&String> = left.iter().copied().filter(is_ready).collect();
            if ready.is_empty() {
                let names = left
                    .iter()
                    .map(|name| name.as_str())
                    .collect::<Vec<_>>()
                    .join(", ");
                return Err(ComposeError::Asked(format!(
                    "these services need each other in a circle: {names}"
                )));
            }
            for name in ready {
                left.remove(name);
                ordered.push(name.clone());
            }
        }
        Ok(ordered)
    }

    /// The named services with all that they need, or all when none is named.
    ///
    /// # Errors
    /// A name that no service has.
    pub fn with_needs(&self, named: &[String], alone: bool) -> Result<BTreeSet<String>> {
        self.check_names(named)?;
        if named.is_empty() {
            return Ok(self.services.keys().cloned().collect());
        }
        let mut found = BTreeSet::new();
        let mut next: Vec<String> = named.to_vec();
        while let Some(name) = next.pop() {
            let Some(service) = self.services.get(&name).filter(|_| !found.contains(&name)) else {
                continue;
            };
            if !alone {
                next.extend(service.depends_on.keys().cloned());
            }
            found.insert(name);
        }
        Ok(found)
    }

    /// Refuses names that no service has.
    ///
    /// # Errors
    /// The first of them.
    pub fn check_names(&self, named: &[String]) -> Result<()> {
        match named.iter().find(|name| !self.services.contains_key(*name)) {
            Some(name) => Err(ComposeError::Asked(format!("no such service: {name}"))),
            None => Ok(()),
        }
    }
}

/// Services that are wanted, and the names of the others.
fn split_profiles(nodes: Map, profiles: &[String], named: &[String]) -> (Map, BTreeSet<String>) {
    let mut profiles: BTreeSet<String> = profiles.iter().cloned().collect();
    let of = |node: &Node| -> Vec<String> {
        let list = node.get("profiles").map(|node| &node.value);
        match list {
            Some(Value::List(list)) => list
                .iter()
                .filter_map(|item| item.as_text().map(ToOwned::to_owned))
                .collect(),
            Some(Value::Null | Value::Text { .. } | Value::Map(_)) | None => Vec::new(),
        }
    };
    for name in named {
        profiles.extend(nodes.get(name).map(of).unwrap_or_default());
    }
    let (mut wanted, mut others) = (Map::new(), BTreeSet::new());
    for (name, node) in nodes {
        let own = of(&node);
        if own.is_empty() || profiles.contains("*") || own.iter().any(|name| profiles.contains(name)) {
            wanted.insert(name, node);
        } else {
            others.insert(name);
        }
    }
    (wanted, others)
}
