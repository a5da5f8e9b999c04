//! Project-wide data needed while parsing each Compose service.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::budget::Budget;
use crate::definitions::{ConfigOrSecret, Network, Volume};
use crate::error::{Result, SourceLocation};
use crate::interpolate::Warnings;
use crate::load::{FileVariables, LoadEnvironment};

/// Project-level data needed to parse a service.
pub(crate) struct ServiceParseContext<'a> {
    pub(crate) environment: &'a dyn LoadEnvironment,
    pub(crate) warnings: &'a Warnings,
    pub(crate) budget: &'a Budget,
    pub(crate) file_vars: &'a FileVariables,
    pub(crate) project: &'a str,
    pub(crate) separator: char,
    pub(crate) directory: &'a Path,
    /// Names of all services, including those in inactive profiles.
    pub(crate) services: &'a BTreeSet<String>,
    pub(crate) networks: &'a BTreeMap<String, Network>,
    pub(crate) volumes: &'a BTreeMap<String, Volume>,
    pub(crate) configs: &'a BTreeMap<String, ConfigOrSecret>,
    pub(crate) secrets: &'a BTreeMap<String, ConfigOrSecret>,
}

impl ServiceParseContext<'_> {
    /// Gives each name without a value that of the project's variable, if there is one.
    pub(crate) fn fill_in(
        &self,
        variables: &mut BTreeMap<String, Option<String>>,
        location: &SourceLocation,
    ) -> Result<()> {
        for (name, value) in variables.iter_mut().filter(|(_, value)| value.is_none()) {
            *value = self.file_vars.get(self.environment, name);
            self.spend_text(value.as_ref().map_or(0, String::len), location)?;
        }
        Ok(())
    }

    /// Counts a text that the key at `location` copies into its service.
    pub(crate) fn spend_text(&self, bytes: usize, location: &SourceLocation) -> Result<()> {
        self.budget.spend_text(bytes).map_err(|exceeded| exceeded.at(location))
    }
}
