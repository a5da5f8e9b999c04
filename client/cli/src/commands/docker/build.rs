//! `berth build`: sends the build context to the engine and shows the build output.

mod contexts;
mod digest;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::Context;
use berth_archive::{IgnoreRules, LocalSystem, PackMode, end_archive, pack_directory, pack_text_file};
use berth_registry::{Registries, RegistryOptions, encode_map_header};
use berth_sdk::{BuildOptions, EngineClient, LineStream};
use berth_wire::build_context::MAX_DOCKERFILE_BYTES;
use berth_wire::docker::ProgressMessage;
use berth_wire::maps::CollectMap as _;
use berth_wire::message::MessageError;
use berth_wire::text::decode_lossy;
use serde::Deserialize;
use serde_json::json;
use tokio::net::unix::pipe::Receiver;

use crate::args::{BuildArgs, GlobalFlags, Output};
use crate::commands::docker::containers::engine_client;
use crate::commands::docker::docker_config::all_credentials;
use crate::commands::docker::proxies;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::{escape_as_single_line, print_line, write_stderr_raw};
use contexts::NamedBuildContexts;
pub(crate) use digest::{DigestForm, build_digest};

/// Archive entry name for a Dockerfile from outside the build context.
const EXTERNAL_DOCKERFILE_NAME: &str = ".dockerfile.berth";

/// Size of the kernel pipe buffer between the archive writer and the connection.
const PIPE_BUFFER_BYTES: usize = 64 << 10;

/// Maximum total size of build secrets in bytes; they are sent in a request header.
const MAX_SECRETS_BYTES: usize = 20 << 10;

/// Maximum size of a remote build context, in bytes.
const MAX_REMOTE_CONTEXT_BYTES: u64 = 64 << 30;

/// Number of bytes read to distinguish an archive from a Dockerfile.
const SNIFF_BYTES: u64 = 512;

/// For detecting an archive as build context: the position of tar's `ustar` magic, and the magic numbers of
/// gzip, bzip2, xz and zstd.
const TAR_MAGIC_RANGE: std::ops::Range<usize> = 257..262;
const COMPRESSION_MAGICS: [&[u8]; 4] = [b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd"];

/// The source of the build context.
enum ContextSource {
    /// A local directory without the `excluded` paths, plus the Dockerfile if it comes from outside that directory.
    Directory {
        path: PathBuf,
        excluded: Vec<Vec<u8>>,
        dockerfile: Option<String>,
    },
    /// A Dockerfile with no context files.
    DockerfileOnly(String),
    /// A tar archive: the bytes already read to detect its format, and a reader for the rest.
    Archive(Vec<u8>, Box<dyn Read + Send>),
}

/// Build inputs passed in memory instead of through files or flags.
#[derive(Debug, Default)]
pub(crate) struct InlineInputs {
    /// Inline Dockerfile contents, used instead of a file.
    pub(crate) dockerfile: Option<String>,
    /// Values of build secrets, keyed by secret ID.
    pub(crate) secrets: BTreeMap<String, String>,
}

pub(crate) async fn build(global: &GlobalFlags, args: BuildArgs) -> Outcome {
    let id = build_image(&engine_client(global)?, &args, InlineInputs::default()).await?;
    if let Some(file) = &args.iidfile {
        let written = fs::write(file, &id);
        written.map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
    }
    match global.output {
        Output::Json => print_line(&json!({ "Id": id, "Names": args.tag }).to_string())?,
        Output::Text => print_line(&id)?,
    }
    Ok(0)
}

/// Builds an image and returns its ID.
pub(crate) async fn build_image(
    client: &EngineClient,
    args: &BuildArgs,
    inputs: InlineInputs,
) -> Result<String, Failure> {
    // The Dockerfile name to show in errors, since an external Dockerfile is sent to the engine as `.dockerfile.berth`.
    let display_name = match &args.file {
        _ if inputs.dockerfile.is_some() => "dockerfile_inline".to_owned(),
        Some(file) if file.as_os_str() == "-" => "standard input".to_owned(),
        Some(file) => file.display().to_string(),
        None => "Dockerfile".to_owned(),
    };

    let context = match args.context.to_str().filter(|context| is_remote(context)) {
        Some(url) => download_build_context(url, args).await,
        None => local_build_context(args, inputs.dockerfile),
    };
    let (files, dockerfile) = context.map_err(|error| Failure::usage(format!("{error:#}")))?;

    let options = build_options(args, dockerfile, inputs.secrets);
    let mut options = options.map_err(|error| Failure::usage(format!("{error:#}")))?;
    for (name, value) in proxies::variables(client) {
        options.arguments.entry(name).or_insert(Some(value));
    }

    let contexts = NamedBuildContexts::read(&args.build_context);
    let contexts = contexts.map_err(|error| Failure::usage(format!("{error:#}")))?;
    if matches!(files, ContextSource::Archive(..)) && !contexts.is_empty() {
        return Err(Failure::usage(
            "--build-context: the build context must be a directory, not an archive".to_owned(),
        ));
    }

    // The archive is packed on a thread while it is sent, so that it is never held in memory.
    let (reader, writer) = io::pipe()?;
    let packing =
        std::thread::spawn(move || files.write(&contexts, &mut BufWriter::with_capacity(PIPE_BUFFER_BYTES, writer)));
    let archive = Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let built = client.build(archive, &options).await;
    let built = match built {
        Ok(lines) => show_progress(lines, args.quiet).await,
        Err(error) => Err(error.into()),
    };
    let built = built.map_err(|failure| with_dockerfile_name(failure, &display_name));

    // Prefer the build error to an error from archiving the context: after a failed build the engine stops
    // reading the archive.
    match (built, packing.join()) {
        (Ok(id), Ok(Err(error))) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::new(
            FAILED,
            anyhow::Error::new(error).context(format!("{id}: packing the files")),
        )),
        (built, _) => built,
    }
}

