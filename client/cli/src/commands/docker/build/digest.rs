//! A digest of a build's inputs. It has no times, owners or absolute paths, so each checkout gives the same.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use berth_archive::digest::{Writer as DigestWriter, sha256 as digest_of};
use berth_archive::{linux_mode, without_group_write};
use berth_upgrade::build_digests::EarlierDigest;

use super::contexts::NamedBuildContexts;
use super::{ContextSource, is_remote, local_build_context};
use crate::args::BuildArgs;

/// Where a repository has its tags.
const TAGS: &str = "refs/tags";

/// How a digest treats what differs between checkouts of the same files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DigestForm {
    /// Ignores group write bits and a directory's inherited setgid, and takes only the commit and its tags from `.git`.
    Portable,
    /// Another form, in which an existing image's label may describe the same files.
    Earlier(EarlierDigest),
}

impl DigestForm {
    fn mode(self, metadata: &fs::Metadata) -> u32 {
        let actual = linux_mode(metadata.mode());
        let inherited = if metadata.is_dir() { 0o2000 } else { 0 };
        let portable = without_group_write(actual) & !inherited;
        match self {
            Self::Portable => portable,
            Self::Earlier(form) => form.mode(actual, portable),
        }
    }

    fn skips_files_of_git(self) -> bool {
        match self {
            Self::Portable => true,
            Self::Earlier(form) => form.takes_only_commit(),
        }
    }
}

/// Hashes the settings of a build, the files that it would send, and `other_inputs`. Secrets do not count, as in the
/// build cache. `None` if the context is not a local directory.
pub(crate) fn build_digest(
    args: &BuildArgs,
    inline: Option<String>,
    other_inputs: &[&str],
    form: DigestForm,
) -> anyhow::Result<Option<String>> {
    if let Some(context) = args.context.to_str()
        && (context == "-" || is_remote(context))
    {
        return Ok(None);
    }
    let (source, name) = local_build_context(args, inline)?;
    let ContextSource::Directory {
        path,
        excluded,
        dockerfile,
    } = source
    else {
        return Ok(None);
    };

    let named = NamedBuildContexts::read(&args.build_context)?;
    let mut trees = Vec::new();
    for (root, excluded) in std::iter::once((path, excluded)).chain(named.directories) {
        trees.push(directory_digest(&root, b"", &BTreeSet::from_iter(excluded), form)?);
    }

    let inputs = serde_json::json!([
        [args.tag, args.build_arg, args.label, args.add_host],
        [args.target, args.network, args.platform],
        [name, dockerfile, named.names, trees, other_inputs],
    ]);
    Ok(Some(digest_of(inputs.to_string().as_bytes())))
}

/// Hashes the names, modes and contents of a directory's entries, except the `excluded` paths of its context. `prefix`
/// is the directory's path in that context, with a final slash unless it is empty.
fn directory_digest(
    directory: &Path,
    prefix: &[u8],
    excluded: &BTreeSet<Vec<u8>>,
    form: DigestForm,
) -> anyhow::Result<String> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut entries = entries.with_context(|| directory.display().to_string())?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);

    let mut listing = Vec::new();
    for entry in entries {
        let path = entry.path();
        let mut relative = [prefix, entry.file_name().as_bytes()].concat();
        if excluded.contains(&relative) {
            continue;
        }

        if form.skips_files_of_git() && entry.file_name() == ".git" {
            // With a negated pattern, an ignored directory is excluded file by file.
            relative.extend(b"/HEAD");
            if let Some(commit) = checked_out_commit(&path).filter(|_| !excluded.contains(&relative)) {
                listing.extend(format!(".git\0{commit}\n").into_bytes());
                // An empty list counts too, or the image would match a form without tags once the commit has a tag.
                if form == DigestForm::Portable {
                    listing.extend(format!(".git\0tags {}\n", tags_of(&path, &commit).join(" ")).into_bytes());
                }
            }
            continue;
        }

        let display_path = || path.display().to_string();
        let metadata = entry.metadata().with_context(display_path)?;
        let content = if metadata.is_dir() {
            relative.push(b'/');
            directory_digest(&path, &relative, excluded, form)?
        } else if metadata.is_symlink() {
            digest_of(fs::read_link(&path).with_context(display_path)?.as_os_str().as_bytes())
        } else if metadata.is_file() {
            file_digest(&path).with_context(display_path)?
        } else {
            String::new()
        };

        listing.extend(relative);
        listing.extend(format!("\0{:o} {content}\n", form.mode(&metadata)).into_bytes());
    }
    Ok(digest_of(&listing))
}

/// A build may embed the commit. The rest of a repository has the times and paths of its clone.
fn checked_out_commit(repository: &Path) -> Option<String> {
    let read = |name: &str| Some(fs::read_to_string(repository.join(name)).ok()?.trim_end().to_owned());
    let head = read("HEAD")?;
    let Some(branch) = head.strip_prefix("ref: ") else {
        return Some(head);
    };
    read(branch).or_else(|| {
        let packed = read("packed-refs")?;
        let commit = packed
            .lines()
            .find_map(|line| line.strip_suffix(branch)?.strip_suffix(' '));
        commit.map(str::to_owned)
    })
}

/// The sorted references that tag a commit, by which `git describe` names it.
fn tags_of(repository: &Path, commit: &str) -> Vec<String> {
    let mut git = Command::new("git");
    git.arg("--git-dir").arg(repository);
    git.args([
        "for-each-ref",
        "--format=%(refname)",
        &format!("--points-at={commit}"),
        TAGS,
    ]);
    let tags = match git.output().ok().filter(|output| output.status.success()) {
        Some(output) => String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(str::to_owned)
            .collect(),
        None => tags_without_git(repository, commit),
    };
    Vec::from_iter(tags)
}

