//! Service images: pulled concurrently, built sequentially.

use std::collections::BTreeMap;
use std::path::Path;

use berth_compose::{
    BuildConfig, BuildSecret, BuildSecretSource, Project, PullPolicy, SERVICE_CONTEXT_PREFIX, Service,
};
use berth_sdk::{EngineClient, PullOptions};
use berth_wire::docker::ProgressMessage;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::args::{
    BuildArgs, ComposeBuildArgs, ComposePullArgs, ComposePushArgs, ContainerCreationArgs, GlobalFlags, PushArgs,
};
use crate::docker::build::{InlineInputs, build_image};
use crate::docker::containers::now_unix_seconds;
use crate::docker::registry::{credentials_for, parse_reference};
use crate::exit::{FAILED, Failure, Outcome};
use crate::progress::Progress;
use crate::terminal::{eprint_line, print_diagnostic};

/// Maximum concurrent image pulls; the engine limits layer downloads separately.
const MAX_CONCURRENT_PULLS: usize = 8;

/// Capacity of the progress message queue; pulls block when it is full.
const PROGRESS_QUEUE_CAPACITY: usize = 64;

/// `berth compose build`.
pub(super) async fn build(client: &EngineClient, project: &Project, args: &ComposeBuildArgs) -> Outcome {
    let selected = project.with_dependencies(&args.services, true)?;
    let selected = selected.iter().filter_map(|name| project.services.get(name));
    for service in build_order(project, selected) {
        build_one(client, project, service, args).await?;
    }
    Ok(0)
}

/// Orders the services to build so that each comes after those whose images it uses.
fn build_order<'a>(project: &'a Project, services: impl Iterator<Item = &'a Service>) -> Vec<&'a Service> {
    let sources = |service: &Service| -> Vec<&'a Service> {
        let contexts = service.build.iter().flat_map(|build| build.contexts.values());
        let others = contexts.filter_map(|text| project.services.get(text.strip_prefix(SERVICE_CONTEXT_PREFIX)?));
        others.collect()
    };
    let mut remaining: Vec<&Service> = services.collect();
    let mut index = 0;
    while let Some(service) = remaining.get(index) {
        for other in sources(service) {
            if !remaining.iter().any(|known| known.name == other.name) {
                remaining.push(other);
            }
        }
        index += 1;
    }
    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let waits = |service: &&Service| {
            let mut sources = sources(service).into_iter();
            sources.any(|other| remaining.iter().any(|known| known.name == other.name))
        };
        // If the images depend on each other in a cycle, build the first remaining service anyway; that fails
        // if an image it needs is missing.
        let next = remaining.iter().position(|service| !waits(service)).unwrap_or(0);
        ordered.push(remaining.remove(next));
    }
    ordered.retain(|service| service.build.is_some());
    ordered
}

async fn build_one(
    client: &EngineClient,
    project: &Project,
    service: &Service,
    overrides: &ComposeBuildArgs,
) -> Result<(), Failure> {
    let Some(build) = &service.build else {
        return Ok(());
    };
    if !overrides.quiet {
        eprint_line(&format!("Building {}", service.name));
    }
    let mut args = build_args(service, build);
    let context = |(name, text): (&String, &String)| match text.strip_prefix(SERVICE_CONTEXT_PREFIX) {
        Some(other) => {
            let image = project.services.get(other).map_or(other, |other| &other.image);
            format!("{name}=docker-image://{image}")
        }
        None => format!("{name}={text}"),
    };
    args.build_context = build.contexts.iter().map(context).collect();
    args.no_cache |= overrides.no_cache;
    args.pull |= overrides.pull;
    args.quiet = overrides.quiet;
    args.build_arg.extend(overrides.build_arg.iter().cloned());
    let given = InlineInputs {
        dockerfile: build.inline.clone(),
        secrets: build.secrets.iter().filter_map(inline_secret).collect(),
    };
    let built = build_image(client, &args, given).await;
    built.map(drop).map_err(|failure| Failure {
        code: failure.code,
        error: failure
            .error
            .map(|error| error.context(format!("service {}", service.name))),
    })
}

