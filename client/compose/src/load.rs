//! Files become one tree: each is read, gets its variables and its one form; then come `extends`, `include`, and the files over
//! each other.

mod extends;
mod include;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{ComposeError, Place, Result};
use crate::fields::truth;
use crate::forms::{self, Formed};
use crate::interpolate::{self, Notes};
use crate::merge;
use crate::names;
use crate::normal;
use crate::numbers;
use crate::paths::{Base, plain};
use crate::tree::{Change, Map, Node, Value};
use crate::yaml;
pub(crate) use variables::FileVariables;

/// What a project is made of, and how its files are found.
#[derive(Debug, Clone, Default)]
pub struct Asked {
    /// Where the command was given.
    pub current: PathBuf,
    /// The files, in their order; `-` is standard input. Without any the usual names are looked for, upwards from here.
    pub files: Vec<PathBuf>,
    /// Where relative paths begin; the folder of the first file unless given.
    pub directory: Option<PathBuf>,
    /// The name of the project.
    pub name: Option<String>,
    /// Files of variables, in the place of `.env`.
    pub env_files: Vec<PathBuf>,
    /// Profiles whose services belong to it.
    pub profiles: Vec<String>,
    /// Services that are named: their profiles count, too.
    pub services: Vec<String>,
    /// Names of containers and images are those of docker-compose in Python, with `_`.
    pub compatibility: bool,
}

/// The files and variables of the person who asks.
pub trait Around {
    /// The value of a variable of the environment.
    fn variable(&self, name: &str) -> Option<String>;

    /// A text file; `-` is standard input.
    ///
    /// # Errors
    /// Why it cannot be read.
    fn read(&self, path: &Path) -> io::Result<String>;
}

/// Names of files; the first that is there counts.
const NAMES: [&str; 6] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
    "fig.yml",
    "group.yml",
];

/// Names of files that are laid over it, whatever its own name is; the first that is there counts.
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The files of a project as one tree.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) top: Map,
    pub(crate) name: String,
    pub(crate) directory: PathBuf,
    pub(crate) files: Vec<PathBuf>,
    pub(crate) profiles: Vec<String>,
    pub(crate) known: FileVariables,
    pub(crate) separator: char,
}

/// Reads all files. The texts of files are kept: a file that many services extend is read once.
pub(crate) struct Loader<'a> {
    pub(crate) around: &'a dyn Around,
    pub(crate) notes: &'a Notes,
    /// Names of files are shown from here.
    current: PathBuf,
    /// Services of files that others extend, in their one form.
    others: BTreeMap<PathBuf, Arc<Map>>,
    /// Services of early forms.
    early: BTreeSet<String>,
}

impl<'a> Loader<'a> {
    pub(crate) fn new(around: &'a dyn Around, notes: &'a Notes, current: &Path) -> Self {
        Self {
            around,
            notes,
            current: current.to_owned(),
            others: BTreeMap::new(),
            early: BTreeSet::new(),
        }
    }

    /// A file as people call it.
    pub(crate) fn shown(&self, path: &Path) -> Arc<str> {
        let path = path.strip_prefix(&self.current).unwrap_or(path);
        Arc::from(path.to_string_lossy())
    }

