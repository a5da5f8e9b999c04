//! Translates the options of BuildKit's `dockerfile.v0` frontend into an engine build request.

use std::collections::BTreeMap;

use berth_engine::{BuildRequest, IgnoreRules, is_host_platform};
use berth_wire::build_context::NamedContext;
use berth_wire::docker::{HostConfig, Ulimit};
use berth_wire::oci::host_architecture;
use berth_wire::text::decode_lossy;

use berth_grpc::{Code, Status};

/// The only supported frontend, implemented by the engine's own Dockerfile parser.
pub(crate) const DOCKERFILE_FRONTEND: &str = "dockerfile.v0";

/// URL prefix of a build context that the client uploads as an archive through its session.
const UPLOAD_URL_PREFIX: &str = "http://buildkit-session/";

/// Prefix of a named context that is a directory on the client.
const LOCAL_CONTEXT_PREFIX: &str = "local:";

/// Prefix of a named context that is the result of another build.
const BUILD_INPUT_CONTEXT_PREFIX: &str = "input:";

const DEFAULT_DOCKERFILE: &str = "Dockerfile";

/// A build request and the sources of its contexts.
#[derive(Debug, Default)]
pub(crate) struct BuildSpec {
    pub(crate) request: BuildRequest,
    /// The name under which to fetch the build context, if the client uploads it as an archive.
    pub(crate) upload: Option<String>,
    /// The client-side directory of each additional build context (`--build-context`), keyed by the context's index.
    pub(crate) context_dirs: BTreeMap<String, String>,
    /// Session ID by directory name, for directories served by a session other than the build's own.
    pub(crate) sessions: BTreeMap<String, String>,
}

/// Prefix of the frontend option that says which client session serves a local directory. Used when several
/// builds share the directory.
const LOCAL_SESSION_PREFIX: &str = "local-sessionid:";

fn unsupported_feature_error(feature: &str) -> Status {
    Status::new(
        Code::Unimplemented,
        format!("{feature} is not supported by this engine"),
    )
}

fn invalid_value_error(name: &str, value: &str) -> Status {
    Status::new(Code::InvalidArgument, format!("{name}: {value} is not a valid value"))
}

/// Parses the frontend options for an image tagged `names`. An unknown option is rejected by name. `inputs`
/// holds the IDs of images that other builds produced for this one.
pub(crate) fn parse_options(
    options: &BTreeMap<String, String>,
    names: &[String],
    inputs: &BTreeMap<String, String>,
) -> Result<BuildSpec, Status> {
    let mut spec = BuildSpec::default();
    spec.request.names = names.to_vec();
    DEFAULT_DOCKERFILE.clone_into(&mut spec.request.dockerfile);

    for (name, value) in options {
        if let Some(argument) = name.strip_prefix("build-arg:") {
            add_build_arg(&mut spec.request, argument, value)?;
        } else if let Some(label) = name.strip_prefix("label:") {
            spec.request.labels.insert(label.to_owned(), value.clone());
        } else if let Some(context) = name.strip_prefix("context:") {
            add_named_context(&mut spec, context, value, inputs)?;
        } else if let Some(directory) = name.strip_prefix(LOCAL_SESSION_PREFIX) {
            spec.sessions.insert(directory.to_owned(), value.clone());
        } else {
            apply_option(&mut spec, name, value)?;
        }
    }
    Ok(spec)
}

/// Applies, ignores or rejects an option other than a build argument, a label, a named context or a session.
fn apply_option(spec: &mut BuildSpec, name: &str, value: &str) -> Result<(), Status> {
    let request = &mut spec.request;
    match name {
        "filename" => value.clone_into(&mut request.dockerfile),
        "target" => value.clone_into(&mut request.target),
        "no-cache" if value.is_empty() => request.no_cache = true,
        "image-resolve-mode" => request.pull = value == "pull",
        "force-network-mode" => value.clone_into(&mut request.host_config.network_mode),
        "cgroup-parent" => value.clone_into(&mut request.host_config.cgroup_parent),
        "shm-size" => request.host_config.shm_size = value.parse().map_err(|_| invalid_value_error(name, value))?,
        "add-hosts" => request.host_config.extra_hosts = Some(parse_extra_hosts(value)),
        "ulimit" => add_ulimits(&mut request.host_config, value)?,
        "platform" => check_platform(value)?,
        "context" => {
            let upload = value.strip_prefix(UPLOAD_URL_PREFIX);
            let upload = upload.ok_or_else(|| unsupported_feature_error("a remote build context"))?;
            spec.upload = Some(upload.to_owned());
        }

        // Ignore these frontend options: cache imports only speed up a build, and the others are metadata.
        "cache-from" | "cache-imports" | "dockerfilekey" | "contextkey" | "frontend.caps" => {}
        name if ["vcs:", "sharedkey:", "input-metadata:"]
            .iter()
            .any(|known| name.starts_with(known)) => {}

        "no-cache" => return Err(unsupported_feature_error("--no-cache-filter")),
        "requestid" => return Err(unsupported_feature_error(&format!("the request {value}"))),
        name if name.starts_with("attest:") => {
            return Err(unsupported_feature_error("--attest, --provenance and --sbom"));
        }
        name => return Err(unsupported_feature_error(&format!("the option {name}"))),
    }
    Ok(())
}