/// The ID and value of a build secret; `None` if its value must be read from a file.
fn inline_secret(secret: &BuildSecret) -> Option<(String, String)> {
    match &secret.text {
        BuildSecretSource::Here(text) => Some((secret.id.clone(), text.clone())),
        BuildSecretSource::File(_) => None,
    }
}

/// Converts a service's `build` section to `berth build` arguments.
fn build_args(service: &Service, build: &BuildConfig) -> BuildArgs {
    let pair = |(name, value): (&String, &String)| format!("{name}={value}");
    let secrets = build.secrets.iter().filter_map(|secret| match &secret.text {
        BuildSecretSource::File(file) => Some(format!("id={},src={file}", secret.id)),
        BuildSecretSource::Here(_) => None,
    });
    BuildArgs {
        context: build.context.clone().into(),
        tag: std::iter::once(&service.image).chain(&build.tags).cloned().collect(),
        file: build
            .dockerfile
            .as_ref()
            .map(|file| Path::new(&build.context).join(file)),
        target: build.target.clone(),
        build_arg: build.arguments.iter().map(pair).collect(),
        label: build.labels.iter().map(pair).collect(),
        secret: secrets.collect(),
        build_context: Vec::new(),
        network: build.network.clone(),
        add_host: build.hosts.clone(),
        no_cache: build.no_cache,
        pull: build.pull,
        cache_from: Vec::new(),
        platform: build.platform.clone().or_else(|| service.platform.clone()),
        iidfile: None,
        rm: None,
        quiet: false,
    }
}

/// `berth compose pull`.
pub(super) async fn pull(client: &EngineClient, project: &Project, args: &ComposePullArgs) -> Outcome {
    let selected = project.with_dependencies(&args.services, !args.include_deps)?;
    let services = selected.iter().filter_map(|name| project.services.get(name));
    // Skip services with a `build` section: their images are not in a registry.
    let services = services.filter(|service| service.build.is_none());
    match pull_all(client, services.collect(), args.quiet).await {
        Err(failure) if args.ignore_pull_failures => {
            print_diagnostic(&failure.error.map(|error| format!("{error:#}")).unwrap_or_default());
            Ok(0)
        }
        pulled => pulled.map(|()| 0),
    }
}

/// Pulls or builds the services' images; `present` holds the IDs of local ones. Returns true if any was
/// pulled or built.
pub(super) async fn pull_or_build(
    client: &EngineClient,
    project: &Project,
    services: &[&Service],
    present: &BTreeMap<String, String>,
    args: &ContainerCreationArgs,
) -> Result<bool, Failure> {
    let mut pulls = Vec::new();
    let mut builds = Vec::new();
    for service in services {
        let is_present = present.contains_key(&service.image);
        let policy = match args.pull.as_deref() {
            Some("always") => PullPolicy::Always,
            Some("never") => PullPolicy::Never,
            Some("missing") => PullPolicy::Missing,
            Some(_) | None => service.pull,
        };
        if service.build.is_some() {
            let needs_build = args.build || policy == PullPolicy::Build || !is_present;
            if needs_build && args.no_build {
                return Err(Failure::usage(format!(
                    "{}: its image is not built, and --no-build is given",
                    service.name
                )));
            }
            if needs_build {
                builds.push(*service);
            }
        } else if should_pull(client, service, policy, is_present).await? {
            pulls.push(*service);
        }
    }
    let any = !pulls.is_empty() || !builds.is_empty();
    pull_all(client, pulls, args.quiet_pull).await?;
    for service in build_order(project, builds.into_iter()) {
        build_one(client, project, service, &ComposeBuildArgs::default()).await?;
    }
    Ok(any)
}

