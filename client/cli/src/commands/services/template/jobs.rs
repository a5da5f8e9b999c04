//! Builds template jobs from command-line arguments and from confd resources (`conf.d/*.toml`).

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::de::Error;

use super::atomic_file::Ownership;
use super::commands::expand_placeholders;
use super::scope::KeyScope;
use crate::args::{Owner, TemplateAndTarget, TemplateArgs};
use crate::config_file;

/// One file to render from a template.
#[derive(Debug, Clone)]
pub(super) struct RenderJob {
    pub(super) file: PathBuf,
    /// The output file; `None` prints the rendered template to stdout.
    pub(super) target: Option<PathBuf>,
    pub(super) scope: KeyScope,
    pub(super) ownership: Ownership,
    pub(super) check: Option<String>,
    pub(super) reload: Option<String>,
}

/// A confd template resource file, with confd's field names.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ResourceFile {
    template: ConfdResource,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfdResource {
    src: PathBuf,
    dest: PathBuf,
    #[serde(default)]
    keys: Vec<String>,
    #[serde(default)]
    prefix: String,
    mode: Option<String>,
    uid: Option<i64>,
    gid: Option<i64>,
    check_cmd: Option<String>,
    reload_cmd: Option<String>,
}

/// The only setting used from `confd.toml`: the key prefix for all templates. The others configure confd's backend.
#[derive(Debug, Default, Deserialize)]
struct ConfdSettings {
    #[serde(default)]
    prefix: String,
}

/// Collects all jobs from the command line. Fails on an invalid resource or command.
pub(super) fn collect_render_jobs(args: &TemplateArgs) -> Result<Vec<RenderJob>, String> {
    let mut jobs = Vec::new();
    for TemplateAndTarget { file, target } in &args.templates {
        if target.is_none() && file.is_dir() {
            for resource in list_confd_resources(file)? {
                jobs.push(job_from_resource(&resource, args)?);
            }
        } else if target.is_none() && is_confd_resource(file) {
            jobs.push(job_from_resource(file, args)?);
        } else {
            jobs.push(RenderJob {
                file: file.clone(),
                target: target.clone(),
                scope: KeyScope::default(),
                ownership: Ownership {
                    mode: args.mode,
                    owner: args.owner,
                },
                check: args.check.clone(),
                reload: args.reload.clone(),
            });
        }
    }

    // Validate the placeholders in `--check` and `--reload` at startup rather than when a file first changes.
    for job in &jobs {
        for (flag, command) in [("--check", &job.check), ("--reload", &job.reload)] {
            let Some(command) = command else { continue };
            expand_placeholders(command, Path::new(""), Path::new("")).map_err(|why| format!("{flag}: {why}"))?;
        }
    }
    Ok(jobs)
}

/// Lists the resource files in a directory, or in its `conf.d` subdirectory if it has one.
fn list_confd_resources(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let below = directory.join("conf.d");
    let directory = if below.is_dir() { below.as_path() } else { directory };
    let path_error = |error: std::io::Error| format!("{}: {error}", directory.display());
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(path_error)? {
        let path = entry.map_err(path_error)?.path();
        if path.extension().is_some_and(|end| end == "toml") {
            found.push(path);
        }
    }
    found.sort();
    if found.is_empty() {
        return Err(format!(
            "{}: there are no resources (*.toml) in it",
            directory.display()
        ));
    }
    Ok(found)
}

/// Whether a file is a confd resource (TOML with a `[template]` section) rather than a template that happens
/// to end in `.toml`.
fn is_confd_resource(file: &Path) -> bool {
    let is_toml = file.extension().is_some_and(|end| end == "toml");
    let text = is_toml.then(|| config_file::read(file).unwrap_or_default());
    text.is_some_and(|text| text.lines().any(|line| line.trim_start().starts_with("[template]")))
}

/// Builds the job of a confd resource. The flags in `args` apply where the resource has no such setting.
fn job_from_resource(file: &Path, args: &TemplateArgs) -> Result<RenderJob, String> {
    let ResourceFile { template } = read_toml_file(file)?;
    let directory = confd_directory(file);
    let settings = directory.join("confd.toml");
    let settings: ConfdSettings = if settings.is_file() {
        read_toml_file(&settings)?
    } else {
        ConfdSettings::default()
    };
    let prefix = if settings.prefix.is_empty() {
        template.prefix
    } else {
        settings.prefix
    };

    let mode = match template.mode.as_deref() {
        None | Some("") => args.mode,
        Some(text) => match u32::from_str_radix(text.trim_start_matches("0o"), 8) {
            Ok(mode @ ..=0o7777) => Some(mode),
            Ok(_) | Err(_) => {
                return Err(format!(
                    "{}: mode must be an octal number such as \"0640\"",
                    file.display()
                ));
            }
        },
    };

    // Treat a negative UID or GID as unset, since confd uses -1 for that.
    let id = |id: Option<i64>| id.and_then(|id| u32::try_from(id).ok());
    let owner = Owner {
        user: id(template.uid),
        group: id(template.gid),
    };
    let owner = if owner == Owner::default() {
        args.owner
    } else {
        Some(owner)
    };

    let command = |configured: Option<String>, flag: &Option<String>| {
        let configured = configured.filter(|command| !command.trim().is_empty());
        configured.or_else(|| flag.clone())
    };
    Ok(RenderJob {
        file: directory.join("templates").join(&template.src),
        target: Some(template.dest),
        scope: KeyScope::new(&prefix, &template.keys),
        ownership: Ownership { mode, owner },
        check: command(template.check_cmd, &args.check),
        reload: command(template.reload_cmd, &args.reload),
    })
}

/// The base directory of confd for a resource file: the parent of `conf.d`, which also contains `templates`.
fn confd_directory(resource: &Path) -> &Path {
    match resource.parent() {
        Some(conf_d) if conf_d.file_name().is_some() => conf_d.parent().unwrap_or(Path::new("")),
        Some(_) | None => Path::new(".."),
    }
}

fn read_toml_file<T: for<'de> Deserialize<'de>>(file: &Path) -> Result<T, String> {
    let text = config_file::read(file)?;
    toml::from_str(&text).map_err(|error: Error| {
        let at = error.span().unwrap_or_default().start;
        let line = text.get(..at).unwrap_or(&text).matches('\n').count() + 1;
        format!("{} line {line}: {}", file.display(), error.message())
    })
}
