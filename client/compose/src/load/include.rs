//! `include`: adds other Compose projects to a file, each with its own directory and variables.

use std::path::{Path, PathBuf};

use super::{FileVariables, Loader};
use crate::error::{Result, SourceLocation};
use crate::fields::Fields;
use crate::paths::PathResolver;
use crate::tree::{Map, Node, Value};

/// Maximum `include` nesting depth.
const MAX_INCLUDE_DEPTH: usize = 16;

/// The top-level sections imported from an included project.
const INCLUDED_SECTIONS: [&str; 5] = ["services", "networks", "volumes", "configs", "secrets"];

impl Loader<'_> {
    pub(super) fn resolve_includes(
        &mut self,
        node: Node,
        top: &mut Map,
        base: &Path,
        file_vars: &FileVariables,
        include_stack: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let items = match node.value {
            Value::List(items) => items,
            Value::Null => Vec::new(),
            Value::Text { .. } | Value::Map(_) => {
                return Err(node.location.error("include: expected a list of files"));
            }
        };
        let base = PathResolver {
            directory: base.to_owned(),
            home: self.environment.variable("HOME"),
        };
        for item in items {
            self.include_project(item, top, &base, file_vars, include_stack)?;
        }
        Ok(())
    }

    /// Loads one entry of `include`, and adds its definitions to `top`. `include_stack` has the files whose inclusion
    /// led here.
    fn include_project(
        &mut self,
        mut item: Node,
        top: &mut Map,
        base: &PathResolver,
        file_vars: &FileVariables,
        include_stack: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let location = item.location.clone();
        if item.as_text().is_some() {
            let path = item.clone();
            item.value = Value::Map(Map::from([("path".to_owned(), path)]));
        }
        let mut fields = Fields::new(item, "include", self.warnings)?;
        let resolve_paths = |texts: Vec<String>| texts.iter().map(|text| base.resolve(text)).collect::<Vec<PathBuf>>();
        let files = resolve_paths(fields.take_strings("path")?);
        let env_files = resolve_paths(fields.take_strings("env_file")?);
        let directory = fields.take_string("project_directory")?.map(|text| base.resolve(&text));

        let Some(first) = files.first().cloned() else {
            return Err(location.error("include: expected a file path"));
        };
        if include_stack.contains(&first) {
            let first = self.display_path(&first);
            return Err(location.error(format!("include: {first} includes itself (circular reference)")));
        }
        if include_stack.len() >= MAX_INCLUDE_DEPTH {
            return Err(location.error(format!(
                "include: more than {MAX_INCLUDE_DEPTH} files include each other"
            )));
        }

        let directory = directory
            .or_else(|| first.parent().map(Path::to_owned))
            .unwrap_or_default();
        let file_vars = self.load_env_file_variables(&directory, &env_files, file_vars)?;
        let mut trees = Vec::new();
        for file in &files {
            if !self.exists(file) {
                let file = self.display_path(file);
                return Err(location.error(format!("include: there is no file {file}")));
            }
            trees.extend(self.parse(file)?);
        }

        include_stack.push(first);
        let included = self.merge_files(trees, &directory, &file_vars, include_stack)?;
        include_stack.pop();
        import_definitions(top, included, &location)
    }
}

/// Adds an included project's definitions to `top`. A name may occur in both only with the same definition.
fn import_definitions(top: &mut Map, mut included: Map, location: &SourceLocation) -> Result<()> {
    for kind in INCLUDED_SECTIONS {
        let Some(Value::Map(entries)) = included.remove(kind).map(|node| node.value) else {
            continue;
        };
        let section = top.entry(kind.to_owned());
        let section = section.or_insert_with(|| Node::map(location, Map::new()));
        let Some(section) = section.as_map_mut() else {
            continue;
        };

        for (name, node) in entries {
            if let Some(existing) = section.get(&name)
                && *existing != node
            {
                return Err(existing.error(format!(
                    "{kind}.{name}: {} is included and also defines it",
                    node.location
                )));
            }
            section.insert(name, node);
        }
    }
    Ok(())
}