/// Adds an additional build context, unless it is for another platform. A directory of the client gets the next number,
/// under which the build context archive holds its files.
fn add_named_context(
    spec: &mut BuildSpec,
    name: &str,
    value: &str,
    inputs: &BTreeMap<String, String>,
) -> Result<(), Status> {
    let number = spec.context_dirs.len().to_string();
    let Some((name, source)) = parse_named_context(name, value, &number, inputs)? else {
        return Ok(());
    };

    if let (NamedContext::Folder(_), Some(directory)) = (&source, value.strip_prefix(LOCAL_CONTEXT_PREFIX)) {
        spec.context_dirs.insert(number, directory.to_owned());
    }
    spec.request.contexts.insert(name, source);
    Ok(())
}

/// Parses an additional build context (`--build-context`) and strips any `::PLATFORM` suffix from its name.
/// Returns `None` if it is for another platform.
fn parse_named_context(
    name: &str,
    value: &str,
    directory: &str,
    inputs: &BTreeMap<String, String>,
) -> Result<Option<(String, NamedContext)>, Status> {
    let (name, platform) = name.split_once("::").unwrap_or((name, ""));
    if check_platform(platform).is_err() {
        return Ok(None);
    }

    let source = if let Some(image) = value.strip_prefix("docker-image://") {
        NamedContext::Image(image.to_owned())
    } else if let Some(image) = value
        .strip_prefix(BUILD_INPUT_CONTEXT_PREFIX)
        .and_then(|input| inputs.get(input))
    {
        NamedContext::Image(image.clone())
    } else if value.starts_with(LOCAL_CONTEXT_PREFIX) {
        NamedContext::Folder(directory.to_owned())
    } else {
        return Err(unsupported_feature_error(&format!(
            "an additional context that is neither a directory nor an image ({name}={value})"
        )));
    };
    Ok(Some((name.to_owned(), source)))
}

/// Adds a build argument, unless it configures BuildKit itself rather than the Dockerfile.
fn add_build_arg(request: &mut BuildRequest, name: &str, value: &str) -> Result<(), Status> {
    match name {
        "BUILDKIT_SYNTAX" => return Err(unsupported_feature_error(&format!("the frontend {value}"))),
        "BUILDKIT_INLINE_CACHE" | "BUILDKIT_MULTI_PLATFORM" | "BUILDKIT_CONTEXT_KEEP_GIT_DIR" => {}
        name => drop(request.arguments.insert(name.to_owned(), Some(value.to_owned()))),
    }
    Ok(())
}

/// Converts comma-separated `name=address` pairs to the engine's `name:address` format.
fn parse_extra_hosts(text: &str) -> Vec<String> {
    let hosts = text.split(',').filter(|host| !host.is_empty());
    hosts.map(|host| host.trim_matches('"').replacen('=', ":", 1)).collect()
}

/// Parses comma-separated ulimits of the form `name=soft:hard`.
fn add_ulimits(config: &mut HostConfig, text: &str) -> Result<(), Status> {
    let limits = text.split(',').map(|limit| {
        let (name, values) = limit.split_once('=')?;
        let (soft, hard) = values.split_once(':').unwrap_or((values, values));
        Some(Ulimit {
            name: name.to_owned(),
            soft: soft.parse().ok()?,
            hard: hard.parse().ok()?,
        })
    });
    let limits: Option<Vec<_>> = limits.collect();
    config.ulimits = Some(limits.ok_or_else(|| invalid_value_error("ulimit", text))?);
    Ok(())
}

/// Rejects any platform other than the host's.
fn check_platform(platform: &str) -> Result<(), Status> {
    if is_host_platform(platform) {
        return Ok(());
    }
    let architecture = host_architecture();
    let reason = format!("only linux/{architecture} can be built here, not {platform}");
    Err(Status::new(Code::InvalidArgument, reason))
}