/// Whether the pull policy requires pulling a service's image.
async fn should_pull(
    client: &EngineClient,
    service: &Service,
    policy: PullPolicy,
    is_present: bool,
) -> Result<bool, Failure> {
    Ok(match policy {
        PullPolicy::Always => true,
        PullPolicy::Never => false,
        PullPolicy::Missing | PullPolicy::Build => !is_present,
        PullPolicy::After(_) if !is_present => true,
        PullPolicy::After(seconds) => {
            let image = client.inspect_image(&service.image).await?;
            let tagged = OffsetDateTime::parse(&image.metadata.last_tag_time, &Rfc3339);
            let tagged = tagged.map_or(0, OffsetDateTime::unix_timestamp);
            now_unix_seconds().saturating_sub(tagged) > i64::try_from(seconds).unwrap_or(i64::MAX)
        }
    })
}

/// `berth compose push`: pushes built images that are named in the compose file.
pub(super) async fn push(global: &GlobalFlags, project: &Project, args: &ComposePushArgs) -> Outcome {
    let selected = project.with_dependencies(&args.services, !args.include_deps)?;
    for service in selected.iter().filter_map(|name| project.services.get(name)) {
        let Some(build) = &service.build else { continue };
        if !project.has_explicit_image_name(service) {
            print_diagnostic(&format!(
                "warning: {}: its image has no name in the file, and is not pushed",
                service.name
            ));
            continue;
        }
        for image in std::iter::once(&service.image).chain(&build.tags) {
            let one = PushArgs {
                image: image.clone(),
                all_tags: false,
                quiet: args.quiet,
            };
            match crate::docker::registry::push(global, one).await {
                Err(failure) if args.ignore_push_failures => {
                    let reason = failure.error.map(|error| format!("{error:#}"));
                    print_diagnostic(&format!("{image}: {}", reason.unwrap_or_default()));
                }
                pushed => drop(pushed?),
            }
        }
    }
    Ok(0)
}

async fn pull_all(client: &EngineClient, services: Vec<&Service>, quiet: bool) -> Result<(), Failure> {
    let mut selected: BTreeMap<String, Option<String>> = BTreeMap::new();
    for service in services {
        selected.insert(service.image.clone(), service.platform.clone());
    }
    let mut remaining = selected.into_iter();
    let mut progress = Progress::new(quiet);
    let (sender, mut messages) = mpsc::channel(PROGRESS_QUEUE_CAPACITY);
    let mut pulling: JoinSet<Result<(), Failure>> = JoinSet::new();
    let mut failure = None;
    loop {
        while pulling.len() < MAX_CONCURRENT_PULLS && failure.is_none() {
            let Some((image, platform)) = remaining.next() else {
                break;
            };
            pulling.spawn(pull_one(client.clone(), image, platform, sender.clone()));
        }
        tokio::select! {
            biased;
            Some(message) = messages.recv() => progress.show(&message),
            pulled = pulling.join_next() => match pulled {
                None => break,
                Some(Err(error)) => return Err(error.into()),
                Some(Ok(Err(error))) => drop(failure.get_or_insert(error)),
                Some(Ok(Ok(()))) => {}
            },
        }
    }
    while let Ok(message) = messages.try_recv() {
        progress.show(&message);
    }
    progress.finish();
    failure.map_or(Ok(()), Err)
}

/// Pulls an image and sends its progress messages, tagged with the image name, to the display task.
async fn pull_one(
    client: EngineClient,
    image: String,
    platform: Option<String>,
    progress_tx: mpsc::Sender<ProgressMessage>,
) -> Result<(), Failure> {
    let options = PullOptions {
        credentials: credentials_for(parse_reference(&image)?.registry()),
        reference: image.clone(),
        platform,
        ..PullOptions::default()
    };
    let failed = |error: anyhow::Error| Failure::new(FAILED, error.context(format!("image {image}")));
    let mut messages = client.pull(&options).await.map_err(|error| failed(error.into()))?;
    while let Some(mut message) = messages.next::<ProgressMessage>().await? {
        if let Some(error) = message.error {
            return Err(failed(anyhow::Error::msg(error)));
        }
        message.id = Some(match &message.id {
            Some(id) => format!("{image} {id}"),
            None => image.clone(),
        });
        // Ignore send errors: the progress receiver is dropped once a pull has failed.
        drop(progress_tx.send(message).await);
    }
    Ok(())
}
