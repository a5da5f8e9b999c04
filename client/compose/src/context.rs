//! Project-wide data needed while parsing each Compose service.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::definitions::{ConfigOrSecret, Network, Volume};
use crate::interpolate::Warnings;
use crate::load::{FileVariables, LoadEnvironment};

/// Project-level data needed to parse a service.
pub(crate) struct ServiceParseContext<'a> {
    pub(crate) environment: &'a dyn LoadEnvironment,
    pub(crate) warnings: &'a Warnings,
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