/// Parses a `.dockerignore` into the exclude patterns that clients expect. `name` is the file name, for errors.
pub(crate) fn parse_dockerignore(name: &str, text: &[u8]) -> Result<Vec<String>, Status> {
    let text = decode_lossy(text);
    IgnoreRules::parse(&text).map_err(|error| Status::new(Code::InvalidArgument, format!("{name}: {error}")))?;
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    Ok(lines.filter_map(|line| normalize_pattern(line.trim())).collect())
}

fn normalize_pattern(line: &str) -> Option<String> {
    let (sign, path) = match line.strip_prefix('!') {
        Some(path) => ("!", path.trim()),
        None => ("", line),
    };
    if path.is_empty() {
        return None;
    }
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    // An empty path means the context root.
    let path = if parts.is_empty() {
        ".".to_owned()
    } else {
        parts.join("/")
    };
    Some(format!("{sign}{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &[(&str, &str)]) -> Result<BuildSpec, Status> {
        let options = options.iter();
        parse_options(
            &options
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            &["name".to_owned()],
            &[("0-base".to_owned(), "sha256:abc".to_owned())].into(),
        )
    }

    #[test]
    fn parses_build_options() {
        let read = parse(&[
            ("add-hosts", "a=10.0.0.1,b=::1"),
            ("build-arg:BUILDKIT_INLINE_CACHE", "1"),
            ("build-arg:V", "2"),
            ("context", "http://buildkit-session/abc"),
            ("context:image", "docker-image://alpine"),
            ("context:made", "input:0-base"),
            ("input-metadata:0-base", "{}"),
            ("context:other::plan9/mips", "docker-image://alpine"),
            ("context:src", "local:src"),
            ("local-sessionid:src", "abc"),
            ("sharedkey:localdir:src", "src"),
            ("filename", "other"),
            ("image-resolve-mode", "pull"),
            ("label:l", "x"),
            ("no-cache", ""),
            ("ulimit", "nofile=10:20,core=0"),
        ]);
        let BuildSpec {
            request,
            upload,
            context_dirs,
            sessions,
        } = read.unwrap();
        assert_eq!(context_dirs, [("0".to_owned(), "src".to_owned())].into());
        assert_eq!(sessions, [("src".to_owned(), "abc".to_owned())].into());
        let names: Vec<&str> = request.contexts.keys().map(String::as_str).collect();
        assert_eq!(names, ["image", "made", "src"]);
        let made = NamedContext::Image("sha256:abc".to_owned());
        assert_eq!(request.contexts["made"], made);
        assert_eq!(upload.as_deref(), Some("abc"));
        assert_eq!(request.names, ["name"]);
        assert!(request.pull && request.no_cache && request.dockerfile == "other");
        assert_eq!(request.arguments, [("V".to_owned(), Some("2".to_owned()))].into());
        let hosts = request.host_config.extra_hosts.unwrap();
        assert_eq!(hosts, ["a:10.0.0.1", "b:::1"]);
        let limits = request.host_config.ulimits.unwrap();
        let limits = limits.iter().map(|limit| (limit.name.as_str(), limit.soft, limit.hard));
        assert_eq!(Vec::from_iter(limits), [("nofile", 10, 20), ("core", 0, 0)]);
    }

    #[test]
    fn error_names_the_unsupported_option() {
        for (name, value, expected) in [
            ("context", "https://host/x.git", "a remote build context"),
            (
                "context:app",
                "input:0",
                "neither a directory nor an image (app=input:0)",
            ),
            (
                "build-arg:BUILDKIT_SYNTAX",
                "some/frontend",
                "the frontend some/frontend",
            ),
            ("platform", "plan9/mips", "not plan9/mips"),
            ("something", "1", "the option something"),
        ] {
            let error = parse(&[(name, value)]).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }

    #[test]
    fn normalizes_dockerignore_patterns() {
        let text = b"# none\n\n/a/../b/\n  !c/./d\n.\n**/*.o\n";
        let read = parse_dockerignore(".dockerignore", text).unwrap();
        assert_eq!(read, ["b", "!c/d", ".", "**/*.o"]);
        let error = parse_dockerignore("a.dockerignore", b"a\n[secret.txt").unwrap_err();
        let expected = r#"a.dockerignore: line 2: "[secret.txt" is not a valid pattern"#;
        assert!(error.message().starts_with(expected), "{error}");
    }
}
