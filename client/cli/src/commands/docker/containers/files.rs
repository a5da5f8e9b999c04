//! Commands on container file systems: cp, diff, export, commit.

use std::io::Write;
use std::path::{Path, PathBuf};

use berth_sdk::{ArchiveStream, CommitOptions, EngineClient, Packing, Unpack};
use berth_wire::docker::PathStat;
use serde_json::json;

use super::engine_client;
use crate::args::{CommitArgs, CpArgs, DiffArgs, ExportContainerArgs, GlobalFlags, Output};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{escape_as_single_line, print, print_line};

/// File type bits of Go's `os.FileMode`.
const GO_MODE_DIR: u32 = 1 << 31;
const GO_MODE_SYMLINK: u32 = 1 << 27;

/// The source or destination of `berth cp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyLocation<'a> {
    /// A tar archive on standard input or output.
    Stream,
    Local(&'a str),
    Container(&'a str, &'a str),
}

impl<'a> CopyLocation<'a> {
    /// Parses as docker does: a name without slashes followed by a colon denotes a container path.
    fn parse(text: &'a str) -> Self {
        match text.split_once(':') {
            _ if text == "-" => Self::Stream,
            Some((name, path)) if !name.is_empty() && !name.contains('/') && !text.starts_with('.') => {
                Self::Container(name, path)
            }
            _ => Self::Local(text),
        }
    }
}

pub(crate) async fn copy(global: &GlobalFlags, args: CpArgs) -> Outcome {
    let client = engine_client(global)?;
    match (CopyLocation::parse(&args.from), CopyLocation::parse(&args.to)) {
        (CopyLocation::Container(name, path), CopyLocation::Stream) => {
            write_archive_to_stdout(client.archive(name, path).await?).await?;
        }
        (CopyLocation::Container(name, path), CopyLocation::Local(target)) => {
            copy_from_container(&client, name, path, target, &args).await?;
        }
        (CopyLocation::Stream, CopyLocation::Container(name, path)) => {
            client.put_archive(name, path, args.archive, tokio::io::stdin()).await?;
        }
        (CopyLocation::Local(source), CopyLocation::Container(name, path)) => {
            copy_to_container(&client, source, name, path, &args).await?;
        }
        (CopyLocation::Container(..), CopyLocation::Container(..)) => {
            return Err(Failure::usage("copying between containers is not supported".to_owned()));
        }
        (CopyLocation::Stream | CopyLocation::Local(_), CopyLocation::Stream | CopyLocation::Local(_)) => {
            return Err(Failure::usage("must specify at least one container source".to_owned()));
        }
    }
    Ok(0)
}

/// Splits a path into its directory and base name.
fn split_dir_and_name(path: &str) -> (&str, &str) {
    let path = path.trim_end_matches('/');
    match path.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some((directory, name)) => (directory, name),
        None => (".", path),
    }
}

fn usage_error(text: String) -> Failure {
    Failure::usage(text)
}

/// Whether the path refers to a directory's contents (`DIR/.`) instead of the directory itself.
fn is_contents_path(path: &str) -> bool {
    path == "." || path.ends_with("/.")
}

/// Copies `path` of the container `name` into the directory `target`, or else to the name `target`.
async fn copy_from_container(
    client: &EngineClient,
    name: &str,
    path: &str,
    target: &str,
    args: &CpArgs,
) -> Result<(), Failure> {
    let mut path = path.to_owned();
    let mut stat = stat_existing(client, name, &path).await?;
    if args.follow_link && stat.mode & GO_MODE_SYMLINK != 0 {
        path = stat.link_target;
        stat = stat_existing(client, name, &path).await?;
    }
    let is_directory = stat.mode & GO_MODE_DIR != 0;

    let local_path = Path::new(target);
    let metadata = std::fs::metadata(local_path).ok();
    let unpack = match metadata {
        Some(metadata) if metadata.is_dir() => Unpack {
            into: local_path.to_owned(),
            rename: None,
            owners: args.archive,
        },
        Some(_) if is_directory => {
            return Err(usage_error(format!("cannot copy a directory onto the file {target}")));
        }
        None if target.ends_with('/') && !is_directory => {
            return Err(usage_error(format!("the directory {target} does not exist")));
        }
        Some(_) | None => {
            let (parent, target_name) = split_dir_and_name(target);
            // If the source is `dir/.`, the tar archive's top-level entry is named `.` instead of `dir`.
            let entry_name = if is_contents_path(&path) {
                "."
            } else {
                stat.name.as_str()
            };
            Unpack {
                into: PathBuf::from(parent),
                rename: Some((entry_name.to_owned(), target_name.to_owned())),
                owners: args.archive,
            }
        }
    };

    if unpack.rename.as_ref().is_some_and(|(entry_name, _)| entry_name == ".") {
        // The source is `DIR/.`, so create the destination directory and unpack the contents into it.
        std::fs::create_dir(local_path)?;
        let into = Unpack {
            into: local_path.to_owned(),
            rename: None,
            owners: args.archive,
        };
        return Ok(into.run(client.archive(name, &path).await?).await?);
    }
    Ok(unpack.run(client.archive(name, &path).await?).await?)
}

async fn stat_existing(client: &EngineClient, name: &str, path: &str) -> Result<PathStat, Failure> {
    match client.stat(name, path).await? {
        Some(stat) => Ok(stat),
        None => {
            // Inspect the container first, so that a missing container is not reported as a missing path.
            client.inspect(name).await?;
            Err(usage_error(format!("{name}:{path}: no such file or directory")))
        }
    }
}

