//! Resolves the sources, destination, owner and mode of `COPY` and `ADD`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::RootfsMount;
use berth_images::{
    ChmodSpec, IgnoreRules, Instruction, Keyword, digest_of, expand_heredoc, expand_variables, is_pattern, shell_split,
};
use berth_plan::normalize_path;
use berth_wire::build_context::NamedContext;

use super::BuiltStage;
use super::download::{is_git_repository, is_url};
use super::sources::{ResolvedSource, find_matching_sources, find_with_parents};
use super::stage::StageBuild;
use crate::model::build::BuildFailure;
use crate::model::error::Failure;

/// A resolved `COPY` or `ADD` instruction.
#[derive(Debug)]
pub(super) struct CopyPlan {
    pub(super) sources: Vec<ResolvedSource>,
    /// Absolute destination path. Ends with a slash if the instruction names it as a directory.
    pub(super) target: String,
    pub(super) owner: Option<String>,
    pub(super) mode: Option<ChmodSpec>,
    /// Whether source archives are extracted, as `ADD` does.
    pub(super) unpacks: bool,
    /// `--parents`: recreate the sources' parent directories.
    keeps_parents: bool,
    /// Whether copied files keep their owners, as they do when copied from an image or stage.
    pub(super) keeps_owners: bool,
    excludes: Option<IgnoreRules>,
    digest: String,
}

/// Flags that both `COPY` and `ADD` accept.
const COMMON_FLAGS: [&str; 5] = ["chown", "chmod", "link", "parents", "exclude"];
const ADD_FLAGS: [&str; 3] = ["checksum", "unpack", "keep-git-dir"];

