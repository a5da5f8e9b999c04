//! What files get for their variables: the environment first, then the files of variables.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::{Around, Loader};
use crate::dotenv;
use crate::error::{Place, Result};
use crate::fields::truth;
use crate::paths::plain;

/// Variables of files; those of the environment count before them.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileVariables(BTreeMap<String, String>);

impl FileVariables {
    pub(crate) fn get(&self, around: &dyn Around, name: &str) -> Option<String> {
        around.variable(name).or_else(|| self.0.get(name).cloned())
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }
}

impl Loader<'_> {
    /// What is known, and where that says nothing the variables of these files, or of the `.env` in the folder, which need not
    /// be there.
    pub(super) fn variables(
        &self,
        folder: &Path,
        files: &[PathBuf],
        known: &FileVariables,
    ) -> Result<FileVariables> {
        let usual = [folder.join(".env")];
        let (files, needed) = match files {
            [] if self.is_usual_off() => (files, false),
            [] => (&usual[..], false),
            files => (files, true),
        };
        let mut found = BTreeMap::new();
        for file in files {
            let name = self.shown(file);
            let text = match self.around.read(file) {
                Ok(text) => text,
                Err(error) if !needed && error.kind() == io::ErrorKind::NotFound => continue,
                // Some projects keep a folder of that name.
                Err(error) if !needed && error.kind() == io::ErrorKind::IsADirectory => continue,
                Err(error) => {
                    let place = Place { file: name, line: 0 };
                    return Err(place.wrong(error.to_string()));
                }
            };
            let lookup = |name: &str| known.get(self.around, name);
            dotenv::parse(&name, &text, &lookup, &mut found, self.notes)?;
        }
        found.extend(known.0.clone());
        Ok(FileVariables(found))
    }

    /// The files that `COMPOSE_ENV_FILES` names, where no flag does.
    pub(super) fn env_files(&self, current: &Path) -> Vec<PathBuf> {
        let files = self.around.variable("COMPOSE_ENV_FILES").unwrap_or_default();
        let files = files.split(',').map(str::trim).filter(|file| !file.is_empty());
        files.map(|file| plain(&current.join(file))).collect()
    }

    fn is_usual_off(&self) -> bool {
        let off = self.around.variable("COMPOSE_DISABLE_ENV_FILE");
        off.is_some_and(|text| text == "1" || truth(&text) == Some(true))
    }
}