/// Copies `source` into the directory `path` of the container `name`, or else to the name `path`.
async fn copy_to_container(
    client: &EngineClient,
    source: &str,
    name: &str,
    path: &str,
    args: &CpArgs,
) -> Result<(), Failure> {
    let local_path = if args.follow_link {
        std::fs::canonicalize(source)
    } else {
        std::path::absolute(source)
    };
    let local_path = local_path.map_err(|error| usage_error(format!("{source}: {error}")))?;
    let source_metadata =
        std::fs::symlink_metadata(&local_path).map_err(|error| usage_error(format!("{source}: {error}")))?;

    let mut path = path.to_owned();
    let mut stat = client.stat(name, &path).await?;
    if let Some(link) = stat.as_ref().filter(|stat| stat.mode & GO_MODE_SYMLINK != 0) {
        path.clone_from(&link.link_target);
        stat = client.stat(name, &path).await?;
    }
    if stat.is_none() {
        // A missing container must not be taken for a missing path.
        client.inspect(name).await?;
    }

    let (target_directory, entry_name) = match stat {
        Some(stat) if stat.mode & GO_MODE_DIR != 0 && is_contents_path(source) => (path, ".".to_owned()),
        Some(stat) if stat.mode & GO_MODE_DIR != 0 => {
            let entry_name = if args.follow_link {
                // The copy gets the link's name, not that of its target.
                Some(split_dir_and_name(source).1.to_owned())
            } else {
                local_path.file_name().map(|name| name.to_string_lossy().into_owned())
            };
            (path, entry_name.unwrap_or_else(|| ".".to_owned()))
        }
        Some(_) if source_metadata.is_dir() => {
            return Err(usage_error(format!(
                "cannot copy a directory onto the file {name}:{path}"
            )));
        }
        None if path.ends_with('/') && !source_metadata.is_dir() => {
            return Err(usage_error(format!("the directory {name}:{path} does not exist")));
        }
        Some(_) | None => {
            let (parent, target_name) = split_dir_and_name(&path);
            let parent = if path.starts_with('/') || parent != "." {
                parent
            } else {
                "/"
            };
            (parent.to_owned(), target_name.to_owned())
        }
    };

    let (reader, packed) = Packing::begin(local_path, entry_name)?.parts();
    client
        .put_archive(name, &target_directory, args.archive, reader)
        .await?;
    packed.await??;
    Ok(())
}

async fn write_archive_to_stdout(mut archive: ArchiveStream) -> Result<(), Failure> {
    while let Some(bytes) = archive.next().await? {
        let mut out = std::io::stdout().lock();
        out.write_all(&bytes)?;
        out.flush()?;
    }
    Ok(())
}

pub(crate) async fn diff(global: &GlobalFlags, args: DiffArgs) -> Outcome {
    let changes = engine_client(global)?.changes(&args.container).await?;
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&changes)?)?,
        Output::Text => {
            let mut text = String::new();
            for change in &changes {
                let letter = match change.kind {
                    0 => 'C',
                    1 => 'A',
                    _ => 'D',
                };
                text.push_str(&escape_as_single_line(&format!("{letter} {}", change.path)));
            }
            print(&text)?;
        }
    }
    Ok(0)
}

pub(crate) async fn export(global: &GlobalFlags, args: ExportContainerArgs) -> Outcome {
    let client = engine_client(global)?;
    let Some(file) = &args.file else {
        write_archive_to_stdout(client.export(&args.container).await?).await?;
        return Ok(0);
    };
    let mut archive = client.export(&args.container).await?;
    let mut out = std::fs::File::create(file).map_err(|error| usage_error(format!("{}: {error}", file.display())))?;
    while let Some(bytes) = archive.next().await? {
        out.write_all(&bytes)?;
    }
    Ok(0)
}

pub(crate) async fn commit(global: &GlobalFlags, args: CommitArgs) -> Outcome {
    let (repository, tag) = match &args.reference {
        None => (None, None),
        Some(reference) => {
            let (repository, tag) = split_name_and_tag(reference);
            (Some(repository), tag)
        }
    };
    let options = CommitOptions {
        repository,
        tag,
        author: args.author,
        comment: args.message,
        changes: args.change,
        pause: args.pause,
    };
    let id = engine_client(global)?.commit(&args.container, &options).await?;
    match global.output {
        Output::Json => print_line(&json!({ "Id": id }).to_string())?,
        Output::Text => print_line(&id)?,
    }
    Ok(0)
}

/// Splits an image reference into name and tag. A colon with a later slash is a registry port, not a tag.
pub(crate) fn split_name_and_tag(reference: &str) -> (String, Option<String>) {
    match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name.to_owned(), Some(tag.to_owned())),
        _ => (reference.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_copy_paths_and_image_references() {
        for (text, expected) in [
            ("-", CopyLocation::Stream),
            ("web:/etc", CopyLocation::Container("web", "/etc")),
            ("web:x:y", CopyLocation::Container("web", "x:y")),
            ("./web:/etc", CopyLocation::Local("./web:/etc")),
            ("/a:b", CopyLocation::Local("/a:b")),
            ("a/b:c", CopyLocation::Local("a/b:c")),
            (":x", CopyLocation::Local(":x")),
            ("file", CopyLocation::Local("file")),
        ] {
            assert_eq!(CopyLocation::parse(text), expected, "{text}");
        }
        for (path, expected) in [
            ("/a/b", ("/a", "b")),
            ("/a", ("/", "a")),
            ("a", (".", "a")),
            ("a/b/", ("a", "b")),
        ] {
            assert_eq!(split_dir_and_name(path), expected, "{path}");
        }
        assert_eq!(split_name_and_tag("r:5000/a"), ("r:5000/a".to_owned(), None));
        assert_eq!(split_name_and_tag("a:1"), ("a".to_owned(), Some("1".to_owned())));
    }
}