impl StageBuild<'_> {
    /// Resolves a `COPY` or `ADD` instruction, downloading URL sources.
    pub(super) async fn resolve_copy(&self, instruction: &Instruction) -> Result<CopyPlan, Failure> {
        let planned = self.plan_copy(instruction).await;
        planned.map_err(|error| {
            // Add the Dockerfile location to the error, unless it is a `Failure::Build`, which already has one.
            if matches!(error, Failure::Build(_)) {
                return error;
            }
            BuildFailure::at_instruction(self.builder.dockerfile_name(), instruction, error).into()
        })
    }

    /// Validates the instruction, finds its sources and computes their digest. Most errors lack the Dockerfile
    /// location.
    async fn plan_copy(&self, instruction: &Instruction) -> Result<CopyPlan, Failure> {
        let failed = Failure::NoSuchThing;
        check_flags(instruction).map_err(failed)?;

        let mut args = self.expanded_args(instruction)?;
        let Some(target) = args.pop().filter(|_| !args.is_empty()) else {
            let reason =
                "requires at least two arguments, but only one was provided. Destination could not be determined.";
            return Err(failed(reason.to_owned()));
        };

        let heredocs = self.write_heredocs(instruction)?;
        args.retain(|arg| !arg.starts_with("<<"));
        let (urls, paths): (Vec<String>, Vec<String>) =
            args.into_iter().partition(|arg| is_url(arg) || is_git_repository(arg));

        let is_add = instruction.keyword == Keyword::Add;
        for url in &urls {
            if !is_add {
                return Err(failed(format!("{url}: source can't be a URL for COPY")));
            }
            if is_git_repository(url) {
                return Err(failed(format!("{url}: git repositories are not supported")));
            }
        }
        let has_local_sources = !paths.is_empty() || heredocs.is_some();
        if instruction.flag("checksum").is_some() && has_local_sources {
            return Err(failed("--checksum requires a URL source".to_owned()));
        }

        let from = instruction.flag("from").filter(|from| !from.is_empty());
        let root = self.source_root(from, instruction).await?;
        let mode = self.flag(instruction, "chmod")?;
        let excludes = parse_excludes(&self.flags(instruction, "exclude")).map_err(failed)?;
        let mut plan = CopyPlan {
            sources: Vec::new(),
            target: resolve_target(&self.built.draft.config().working_dir, &target),
            owner: self.flag(instruction, "chown")?,
            mode: mode.map(|text| text.parse()).transpose().map_err(failed)?,
            unpacks: is_add && bool_flag(instruction, "unpack").unwrap_or(true),
            keeps_parents: bool_flag(instruction, "parents") == Some(true),
            keeps_owners: from.is_some(),
            excludes,
            digest: String::new(),
        };

        for url in &urls {
            let checksum = self.flag(instruction, "checksum")?;
            let into_directory = plan.target.ends_with('/');
            let mut download = self.builder.download(url, checksum.as_deref(), into_directory).await?;
            // Unlike a local archive, a downloaded one is extracted only on request.
            download.never_unpack = bool_flag(instruction, "unpack") != Some(true);
            plan.sources.push(download);
        }

        let completed = self.builder.engine.actions.run_blocking(move || {
            plan.find_sources(&root, &paths)?;
            if let Some(heredocs) = heredocs {
                plan.find_heredocs(&heredocs)?;
            }
            plan.compute_digest()?;
            Ok::<_, Failure>(plan)
        });
        completed.await?
    }

    /// The arguments, with variables expanded.
    fn expanded_args(&self, instruction: &Instruction) -> Result<Vec<String>, Failure> {
        let (scope, escape) = (self.variables_in_scope(), self.builder.stages.escape);
        let args = match instruction.json_arguments() {
            Some(args) => args.iter().map(|arg| expand_variables(arg, &scope, escape)).collect(),
            None => shell_split(&instruction.arguments, &scope, escape),
        };
        args.map_err(|reason| Failure::NoSuchThing(reason.to_owned()))
    }

    /// The value of a flag, with variables expanded.
    fn flag(&self, instruction: &Instruction, name: &str) -> Result<Option<String>, Failure> {
        let value = instruction.flag(name);
        let value = value.map(|text| expand_variables(text, &self.variables_in_scope(), self.builder.stages.escape));
        value
            .transpose()
            .map_err(|reason| Failure::NoSuchThing(format!("--{name}: {reason}")))
    }

    /// The values of a repeatable flag.
    fn flags<'a>(&self, instruction: &'a Instruction, name: &str) -> Vec<&'a str> {
        let flags = instruction.flags.iter().filter(|(flag, _)| flag == name);
        flags.filter_map(|(_, value)| value.as_deref()).collect()
    }

    /// Writes here-documents as files, which are copied like others.
    fn write_heredocs(&self, instruction: &Instruction) -> Result<Option<PathBuf>, Failure> {
        if instruction.heredocs.is_empty() {
            return Ok(None);
        }
        let directory = self.builder.create_temp_dir("documents")?;
        for heredoc in &instruction.heredocs {
            let content = if heredoc.expand {
                let text = expand_heredoc(&heredoc.content, &self.variables_in_scope());
                text.map_err(|reason| Failure::NoSuchThing(reason.to_owned()))?
            } else {
                heredoc.content.clone()
            };
            let name = Path::new(&heredoc.name).file_name().unwrap_or_default();
            fs::write(directory.join(name), content)?;
        }
        Ok(Some(directory))
    }

    /// Resolves `--from` to a stage or an image.
    pub(super) async fn resolve_from(&self, from: &str, instruction: &Instruction) -> Result<BuiltStage, Failure> {
        let stage = self.builder.stages.find_earlier_stage(from, self.index);
        match stage.and_then(|index| self.done.get(&index)) {
            Some(built) => Ok(built.clone()),
            None if from.parse::<usize>().is_ok() => {
                let reason = format!("there is no stage {from} before this one");
                Err(BuildFailure::at_instruction(self.builder.dockerfile_name(), instruction, reason).into())
            }
            None => self.builder.resolve_image(from, instruction).await,
        }
    }

    /// The root to copy from: a build context, another stage or an image.
    pub(super) async fn source_root(
        &self,
        from: Option<&str>,
        instruction: &Instruction,
    ) -> Result<Arc<RootfsMount>, Failure> {
        let Some(from) = from else {
            return Ok(Arc::new(RootfsMount::from_host_path(&self.builder.context)?));
        };

        let is_stage = self.builder.stages.find_earlier_stage(from, self.index).is_some();
        if let Some(NamedContext::Folder(directory)) =
            self.builder.request.find_named_context(from).filter(|_| !is_stage)
        {
            return Ok(Arc::new(RootfsMount::from_host_path(
                &self.builder.context_dir(directory)?,
            )?));
        }

        let built = self.resolve_from(from, instruction).await?;
        let actions = self.builder.engine.actions.clone();
        let mount_point = self.builder.create_temp_dir("from")?;
        let mount = move || actions.mount_build_rootfs(&built.draft, &mount_point);
        Ok(Arc::new(self.builder.engine.actions.run_blocking(mount).await??))
    }
}