    pub(crate) fn load(mut self, asked: &Asked) -> Result<Loaded> {
        let from = |path: &PathBuf| {
            if path.as_os_str() == "-" {
                path.clone()
            } else {
                plain(&asked.current.join(path))
            }
        };
        let given: Vec<PathBuf> = asked.files.iter().map(from).collect();
        let first = given.first().filter(|path| path.as_os_str() != "-");
        let folder = first.and_then(|path| path.parent()).unwrap_or(&asked.current);
        let folder = asked.directory.as_ref().map_or(folder.to_owned(), from);
        let env_files: Vec<PathBuf> = match asked.env_files.as_slice() {
            [] => self.env_files(&asked.current),
            files => files.iter().map(from).collect(),
        };
        let mut known = self.variables(&folder, &env_files, &FileVariables::default())?;
        let files = match given {
            given if given.is_empty() => {
                let start = asked.directory.as_ref().map_or(&asked.current, |_| &folder);
                self.find(&asked.current, start, &known)?
            }
            given => given,
        };
        let found = files
            .first()
            .and_then(|path| path.parent())
            .filter(|_| asked.files.is_empty());
        let directory = match (&asked.directory, found) {
            (None, Some(found)) if found != folder => {
                known = self.variables(found, &env_files, &known)?;
                found.to_owned()
            }
            _ => folder,
        };
        let mut trees = Vec::new();
        for file in &files {
            trees.extend(self.parse(file)?);
        }
        let name = self.name(asked, &trees, &directory, &known)?;
        known.set("COMPOSE_PROJECT_NAME", &name);
        let top = self.join(trees, &directory, &known, &mut Vec::new())?;
        let usual = known.get(self.around, "COMPOSE_PROFILES").unwrap_or_default();
        let usual = usual.split(',').map(str::trim).filter(|name| !name.is_empty());
        let profiles = match asked.profiles.as_slice() {
            [] => usual.map(ToOwned::to_owned).collect(),
            profiles => profiles.to_vec(),
        };
        let early = known.get(self.around, "COMPOSE_COMPATIBILITY");
        let early = early.is_some_and(|text| text == "1" || truth(&text) == Some(true));
        Ok(Loaded {
            separator: if early || asked.compatibility {
                names::EARLY_SEPARATOR
            } else {
                names::SEPARATOR
            },
            top: self.with_bridges(top),
            name,
            directory,
            profiles,
            files,
            known,
        })
    }