/// Rewrites a build error to show the user's Dockerfile name instead of the placeholder name used in the
/// context archive.
fn with_dockerfile_name(failure: Failure, dockerfile: &str) -> Failure {
    let error = failure.error.map(|error| {
        let message = crate::plumbing::exit::error_message(&error);
        if message.text().contains(EXTERNAL_DOCKERFILE_NAME) {
            let text = message.text().replace(EXTERNAL_DOCKERFILE_NAME, dockerfile);
            MessageError(message.with_text(text)).into()
        } else {
            error
        }
    });
    Failure { error, ..failure }
}

/// The `aux` of the message that ends a build. Other messages have an `aux` of another shape.
#[derive(Deserialize)]
struct BuiltImage {
    #[serde(rename = "ID")]
    id: String,
}

/// Streams the build output and returns the image ID.
async fn show_progress(mut lines: LineStream, quiet: bool) -> Result<String, Failure> {
    let mut id = None;
    while let Some(message) = lines.next::<ProgressMessage>().await? {
        if let Some(error) = message.failure() {
            let code = message.error_detail.and_then(|detail| detail.code);
            let code = code.and_then(|code| u8::try_from(code).ok()).filter(|code| *code != 0);
            let error = MessageError(error);
            return Err(Failure::new(code.unwrap_or(FAILED), error));
        }
        if let Some(Ok(image)) = message.aux.as_ref().map(BuiltImage::deserialize) {
            id = Some(image.id);
        }
        if !quiet {
            let status = message.status.map(|status| match message.id {
                Some(id) => escape_as_single_line(&format!("{id}: {status}")),
                None => escape_as_single_line(&status),
            });
            write_stderr_raw(&message.stream.or(status).unwrap_or_default())?;
        }
    }
    id.ok_or_else(|| Failure::new(FAILED, anyhow::Error::msg("the engine returned no image")))
}

/// Returns the local build context and the Dockerfile's path within it.
fn local_build_context(args: &BuildArgs, inline: Option<String>) -> anyhow::Result<(ContextSource, String)> {
    if args.context.as_os_str() == "-" {
        return read_build_context(Box::new(io::stdin()), args);
    }

    let directory = &args.context;
    let root = fs::canonicalize(directory).with_context(|| directory.display().to_string())?;

    // `external_text` has the text of a Dockerfile that is not in the context.
    let (external_text, name) = match &args.file {
        _ if inline.is_some() => (inline, EXTERNAL_DOCKERFILE_NAME.to_owned()),
        None => (None, "Dockerfile".to_owned()),
        Some(file) if file.as_os_str() == "-" => {
            let mut text = Vec::new();
            io::stdin().take(MAX_DOCKERFILE_BYTES as u64).read_to_end(&mut text)?;
            (Some(decode_lossy(&text)), EXTERNAL_DOCKERFILE_NAME.to_owned())
        }
        Some(file) => {
            let path = fs::canonicalize(file).or_else(|_| fs::canonicalize(root.join(file)));
            let path = path.with_context(|| file.display().to_string())?;
            match path.strip_prefix(&root) {
                Ok(relative) => (None, relative.to_string_lossy().into_owned()),
                Err(_) => (
                    Some(decode_lossy(&fs::read(&path)?)),
                    EXTERNAL_DOCKERFILE_NAME.to_owned(),
                ),
            }
        }
    };

    if external_text.is_none() && !root.join(&name).is_file() {
        anyhow::bail!("{}: there is no such file", root.join(&name).display());
    }
    let name = if external_text.is_none() {
        listed_spelling(&root, name)
    } else {
        name
    };

    // As in Docker, a Dockerfile's own ignore file replaces that of the context.
    let own_ignore_file = root.join(format!("{name}.dockerignore"));
    let ignore_file = if own_ignore_file.exists() {
        own_ignore_file
    } else {
        root.join(".dockerignore")
    };
    let files = ContextSource::Directory {
        excluded: excluded_paths(&root, &ignore_file, &name)?,
        path: root,
        dockerfile: external_text,
    };
    Ok((files, name))
}

