//! What `COPY` and `ADD` copy: which files, where to, with which owners and permissions.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::Root;
use berth_images::{
    Ignored, Instruction, Keyword, Permissions, digest_of, expand, expand_document, is_pattern, split_words,
};

use super::Made;
use super::fetching::{is_repository, is_url};
use super::sources::{FoundSource, clean, find, find_with_parents};
use super::stage::StageBuild;
use crate::model::build::{BuildFailure, NamedContext};
use crate::model::error::Failure;

/// Files that are to be copied, and where they go.
#[derive(Debug)]
pub(super) struct Copying {
    pub(super) sources: Vec<FoundSource>,
    /// Absolute; ends with a slash where it was written as a directory.
    pub(super) target: String,
    pub(super) owner: Option<String>,
    pub(super) mode: Option<Permissions>,
    /// Archives are unpacked.
    pub(super) unpacks: bool,
    /// The directories that files are in are made, too.
    keeps_parents: bool,
    /// Files keep their owners: they come from an image.
    pub(super) keeps_owners: bool,
    left_out: Option<Ignored>,
    digest: String,
}

/// Flags of either instruction, and those of `ADD` alone.
const FLAGS: [&str; 5] = ["chown", "chmod", "link", "parents", "exclude"];
const FLAGS_OF_ADD: [&str; 3] = ["checksum", "unpack", "keep-git-dir"];

impl StageBuild<'_> {
    /// Finds out what an instruction copies; files of other hosts are fetched.
    pub(super) async fn copying(&self, instruction: &Instruction) -> Result<Copying, Failure> {
        let planned = self.plan_copy(instruction).await;
        planned.map_err(|error| {
            // Some say already where it is.
            if matches!(error, Failure::Build(_)) {
                return error;
            }
            BuildFailure::of(self.builder.file(), instruction, error).into()
        })
    }

    async fn plan_copy(&self, instruction: &Instruction) -> Result<Copying, Failure> {
        let failed = Failure::NoSuchThing;
        check_flags(instruction).map_err(failed)?;
        let mut words = self.words(instruction)?;
        let target = words.pop().filter(|_| !words.is_empty());
        let target = target.ok_or_else(|| {
            let reason = "requires at least two arguments, but only one was provided. Destination could not be determined.";
            failed(reason.to_owned())
        })?;
        let documents = self.documents(instruction)?;
        words.retain(|word| !word.starts_with("<<"));
        let is_add = instruction.keyword == Keyword::Add;
        let (urls, words): (Vec<String>, Vec<String>) = words
            .into_iter()
            .partition(|word| is_url(word) || is_repository(word));
        if let Some(url) = urls.iter().find(|url| !is_add || is_repository(url)) {
            let reason = if is_add {
                "repositories of git are not fetched"
            } else {
                "source can't be a URL for COPY"
            };
            return Err(failed(format!("{url}: {reason}")));
        }
        if instruction.flag("checksum").is_some() && (!words.is_empty() || documents.is_some()) {
            return Err(failed("--checksum is for files of other hosts only".to_owned()));
        }
        let from = instruction.flag("from").filter(|from| !from.is_empty());
        let root = self.source_root(from, instruction).await?;
        let patterns: Vec<&str> = self.flags(instruction, "exclude");
        let mode = self.flag(instruction, "chmod")?;
        let left_out = (!patterns.is_empty()).then(|| Ignored::parse(&patterns.join("\n")));
        let left_out = left_out.transpose();
        let left_out =
            left_out.map_err(|error| failed(format!("--exclude={}: {}", error.text, error.reason)))?;
        let mut copying = Copying {
            sources: Vec::new(),
            target: in_directory(&self.made.draft.config().working_dir, &target),
            owner: self.flag(instruction, "chown")?,
            mode: mode.map(|text| text.parse()).transpose().map_err(failed)?,
            unpacks: is_add && is_set(instruction, "unpack").unwrap_or(true),
            keeps_parents: is_set(instruction, "parents") == Some(true),
            keeps_owners: from.is_some(),
            left_out,
            digest: String::new(),
        };
        for url in &urls {
            let checksum = self.flag(instruction, "checksum")?;
            let into_directory = copying.target.ends_with('/');
            let mut found = self
                .builder
                .fetched(url, checksum.as_deref(), into_directory)
                .await?;
            found.is_plain = is_set(instruction, "unpack") != Some(true);
            copying.sources.push(found);
        }
        let found = self.builder.engine.actions.blocking(move || {
            copying.find(&root, &words)?;
            if let Some(documents) = documents {
                copying.find_documents(&documents)?;
            }
            copying.count_in()?;
            Ok::<_, Failure>(copying)
        });
        found.await?
    }

    /// The arguments, with variables in their places.
    fn words(&self, instruction: &Instruction) -> Result<Vec<String>, Failure> {
        let (scope, escape) = (self.scope(), self.builder.stages.escape);
        let words = match instruction.list() {
            Some(words) => words.iter().map(|word| expand(word, &scope, escape)).collect(),
            None => split_words(&instruction.arguments, &scope, escape),
        };
        words.map_err(|reason| Failure::NoSuchThing(reason.to_owned()))
    }

    /// The value of a flag, with variables in their places.
    fn flag(&self, instruction: &Instruction, name: &str) -> Result<Option<String>, Failure> {
        let value = instruction.flag(name);
        let value = value.map(|text| expand(text, &self.scope(), self.builder.stages.escape));
        value
            .transpose()
            .map_err(|reason| Failure::NoSuchThing(format!("--{name}: {reason}")))
    }

    /// The values of a flag that may be there several times.
    fn flags<'a>(&self, instruction: &'a Instruction, name: &str) -> Vec<&'a str> {
        let flags = instruction.flags.iter().filter(|(own, _)| own == name);
        flags.filter_map(|(_, value)| value.as_deref()).collect()
    }

    /// Writes here-documents as files, which are copied like others.
    fn documents(&self, instruction: &Instruction) -> Result<Option<PathBuf>, Failure> {
        if instruction.documents.is_empty() {
            return Ok(None);
        }
        let place = self.builder.place("documents")?;
        for document in &instruction.documents {
            let content = if document.expand {
                let text = expand_document(&document.content, &self.scope());
                text.map_err(|reason| Failure::NoSuchThing(reason.to_owned()))?
            } else {
                document.content.clone()
            };
            let name = Path::new(&document.name).file_name().unwrap_or_default();
            fs::write(place.join(name), content)?;
        }
        Ok(Some(place))
    }

    /// The stage or the image that files are taken from.
    pub(super) async fn meant(&self, from: &str, instruction: &Instruction) -> Result<Made, Failure> {
        let stage = self.builder.stages.meant(from, self.index);
        match stage.and_then(|index| self.done.get(&index)) {
            Some(made) => Ok(made.clone()),
            None if from.parse::<usize>().is_ok() => {
                let reason = format!("there is no stage {from} before this one");
                Err(BuildFailure::of(self.builder.file(), instruction, reason).into())
            }
            None => self.builder.image(from, instruction).await,
        }
    }

    /// Where files are taken from: those of the build, another stage, or an image.
    pub(super) async fn source_root(
        &self,
        from: Option<&str>,
        instruction: &Instruction,
    ) -> Result<Arc<Root>, Failure> {
        let Some(from) = from else {
            return Ok(Arc::new(Root::at(&self.builder.context)?));
        };
        let is_stage = self.builder.stages.meant(from, self.index).is_some();
        if let Some(NamedContext::Folder(folder)) = self.builder.request.context(from).filter(|_| !is_stage) {
            return Ok(Arc::new(Root::at(&self.builder.folder(folder)?)?));
        }
        let made = self.meant(from, instruction).await?;
        let actions = self.builder.engine.actions.clone();
        let place = self.builder.place("from")?;
        let mount = move || actions.draft_root(&made.draft, &place);
        Ok(Arc::new(self.builder.engine.actions.blocking(mount).await??))
    }
}