/// The references of the tags of `commit`, read from the repository's files. Misses an annotated tag whose reference is
/// not packed, since only its object names the commit.
fn tags_without_git(repository: &Path, commit: &str) -> BTreeSet<String> {
    let mut tags = BTreeSet::new();
    let mut name = "";
    let packed = fs::read_to_string(repository.join("packed-refs")).unwrap_or_default();
    for line in packed.lines() {
        // The commit of an annotated tag follows on a line of its own.
        let (id, reference) = line.split_once(' ').unwrap_or((line.trim_start_matches('^'), name));
        name = reference;
        if id == commit && Path::new(name).starts_with(TAGS) {
            tags.insert(name.to_owned());
        }
    }

    // A reference that has its own file overrides the packed one.
    let mut pending = vec![TAGS.to_owned()];
    while let Some(directory) = pending.pop() {
        let Ok(entries) = fs::read_dir(repository.join(&directory)) else {
            continue;
        };
        for entry in entries.flatten() {
            let name = format!("{directory}/{}", entry.file_name().to_string_lossy());
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(name);
            } else if fs::read_to_string(entry.path()).is_ok_and(|id| id.trim_end() == commit) {
                tags.insert(name);
            } else {
                tags.remove(&name);
            }
        }
    }
    tags
}

fn file_digest(path: &Path) -> io::Result<String> {
    let mut writer = DigestWriter::new(io::sink());
    io::copy(&mut File::open(path)?, &mut writer)?;
    Ok(writer.finish().0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn digest_after(change: fn(&Path) -> io::Result<()>) -> String {
        let root = tempfile::tempdir().unwrap();
        let source = root.path().join("src");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("main"), "1").unwrap();
        change(&source).unwrap();
        directory_digest(
            root.path(),
            b"",
            &BTreeSet::from([b"src/ignored".to_vec()]),
            DigestForm::Portable,
        )
        .unwrap()
    }

    fn digest_of_checkout(script: &str, form: DigestForm) -> String {
        let root = tempfile::tempdir().unwrap();
        let script = format!("umask 022; mkdir src; echo 1 > src/main; ln -s main src/link; {script}");
        let mut shell = std::process::Command::new("sh");
        assert!(
            shell
                .args(["-ec", &script])
                .current_dir(&root)
                .status()
                .unwrap()
                .success()
        );
        directory_digest(root.path(), b"", &BTreeSet::new(), form).unwrap()
    }

    #[test]
    fn group_write_bits_do_not_count_and_older_labels_still_match() {
        let portable = digest_of_checkout("", DigestForm::Portable);
        assert_eq!(
            digest_of_checkout("chmod -R g+w .; chmod g+s src", DigestForm::Portable),
            portable
        );
        assert_eq!(
            digest_of_checkout("", DigestForm::Earlier(EarlierDigest::Exact)),
            portable
        );
        let older = digest_of_checkout("chmod -R g+w .", DigestForm::Earlier(EarlierDigest::Exact));
        assert_ne!(older, portable);
        assert_eq!(
            digest_of_checkout("", DigestForm::Earlier(EarlierDigest::GroupWritable)),
            older
        );
    }

    #[test]
    fn only_the_commit_of_a_repository_and_its_tags_count() {
        let digest = |script: &str| {
            let init = "mkdir -p .git/refs; cd .git; pwd > index; echo ref: refs/main > HEAD";
            digest_of_checkout(&format!("{init}; {script}"), DigestForm::Portable)
        };
        let original = digest("echo abc > refs/main");
        assert_eq!(digest("echo abc refs/main > packed-refs"), original);
        assert_eq!(digest("echo abc > HEAD"), original);
        assert_ne!(digest("echo def > refs/main"), original);
        let tag = |script: &str| digest(&format!("echo abc > HEAD; mkdir -p refs/tags/v; {script}"));
        let tagged = tag("echo abc > refs/tags/v/1");
        assert_ne!(tagged, original);
        assert_eq!(tag("echo abc refs/tags/v/1 > packed-refs"), tagged);
        assert_eq!(tag(r"printf '123 refs/tags/v/1\n^abc\n' > packed-refs"), tagged);
        assert_eq!(
            tag("echo def > refs/tags/v/1; echo abc refs/tags/v/1 > packed-refs"),
            original
        );
    }

    #[test]
    fn only_an_older_image_outlasts_a_new_tag() {
        let digest = |script: &str, form| {
            let init = "mkdir -p .git/refs/tags; cd .git; echo abc > HEAD";
            digest_of_checkout(&format!("{init}; {script}"), form)
        };
        let older = digest(
            "echo abc > refs/tags/v1",
            DigestForm::Earlier(EarlierDigest::WithoutTags),
        );
        assert_eq!(digest("true", DigestForm::Earlier(EarlierDigest::WithoutTags)), older);
        assert_ne!(digest("true", DigestForm::Portable), older);
    }

    #[test]
    fn only_the_names_modes_and_contents_of_sent_files_count() {
        let original = digest_after(|_| Ok(()));
        for same in [
            digest_after(|source| fs::write(source.join("ignored"), "2")),
            digest_after(|source| File::open(source.join("main"))?.set_modified(std::time::UNIX_EPOCH)),
        ] {
            assert_eq!(same, original);
        }
        for different in [
            digest_after(|source| fs::write(source.join("main"), "2")),
            digest_after(|source| fs::rename(source.join("main"), source.join("other"))),
            digest_after(|source| fs::set_permissions(source.join("main"), fs::Permissions::from_mode(0o755))),
            digest_after(|source| symlink("missing", source.join("link"))),
        ] {
            assert_ne!(different, original);
        }
    }
}