/// The name under which `directory` lists an existing file, and so its name in the archive. A file system that ignores
/// case also finds `dockerfile` as `Dockerfile`, but the engine would not.
fn listed_spelling(directory: &Path, name: String) -> String {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut spellings = Vec::from_iter(names.filter(|listed| listed.eq_ignore_ascii_case(&name)));
    if spellings.contains(&name) {
        return name;
    }
    spellings.pop().unwrap_or(name)
}

/// The paths in a directory that a `.dockerignore` file excludes.
fn excluded_paths(directory: &Path, ignored: &Path, dockerfile: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let text = match fs::read(ignored) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        text => text.with_context(|| ignored.display().to_string())?,
    };
    let ignored = IgnoreRules::parse(&decode_lossy(&text)).with_context(|| ignored.display().to_string())?;
    let mut excluded = Vec::new();
    collect_excluded(directory, "", &ignored, dockerfile, LocalSystem::CURRENT, &mut excluded)?;
    Ok(excluded)
}

/// Whether a build context is a URL or Git repository.
fn is_remote(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@") || context.starts_with("github.com/")
}

/// Downloads an archive or a Dockerfile as the build context.
async fn download_build_context(url: &str, args: &BuildArgs) -> anyhow::Result<(ContextSource, String)> {
    let path = url.split(['#', '?']).next().unwrap_or_default();
    let is_file = url.starts_with("http://") || url.starts_with("https://");
    anyhow::ensure!(
        is_file && !path.ends_with(".git"),
        "{url}: a Git repository is not supported as a context: clone it, and build the directory"
    );
    let registries = Registries::new(RegistryOptions::default());
    let file = registries.download(url, MAX_REMOTE_CONTEXT_BYTES).await?;
    let reader = Box::new(file.into_reader());
    let args = args.clone();
    // Use a blocking thread, because reading the download waits on the network.
    berth_futures::spawn_blocking(move || read_build_context(reader, &args)).await?
}

/// Reads a build context that is either an archive or a bare Dockerfile.
fn read_build_context(mut reader: Box<dyn Read + Send>, args: &BuildArgs) -> anyhow::Result<(ContextSource, String)> {
    let mut first = Vec::new();
    (&mut reader).take(SNIFF_BYTES).read_to_end(&mut first)?;
    let is_archive =
        first.get(TAR_MAGIC_RANGE) == Some(b"ustar") || COMPRESSION_MAGICS.iter().any(|magic| first.starts_with(magic));
    let name = args.file.as_ref().map(|file| file.to_string_lossy().into_owned());
    let name = name.unwrap_or_else(|| "Dockerfile".to_owned());
    if is_archive {
        return Ok((ContextSource::Archive(first, reader), name));
    }
    reader.take(MAX_DOCKERFILE_BYTES as u64).read_to_end(&mut first)?;
    Ok((
        ContextSource::DockerfileOnly(decode_lossy(&first)),
        "Dockerfile".to_owned(),
    ))
}

/// Collects the excluded paths. The Dockerfile and `.dockerignore` are always sent, because the engine needs them.
fn collect_excluded(
    directory: &Path,
    relative: &str,
    ignored: &IgnoreRules,
    dockerfile: &str,
    system: LocalSystem,
    excluded: &mut Vec<Vec<u8>>,
) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = format!("{relative}{}", entry.file_name().to_string_lossy());
        let is_needed = path == dockerfile || path == ".dockerignore" || dockerfile.starts_with(&format!("{path}/"));
        let is_directory = entry.file_type()?.is_dir();
        let is_ignored = ignored.excludes(&path) && !(is_directory && ignored.has_negations());
        if (is_ignored || system.is_metadata_file(entry.file_name().as_encoded_bytes())) && !is_needed {
            excluded.push(path.into_bytes());
        } else if is_directory {
            collect_excluded(
                &entry.path(),
                &format!("{path}/"),
                ignored,
                dockerfile,
                system,
                excluded,
            )?;
        }
    }
    Ok(())
}

