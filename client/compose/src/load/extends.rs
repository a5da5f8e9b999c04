//! `extends`: a service over another one of its file, or of another file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{FileVariables, Loader};
use crate::error::Result;
use crate::merge;
use crate::tree::{Map, Node, Value};

/// Services that extend each other in a row; one more is refused.
const LONGEST: usize = 32;

/// A service in a file; the file that is read first has no name here.
type Link = (Option<PathBuf>, String);

impl Loader<'_> {
    /// The services of a file with all that they extend.
    pub(super) fn extended(&mut self, services: &Map, known: &FileVariables) -> Result<Map> {
        let mut all = Map::new();
        for (name, node) in services {
            let mut links = vec![(None, name.clone())];
            all.insert(name.clone(), self.extend(node, services, known, &mut links)?);
        }
        Ok(all)
    }

    fn extend(
        &mut self,
        service: &Node,
        services: &Map,
        known: &FileVariables,
        links: &mut Vec<Link>,
    ) -> Result<Node> {
        let Some(extends) = service.get("extends").filter(|node| node.value != Value::Null) else {
            return Ok(service.clone());
        };
        let of = links.last().map_or("", |(_, name)| name.as_str());
        let path = format!("services.{of}.extends");
        let Some(target) = extends.get("service").and_then(Node::as_text) else {
            return Err(extends.wrong(format!("{path}: it needs the name of a service")));
        };
        let file = extends.get("file").and_then(Node::as_text).map(PathBuf::from);
        let other = match &file {
            Some(file) => Some(self.services_of(file, extends, &path, known)?),
            None => None,
        };
        let file = file.or_else(|| links.last().and_then(|(file, _)| file.clone()));
        let link = (file, target.to_owned());
        if links.contains(&link) {
            return Err(extends.wrong(format!("{path}: {target} extends itself in a circle")));
        }
        if links.len() >= LONGEST {
            return Err(extends.wrong(format!("{path}: more than {LONGEST} services extend each other")));
        }
        let services = other.as_deref().unwrap_or(services);
        let Some(found) = services.get(target) else {
            return Err(extends.wrong(format!("{path}: there is no service {target:?} in that file")));
        };
        links.push(link);
        let mut base = self.extend(found, services, known, links)?;
        links.pop();
        let mut own = service.clone();
        if let Some(own) = own.as_map_mut() {
            own.remove("extends");
        }
        base.place = own.place.clone();
        merge::merge(&mut base, own, "");
        Ok(base)
    }

    /// Services of another file, whose relative paths begin in its own folder.
    fn services_of(
        &mut self,
        file: &Path,
        extends: &Node,
        path: &str,
        known: &FileVariables,
    ) -> Result<Arc<Map>> {
        if let Some(services) = self.others.get(file) {
            return Ok(services.clone());
        }
        if !self.is_there(file) {
            let file = self.shown(file);
            return Err(extends.wrong(format!("{path}: there is no file {file}")));
        }
        let early = self.early.clone();
        let mut top = Map::new();
        for tree in self.parse(file)? {
            merge::maps(
                &mut top,
                self.formed(tree, file.parent().unwrap_or(file), known)?,
                "",
            );
        }
        // Its services are none of the project.
        self.early = early;
        let services = top.remove("services").map(|node| node.value);
        let services = match services {
            Some(Value::Map(map)) => map,
            Some(Value::Null | Value::Text { .. } | Value::List(_)) | None => Map::new(),
        };
        let services = Arc::new(services);
        self.others.insert(file.to_owned(), services.clone());
        Ok(services)
    }
}
