//! `include`: whole projects beside the services of a file, each with its own folder and variables.

use std::path::{Path, PathBuf};

use super::{FileVariables, Loader};
use crate::error::Result;
use crate::fields::Fields;
use crate::paths::Base;
use crate::tree::{Map, Node, Value};

/// Files that include each other in a row; one more is refused.
const DEEPEST: usize = 16;

/// What an included project may bring.
const KINDS: [&str; 5] = ["services", "networks", "volumes", "configs", "secrets"];

impl Loader<'_> {
    pub(super) fn include(
        &mut self,
        node: Node,
        top: &mut Map,
        base: &Path,
        known: &FileVariables,
        open: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let items = match node.value {
            Value::List(items) => items,
            Value::Null => Vec::new(),
            Value::Text { .. } | Value::Map(_) => {
                return Err(node.place.wrong("include: a list of files belongs there"));
            }
        };
        let base = Base {
            directory: base.to_owned(),
            home: self.around.variable("HOME"),
        };
        for item in items {
            self.include_one(item, top, &base, known, open)?;
        }
        Ok(())
    }

    fn include_one(
        &mut self,
        mut item: Node,
        top: &mut Map,
        base: &Base,
        known: &FileVariables,
        open: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let place = item.place.clone();
        if item.as_text().is_some() {
            let path = item.clone();
            item.value = Value::Map(Map::from([("path".to_owned(), path)]));
        }
        let mut fields = Fields::of(item, "include", self.notes)?;
        let whole = |texts: Vec<String>| texts.iter().map(|text| base.path(text)).collect::<Vec<PathBuf>>();
        let files = whole(fields.texts("path")?);
        let env_files = whole(fields.texts("env_file")?);
        let directory = fields.text("project_directory")?.map(|text| base.path(&text));
        fields.end();
        let Some(first) = files.first().cloned() else {
            return Err(place.wrong("include: the path of a file belongs there"));
        };
        if open.contains(&first) {
            let first = self.shown(&first);
            return Err(place.wrong(format!("include: {first} includes itself in a circle")));
        }
        if open.len() >= DEEPEST {
            return Err(place.wrong(format!("include: more than {DEEPEST} files include each other")));
        }
        let directory = directory
            .or_else(|| first.parent().map(Path::to_owned))
            .unwrap_or_default();
        let known = self.variables(&directory, &env_files, known)?;
        let mut trees = Vec::new();
        for file in &files {
            if !self.is_there(file) {
                let file = self.shown(file);
                return Err(place.wrong(format!("include: there is no file {file}")));
            }
            trees.extend(self.parse(file)?);
        }
        open.push(first);
        let mut brought = self.join(trees, &directory, &known, open)?;
        open.pop();
        for kind in KINDS {
            let Some(Value::Map(entries)) = brought.remove(kind).map(|node| node.value) else {
                continue;
            };
            let known = top.entry(kind.to_owned());
            let known = known.or_insert_with(|| Node::map(&place, Map::new()));
            let Some(known) = known.as_map_mut() else { continue };
            for (name, node) in entries {
                if let Some(other) = known.get(&name).filter(|other| **other != node) {
                    return Err(other.wrong(format!(
                        "{kind}.{name}: {} has it, too, and is included",
                        node.place
                    )));
                }
                known.insert(name, node);
            }
        }
        Ok(())
    }
}