impl ContextSource {
    fn write(self, contexts: &NamedBuildContexts, writer: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::Directory {
                path,
                excluded,
                dockerfile,
            } => {
                let excluded: Vec<&[u8]> = excluded.iter().map(Vec::as_slice).collect();
                let directory = File::open(path)?;
                pack_directory(directory.into(), b"", PackMode::Everything, &excluded, None, writer)?;
                if let Some(text) = dockerfile {
                    pack_text_file(EXTERNAL_DOCKERFILE_NAME, &text, writer)?;
                }
                contexts.append_to_archive(writer)?;
                end_archive(writer)
            }
            Self::DockerfileOnly(text) => {
                pack_text_file("Dockerfile", &text, writer)?;
                contexts.append_to_archive(writer)?;
                end_archive(writer)
            }
            Self::Archive(first, mut rest) => {
                writer.write_all(&first)?;
                io::copy(&mut rest, writer)?;
                writer.flush()
            }
        }
    }
}

fn build_options(
    args: &BuildArgs,
    dockerfile: String,
    inputs: BTreeMap<String, String>,
) -> anyhow::Result<BuildOptions> {
    let pair = |text: &String| match text.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (text.clone(), std::env::var(text).ok()),
    };
    let labels = args.label.iter().map(|text| {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        (name.to_owned(), value.to_owned())
    });
    let secrets = collect_secrets(&args.secret, inputs)?;
    Ok(BuildOptions {
        dockerfile,
        names: args.tag.clone(),
        arguments: args.build_arg.iter().map(pair).collect_map(),
        labels: labels.collect_map(),
        target: args.target.clone(),
        network: args.network.clone(),
        hosts: args.add_host.clone(),
        no_cache: args.no_cache,
        pull: args.pull,
        platform: args.platform.clone(),
        registries: Some(encode_map_header(&all_credentials())),
        secrets: (!secrets.is_empty()).then(|| encode_map_header(&secrets)),
    })
}

/// Adds the build secrets from `--secret` flags to `secrets`, a map from ID to value.
fn collect_secrets(
    flags: &[String],
    mut secrets: BTreeMap<String, String>,
) -> anyhow::Result<BTreeMap<String, String>> {
    for flag in flags {
        let parts: BTreeMap<&str, &str> = flag.split(',').filter_map(|part| part.split_once('=')).collect_map();
        let part = |names: [&str; 2]| names.iter().find_map(|name| parts.get(name)).copied();
        let id = part(["id", "id"]).with_context(|| format!("--secret {flag}: id=ID is missing"))?;
        let text = match (part(["src", "source"]), part(["env", "env"])) {
            (Some(file), _) => fs::read_to_string(file).with_context(|| format!("--secret {flag}"))?,
            (None, name) => {
                let name = name.unwrap_or(id);
                std::env::var(name).with_context(|| format!("--secret {flag}: {name}"))?
            }
        };
        secrets.insert(id.to_owned(), text);
    }
    let size: usize = secrets.values().map(String::len).sum();
    anyhow::ensure!(
        size <= MAX_SECRETS_BYTES,
        "--secret: {size} bytes are more than {MAX_SECRETS_BYTES}"
    );
    Ok(secrets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_does_not_send_the_files_of_the_finder() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("src")).unwrap();
        for name in [".DS_Store", "src/main", "src/._main"] {
            fs::write(root.path().join(name), "").unwrap();
        }
        let excluded = |system| {
            let (rules, mut paths) = (IgnoreRules::parse("").unwrap(), Vec::new());
            collect_excluded(root.path(), "", &rules, "Dockerfile", system, &mut paths).unwrap();
            paths.sort();
            paths
        };
        assert_eq!(excluded(LocalSystem::MacOs), [&b".DS_Store"[..], b"src/._main"]);
        assert!(excluded(LocalSystem::Linux).is_empty());
    }

    #[test]
    fn the_engine_gets_the_dockerfiles_name_as_it_is_listed() {
        let root = tempfile::tempdir().unwrap();
        let spelling = |name: &str| listed_spelling(root.path(), name.to_owned());
        fs::write(root.path().join("dockerfile"), "").unwrap();
        assert_eq!(spelling("Dockerfile"), "dockerfile");
        assert_eq!(spelling("web/Dockerfile"), "web/Dockerfile");

        // Where case counts, this is a second file.
        if File::create_new(root.path().join("Dockerfile")).is_ok() {
            assert_eq!(spelling("Dockerfile"), "Dockerfile");
            assert_eq!(spelling("dockerfile"), "dockerfile");
        }
    }
}