fn check_flags(instruction: &Instruction) -> Result<(), String> {
    let is_add = instruction.keyword == Keyword::Add;
    for (name, _) in &instruction.flags {
        let name = name.as_str();
        let is_specific = if is_add {
            ADD_FLAGS.contains(&name)
        } else {
            name == "from"
        };
        if !is_specific && !COMMON_FLAGS.contains(&name) {
            return Err(format!("unknown flag: --{name}"));
        }
    }
    Ok(())
}

/// Parses the values of `--exclude`; `None` if there are none.
fn parse_excludes(patterns: &[&str]) -> Result<Option<IgnoreRules>, String> {
    if patterns.is_empty() {
        return Ok(None);
    }
    match IgnoreRules::parse(&patterns.join("\n")) {
        Ok(rules) => Ok(Some(rules)),
        Err(error) => Err(format!("--exclude={}: {}", error.text, error.reason)),
    }
}

/// Parses a boolean flag; a bare flag is true.
fn bool_flag(instruction: &Instruction, name: &str) -> Option<bool> {
    let value = instruction.flag(name)?;
    Some(!["false", "0", "f", "False", "FALSE"].contains(&value))
}

/// Resolves a destination path against the working directory.
fn resolve_target(directory: &str, path: &str) -> String {
    let absolute = normalize_path(&Path::new("/").join(directory).join(path));
    let absolute = absolute.to_string_lossy().into_owned();
    let is_directory = path.ends_with('/') || path.ends_with("/.") || path == "." || path == "..";
    if is_directory && absolute != "/" {
        format!("{absolute}/")
    } else {
        absolute
    }
}

impl CopyPlan {
    /// Digest of all inputs of this `COPY` or `ADD` that affect the resulting image.
    pub(super) fn digest(&self) -> &str {
        &self.digest
    }

    /// Adds the files under `root` that match `patterns` to the plan's sources, except for excluded ones.
    fn find_sources(&mut self, root: &Arc<RootfsMount>, patterns: &[String]) -> Result<(), Failure> {
        for pattern in patterns {
            let matches = if self.keeps_parents {
                find_with_parents(root, pattern)?.into_iter().collect()
            } else {
                find_matching_sources(root, pattern)?
            };

            // A wildcard may match nothing; a literal path must exist.
            if matches.is_empty() && !is_pattern(pattern) {
                let is_from_image_or_stage = self.keeps_owners;
                let prefix = if is_from_image_or_stage {
                    ""
                } else {
                    "file not found in build context or excluded by .dockerignore: "
                };
                return Err(Failure::NoSuchThing(format!(
                    "{prefix}stat {pattern}: file does not exist"
                )));
            }

            for mut source in matches {
                if let Some(excludes) = &self.excludes
                    && !source.apply_excludes(excludes)?
                {
                    continue;
                }
                self.sources.push(source);
            }
        }
        Ok(())
    }

    /// Adds the instruction's here-documents as copy sources. They are never excluded or extracted.
    fn find_heredocs(&mut self, heredocs: &Path) -> Result<(), Failure> {
        for mut found in find_matching_sources(&Arc::new(RootfsMount::from_host_path(heredocs)?), "*")? {
            found.never_unpack = true;
            self.sources.push(found);
        }
        Ok(())
    }

    fn compute_digest(&mut self) -> Result<(), Failure> {
        let mut parts = vec![self.target.clone(), format!("{:?}{:?}", self.owner, self.mode)];
        for found in &self.sources {
            parts.push(found.path.to_string_lossy().into_owned());
            parts.push(found.open()?.digest()?);
        }
        self.digest = digest_of(&serde_json::to_vec(&parts)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_resolved_against_working_directory() {
        for (directory, path, expected) in [
            ("", "a", "/a"),
            ("/app", "a/", "/app/a/"),
            ("/app", ".", "/app/"),
            ("/app", "..", "/"),
            ("/app", "/x/../y", "/y"),
            ("app", "./a/.", "/app/a/"),
        ] {
            assert_eq!(resolve_target(directory, path), expected, "{directory} {path}");
        }
    }
}
