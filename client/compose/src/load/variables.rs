//! Variables for interpolation: the process environment first, then env files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{LoadEnvironment, Loader};
use crate::dotenv;
use crate::error::{Result, SourceLocation};
use crate::fields::parse_bool;
use crate::paths::clean_path;

/// Variables from env files. The process environment takes precedence, and then the first layer with the name. An
/// included project shares the layers of those that include it.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileVariables(Vec<Arc<BTreeMap<String, String>>>);

impl FileVariables {
    pub(crate) fn get(&self, environment: &dyn LoadEnvironment, name: &str) -> Option<String> {
        let from_files = || self.0.iter().find_map(|layer| layer.get(name)).cloned();
        environment.variable(name).or_else(from_files)
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let layer = BTreeMap::from([(name.to_owned(), value.to_owned())]);
        self.0.insert(0, Arc::new(layer));
    }
}

impl Loader<'_> {
    /// Loads the given env files, or the directory's optional `.env`. Variables in `inherited` take precedence.
    pub(super) fn load_env_file_variables(
        &self,
        directory: &Path,
        files: &[PathBuf],
        inherited: &FileVariables,
    ) -> Result<FileVariables> {
        let default_files = [directory.join(".env")];
        let (files, is_required) = match files {
            [] if self.is_default_env_file_disabled() => (files, false),
            [] => (&default_files[..], false),
            files => (files, true),
        };

        let mut variables = BTreeMap::new();
        for file in files {
            let name = self.display_path(file);
            let text = match self.budget.spend_file(self.environment.read(file)) {
                Ok(text) => text,
                Err(error) if !is_required && error.kind() == io::ErrorKind::NotFound => continue,
                // Skip an optional `.env` that is a directory, as it is in some projects.
                Err(error) if !is_required && error.kind() == io::ErrorKind::IsADirectory => continue,
                Err(error) => {
                    let location = SourceLocation { file: name, line: 0 };
                    return Err(location.error(error.to_string()));
                }
            };
            let lookup = |name: &str| inherited.get(self.environment, name);
            dotenv::parse(&name, &text, &lookup, &mut variables, self.warnings, self.budget)?;
        }

        let mut layers = inherited.clone();
        layers.0.push(Arc::new(variables));
        Ok(layers)
    }

    /// The files listed in `COMPOSE_ENV_FILES`, used when no `--env-file` is given.
    pub(super) fn env_files(&self, current: &Path) -> Vec<PathBuf> {
        let files = self.environment.variable("COMPOSE_ENV_FILES").unwrap_or_default();
        let files = files.split(',').map(str::trim).filter(|file| !file.is_empty());
        files.map(|file| clean_path(&current.join(file))).collect()
    }

    fn is_default_env_file_disabled(&self) -> bool {
        let off = self.environment.variable("COMPOSE_DISABLE_ENV_FILE");
        off.is_some_and(|text| text == "1" || parse_bool(&text) == Some(true))
    }
}