    /// The files that nobody named: those of `COMPOSE_FILE`, or the usual ones in the folder `start` or above.
    fn find(&self, current: &Path, start: &Path, known: &FileVariables) -> Result<Vec<PathBuf>> {
        let variable = |name: &str| known.get(self.around, name).filter(|text| !text.is_empty());
        if let Some(files) = variable("COMPOSE_FILE") {
            let separator = variable("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
            let files = files.split(separator.as_str()).filter(|file| !file.is_empty());
            return Ok(files.map(|file| plain(&current.join(file))).collect());
        }
        for folder in start.ancestors() {
            let first = |names: &[&str]| {
                let mut paths = names.iter().map(|name| folder.join(name));
                paths.find(|path| self.is_there(path))
            };
            if let Some(file) = first(&NAMES) {
                return Ok(std::iter::once(file).chain(first(&OVERRIDES)).collect());
            }
        }
        Err(ComposeError::NoFile(format!(
            "{}: there is no compose.yaml or docker-compose.yml, nor in the folders above; -f names another file",
            start.display()
        )))
    }

    /// A file that cannot be read is there, too: its error is told, and no other taken for it.
    fn is_there(&self, path: &Path) -> bool {
        let absent = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
        !matches!(self.around.read(path), Err(error) if absent.contains(&error.kind()))
    }

    /// The documents of a file, which are laid over each other as files are.
    fn parse(&self, file: &Path) -> Result<Vec<Node>> {
        let name = self.shown(file);
        let text = self.around.read(file).map_err(|error| {
            let place = Place {
                file: name.clone(),
                line: 0,
            };
            place.wrong(error.to_string())
        })?;
        yaml::parse(&name, &text)
    }

    /// Who says it first: the command line, the environment, the last file, the folder.
    fn name(&self, asked: &Asked, trees: &[Node], directory: &Path, known: &FileVariables) -> Result<String> {
        let said = asked.name.clone();
        let said = said.or_else(|| known.get(self.around, "COMPOSE_PROJECT_NAME"));
        if let Some(name) = said.filter(|name| !name.is_empty()) {
            return match project_name(&name) {
                usable if usable == name => Ok(name),
                _ => Err(ComposeError::Asked(format!(
                    "the project name {name:?} must consist of small letters, digits, - and _, and begin with a letter or digit"
                ))),
            };
        }
        for tree in trees.iter().rev() {
            let Some(mut node) = tree.get("name").filter(|node| node.as_text().is_some()).cloned() else {
                continue;
            };
            let lookup = |name: &str| known.get(self.around, name);
            interpolate::tree(&mut node, "name", &lookup, self.notes)?;
            let name = project_name(node.as_text().unwrap_or_default());
            if name.is_empty() {
                return Err(node.wrong("name: it has no letter and no digit"));
            }
            return Ok(name);
        }
        let folder = directory.file_name().unwrap_or_default().to_string_lossy();
        match project_name(&folder) {
            name if name.is_empty() => Err(ComposeError::Asked(
                "the folder's name makes no name for the project: give one with -p".to_owned(),
            )),
            name => Ok(name),
        }
    }

    /// Files over each other. `open` are those whose `include` is being followed.
    fn join(
        &mut self,
        trees: Vec<Node>,
        base: &Path,
        known: &FileVariables,
        open: &mut Vec<PathBuf>,
    ) -> Result<Map> {
        let mut all = Map::new();
        for tree in trees {
            let mut top = self.formed(tree, base, known)?;
            if let Some(services) = top.get_mut("services").and_then(Node::as_map_mut) {
                *services = self.extended(services, known)?;
            }
            if let Some(included) = top.remove("include") {
                self.include(included, &mut top, base, known, open)?;
            }
            merge::maps(&mut all, top, "");
        }
        let services = all.get_mut("services").and_then(Node::as_map_mut);
        for service in services.into_iter().flat_map(Map::values_mut) {
            normal::folder_of_build(service, base);
        }
        Ok(all)
    }

    /// A file with its variables in its one form.
    fn formed(&mut self, mut tree: Node, base: &Path, known: &FileVariables) -> Result<Map> {
        let lookup = |name: &str| known.get(self.around, name);
        interpolate::tree(&mut tree, "", &lookup, self.notes)?;
        numbers::rewrite(&mut tree, "", self.notes);
        let Formed { mut top, early } = forms::form(tree)?;
        self.early.extend(early);
        let base = Base {
            directory: base.to_owned(),
            home: self.around.variable("HOME"),
        };
        for (name, node) in top
            .get_mut("services")
            .and_then(Node::as_map_mut)
            .into_iter()
            .flatten()
        {
            if let Value::Map(service) = &mut node.value {
                normal::service(service, &base);
            } else if node.change != Change::Reset {
                return Err(node.wrong(format!(
                    "services.{name}: a service is lines of NAME: VALUE, such as image: redis"
                )));
            }
        }
        for kind in ["configs", "secrets"] {
            for node in top
                .get_mut(kind)
                .and_then(Node::as_map_mut)
                .into_iter()
                .flat_map(Map::values_mut)
            {
                let file = node.as_map_mut().and_then(|map| map.get_mut("file"));
                if let Some(Value::Text { text, .. }) = file.map(|file| &mut file.value) {
                    *text = base.text(text);
                }
            }
        }
        for volume in top
            .get_mut("volumes")
            .and_then(Node::as_map_mut)
            .into_iter()
            .flat_map(Map::values_mut)
        {
            normal::volume(volume, &base);
        }
        Ok(top)
    }

    /// Services of early forms are on the bridge network, unless a later file says otherwise.
    fn with_bridges(&self, mut top: Map) -> Map {
        let mut names = Vec::new();
        for (name, node) in top
            .get_mut("services")
            .and_then(Node::as_map_mut)
            .into_iter()
            .flatten()
        {
            let place = node.place.clone();
            let Some(service) = node.as_map_mut().filter(|_| self.early.contains(name)) else {
                continue;
            };
            if !service.contains_key("networks") {
                let bridge = || Node::text(&place, "bridge");
                service.entry("network_mode".to_owned()).or_insert_with(bridge);
            }
            names.extend(crate::mounts::volume_names(service));
        }
        // Their volumes need no declaration, and have no project's name.
        if let Some((_, place)) = names.first().cloned() {
            let volumes = top.entry("volumes".to_owned());
            let volumes = volumes.or_insert_with(|| Node::map(&place, Map::new()));
            for (name, place) in names {
                let named = Map::from([("name".to_owned(), Node::text(&place, &name))]);
                if let Some(volumes) = volumes.as_map_mut() {
                    volumes.entry(name).or_insert_with(|| Node::map(&place, named));
                }
            }
        }
        top
    }
}

/// The letters of a name that a project may have.
pub(crate) fn project_name(text: &str) -> String {
    let small = text.to_lowercase();
    let letters = small
        .chars()
        .filter(|letter| letter.is_ascii_alphanumeric() || ['-', '_'].contains(letter));
    letters
        .collect::<String>()
        .trim_start_matches(['-', '_'])
        .to_owned()
}