fn check_flags(instruction: &Instruction) -> Result<(), String> {
    let is_add = instruction.keyword == Keyword::Add;
    for (name, _) in &instruction.flags {
        let name = name.as_str();
        let is_known = FLAGS.contains(&name)
            || if is_add {
                FLAGS_OF_ADD.contains(&name)
            } else {
                name == "from"
            };
        if !is_known {
            return Err(format!("unknown flag: --{name}"));
        }
    }
    Ok(())
}

/// A flag that is set or not; without a value it is.
fn is_set(instruction: &Instruction, name: &str) -> Option<bool> {
    let value = instruction.flag(name)?;
    Some(!["false", "0", "f", "False", "FALSE"].contains(&value))
}

/// A path of the image as an instruction means it.
fn in_directory(directory: &str, path: &str) -> String {
    let whole = clean(&Path::new("/").join(directory).join(path));
    let whole = whole.to_string_lossy().into_owned();
    let is_directory = path.ends_with('/') || path.ends_with("/.") || path == "." || path == "..";
    if is_directory && whole != "/" {
        format!("{whole}/")
    } else {
        whole
    }
}

impl Copying {
    /// A digest of all that has a meaning for the image.
    pub(super) fn digest(&self) -> &str {
        &self.digest
    }

    fn find(&mut self, root: &Arc<Root>, patterns: &[String]) -> Result<(), Failure> {
        for pattern in patterns {
            let found = if self.keeps_parents {
                find_with_parents(root, pattern)?.into_iter().collect()
            } else {
                find(root, pattern)?
            };
            // What may be there or not is written as a pattern.
            if found.is_empty() && !is_pattern(pattern) {
                let place = if self.keeps_owners {
                    ""
                } else {
                    "file not found in build context or excluded by .dockerignore: "
                };
                return Err(Failure::NoSuchThing(format!(
                    "{place}stat {pattern}: file does not exist"
                )));
            }
            for mut found in found {
                if let Some(left_out) = &self.left_out
                    && !found.leave_out(left_out)?
                {
                    continue;
                }
                self.sources.push(found);
            }
        }
        Ok(())
    }

    /// Here-documents are neither left out nor unpacked.
    fn find_documents(&mut self, documents: &Path) -> Result<(), Failure> {
        for mut found in find(&Arc::new(Root::at(documents)?), "*")? {
            found.is_plain = true;
            self.sources.push(found);
        }
        Ok(())
    }

    fn count_in(&mut self) -> Result<(), Failure> {
        let mut parts = vec![self.target.clone(), format!("{:?}{:?}", self.owner, self.mode)];
        for found in &self.sources {
            parts.push(found.path.to_string_lossy().into_owned());
            parts.push(found.source.digest()?);
        }
        self.digest = digest_of(&serde_json::to_vec(&parts)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets() {
        for (directory, path, wanted) in [
            ("", "a", "/a"),
            ("/app", "a/", "/app/a/"),
            ("/app", ".", "/app/"),
            ("/app", "..", "/"),
            ("/app", "/x/../y", "/y"),
            ("app", "./a/.", "/app/a/"),
        ] {
            assert_eq!(in_directory(directory, path), wanted, "{directory} {path}");
        }
    }
}
