//! One golden test case: Compose files, their environment and the resulting engine calls.
//!
//! Syntax: `> NAME` starts a file, `$ NAME=VALUE` sets an environment variable, `% ARGS` gives flags and
//! services, and `~ REASON` explains why Docker Compose's result differs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use berth_compose::{EngineCall, ExistingResources, LoadEnvironment, LoadOptions, Plan, Project, UpOptions};
use serde_json::Value;

/// The project directory of every case.
pub(crate) const PROJECT_DIR: &str = "/srv/app";

/// Path of the file that holds the `compose config` output.
const CONFIG_OUTPUT_PATH: &str = "/srv/printed.yaml";

#[derive(Debug, Default, Clone)]
pub(crate) struct Case {
    pub(crate) files: BTreeMap<PathBuf, String>,
    pub(crate) variables: BTreeMap<String, String>,
    pub(crate) flags: Vec<String>,
    pub(crate) differs: bool,
    pub(crate) options: LoadOptions,
}

impl LoadEnvironment for Case {
    fn variable(&self, name: &str) -> Option<String> {
        self.variables.get(name).cloned()
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        self.files
            .get(path)
            .cloned()
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }
}

impl Case {
    pub(crate) fn read(text: &str) -> Self {
        let mut case = Self::default();
        case.options.current_dir = PROJECT_DIR.into();
        case.variables.insert("HOME".to_owned(), "/home/me".to_owned());
        let mut file = None;
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("> ") {
                let path = Path::new(PROJECT_DIR).join(name);
                case.files.insert(path.clone(), String::new());
                file = Some(path);
            } else if let Some(text) = file.as_ref().and_then(|path| case.files.get_mut(path)) {
                text.push_str(line);
                text.push('\n');
            } else if let Some(pair) = line.strip_prefix("$ ") {
                let (name, value) = pair.split_once('=').expect("a variable");
                case.variables.insert(name.to_owned(), value.to_owned());
            } else if let Some(flags) = line.strip_prefix("% ") {
                case.flags = flags.split(' ').map(ToOwned::to_owned).collect();
                case.parse_flags(flags);
            } else if line.starts_with("~ ") {
                case.differs = true;
            }
        }
        case
    }

    fn parse_flags(&mut self, flags: &str) {
        let mut args = flags.split(' ');
        while let Some(arg) = args.next() {
            let mut value = || args.next().expect("a value").to_owned();
            match arg {
                "-f" => self.options.files.push(value().into()),
                "-p" => self.options.name = Some(value()),
                "--profile" => self.options.profiles.push(value()),
                "--env-file" => self.options.env_files.push(value().into()),
                "--project-directory" => self.options.directory = Some(value().into()),
                service => self.options.services.push(service.to_owned()),
            }
        }
    }

    pub(crate) fn load_project(&self) -> Result<Project, String> {
        Project::load(&self.options, self).map_err(|error| error.to_string())
    }

    /// The image builds and Docker API calls that `compose up` would make if none of the project existed yet.
    pub(crate) fn planned_engine_calls(&self, project: &Project) -> Result<Vec<String>, String> {
        let options = UpOptions {
            services: self.options.services.clone(),
            ..UpOptions::default()
        };
        let plan = project.plan_up(&ExistingResources::default(), &options);
        let plan = plan.map_err(|error| error.to_string())?;
        let built = project.services.values().filter_map(|service| {
            let mut build = service.build.clone()?;
            // Drop the default Dockerfile name, which other Compose implementations print explicitly, so that
            // the outputs compare equal.
            build.dockerfile = build.dockerfile.filter(|name| name != "Dockerfile");
            Some(format!("build {} {}", service.image, json_without_defaults(&build)))
        });
        Ok(built.chain(format_calls(&plan)).collect())
    }

    /// Returns a copy of this test case whose only Compose file is `text`, the merged output of `compose config`.
    pub(crate) fn with_config_output(&self, text: String) -> Self {
        let mut printed = self.clone();
        printed.files.insert(CONFIG_OUTPUT_PATH.into(), text);
        printed.options.files = vec![CONFIG_OUTPUT_PATH.into()];
        printed.options.profiles = vec!["*".to_owned()];
        printed
    }
}

/// Removes empty, zero and false values and the standard Compose labels from a JSON value.
fn without_defaults(value: &Value) -> Option<Value> {
    match value {
        Value::Null | Value::Bool(false) => None,
        Value::String(text) if text.is_empty() => None,
        Value::Number(number) if number.as_i64() == Some(0) => None,
        Value::Array(list) if list.is_empty() => None,
        Value::Object(object) => {
            let is_own = |name: &str| !name.starts_with("com.docker.compose.");
            let entries = object.iter().filter(|(name, _)| is_own(name));
            let entries = entries.filter_map(|(name, value)| {
                // Keep entries keyed by a volume path or a port even if their value is `{}`, because the key
                // itself is the data.
                let is_name = name.starts_with('/') || name.contains("/tcp") || name.contains("/udp");
                if let Value::Array(list) = value
                    && name == "ExtraHosts"
                {
                    // Docker Compose prints `ExtraHosts` in a different order.
                    let mut sorted: Vec<String> = list.iter().map(Value::to_string).collect();
                    sorted.sort();
                    return Some((name.clone(), sorted.into()));
                }
                Some((
                    name.clone(),
                    if is_name {
                        value.clone()
                    } else {
                        without_defaults(value)?
                    },
                ))
            });
            let object: serde_json::Map<String, Value> = entries.collect();
            (!object.is_empty()).then_some(Value::Object(object))
        }
        Value::Bool(_) | Value::String(_) | Value::Number(_) | Value::Array(_) => Some(value.clone()),
    }
}

fn json_without_defaults(document: &impl serde::Serialize) -> String {
    let value = serde_json::to_value(document).expect("a document");
    without_defaults(&value).unwrap_or_default().to_string()
}

fn format_calls(plan: &Plan) -> Vec<String> {
    let mut lines = Vec::new();
    for step in &plan.steps {
        lines.push(match &step.call {
            EngineCall::CreateNetwork(network) => format!("network {}", json_without_defaults(network)),
            EngineCall::CreateVolume(volume) => format!("volume {}", json_without_defaults(volume)),
            EngineCall::CreateContainer { name, request } => format!("{name} {}", json_without_defaults(request)),
            EngineCall::Upload { container, file } => format!("{container} gets {}", json_without_defaults(file)),
            EngineCall::Start(container) => {
                let after = step.after.iter().map(|at| &plan.steps[*at]);
                let others = after.filter(|other| other.subject != step.subject);
                let others: Vec<String> = others
                    .map(|other| {
                        let name = other.subject.trim_start_matches("Container ");
                        format!("{name} {}", other.call.status_labels().1)
                    })
                    .collect();
                if others.is_empty() {
                    continue;
                }
                format!("{container} starts after {}", others.join(", "))
            }
            EngineCall::AwaitHealthy(_) | EngineCall::AwaitCompleted(_) => continue,
            EngineCall::Stop(_)
            | EngineCall::Restart(_)
            | EngineCall::RunHooks { .. }
            | EngineCall::Kill(_)
            | EngineCall::Rename { .. }
            | EngineCall::Remove { .. }
            | EngineCall::AwaitRunning(_)
            | EngineCall::RemoveNetwork(_)
            | EngineCall::RemoveVolume(_)
            | EngineCall::RemoveImage(_) => panic!("nothing is there yet: {:?}", step.call),
        });
    }
    lines
}
