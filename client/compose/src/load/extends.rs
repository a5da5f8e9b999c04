//! `extends`: merges a service onto a base service from the same or another file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{FileVariables, Loader};
use crate::error::Result;
use crate::merge;
use crate::schema;
use crate::tree::{Map, Node, Value};

/// Maximum length of an `extends` chain.
const MAX_EXTENDS_DEPTH: usize = 32;

/// A file and service name in an `extends` chain; `None` is the starting file.
type ExtendsChainEntry = (Option<PathBuf>, String);

impl Loader<'_> {
    /// Resolves `extends` for each service of a file.
    pub(super) fn resolve_extends(&mut self, services: &Map, file_vars: &FileVariables) -> Result<Map> {
        let mut resolved = Map::new();
        for (name, node) in services {
            let mut links = vec![(None, name.clone())];
            resolved.insert(
                name.clone(),
                self.resolve_service_extends(node.clone(), services, file_vars, &mut links)?,
            );
        }
        Ok(resolved)
    }

    /// Merges `service` onto the one that it extends. `links` is the chain that led here, with `service` last.
    fn resolve_service_extends(
        &mut self,
        mut service: Node,
        services: &Map,
        file_vars: &FileVariables,
        links: &mut Vec<ExtendsChainEntry>,
    ) -> Result<Node> {
        let Some(extends) = service.get("extends").filter(|node| node.value != Value::Null) else {
            return Ok(service);
        };
        let name = links.last().map_or("", |(_, name)| name.as_str());
        let path = format!("services.{name}.extends");
        let Some(target) = extends.get("service").and_then(Node::as_text) else {
            return Err(extends.error(format!("{path}: it needs the name of a service")));
        };

        let file = extends.get("file").and_then(Node::as_text).map(PathBuf::from);
        let other_file = match &file {
            Some(file) => Some(self.load_extended_services(file, extends, &path, file_vars)?),
            None => None,
        };
        let file = file.or_else(|| links.last().and_then(|(file, _)| file.clone()));
        let link = (file, target.to_owned());
        if links.contains(&link) {
            return Err(extends.error(format!("{path}: {target} extends itself (circular reference)")));
        }
        if links.len() >= MAX_EXTENDS_DEPTH {
            return Err(extends.error(format!(
                "{path}: more than {MAX_EXTENDS_DEPTH} services extend each other"
            )));
        }

        let services = other_file.as_deref().unwrap_or(services);
        let Some(extended) = services.get(target) else {
            return Err(extends.error(format!("{path}: there is no service {target:?} in that file")));
        };
        // As in Docker Compose, the rest of an extended file may be anything.
        if let Some(keys) = extended.as_map() {
            schema::check_keys(keys, schema::SERVICE, &format!("services.{target}"), self.warnings)?;
        }

        links.push(link);
        let extended = self.budget.copy(extended, &extends.location)?;
        let mut base = self.resolve_service_extends(extended, services, file_vars, links)?;
        links.pop();

        if let Some(keys) = service.as_map_mut() {
            keys.remove("extends");
        }
        base.location = service.location.clone();
        merge::merge(&mut base, service, "");
        Ok(base)
    }

    /// Loads the services of an extended file. Their relative paths resolve against that file's directory.
    fn load_extended_services(
        &mut self,
        file: &Path,
        extends: &Node,
        path: &str,
        file_vars: &FileVariables,
    ) -> Result<Arc<Map>> {
        if let Some(services) = self.extends_cache.get(file) {
            return Ok(services.clone());
        }
        if !self.exists(file) {
            let file = self.display_path(file);
            return Err(extends.error(format!("{path}: there is no file {file}")));
        }

        let legacy_services = self.legacy_services.clone();
        let mut top = Map::new();
        for tree in self.parse(file)? {
            merge::merge_maps(
                &mut top,
                self.normalize_file(tree, file.parent().unwrap_or(file), file_vars)?,
                "",
            );
        }
        // Forget any legacy-format services recorded while loading this file: it is only an `extends` source,
        // so its services are not part of the project.
        self.legacy_services = legacy_services;

        let services = top.remove("services").map(|node| node.value);
        let services = match services {
            Some(Value::Map(map)) => map,
            Some(Value::Null | Value::Text { .. } | Value::List(_)) | None => Map::new(),
        };
        let services = Arc::new(services);
        self.extends_cache.insert(file.to_owned(), services.clone());
        Ok(services)
    }
}
