//! Service images: pulled concurrently, built sequentially.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use berth_compose::{
    BuildConfig, BuildSecret, BuildSecretSource, Project, PullPolicy, SERVICE_CONTEXT_PREFIX, Service, names,
};
use berth_futures::boxed;
use berth_sdk::{EngineClient, PullOptions};
use berth_upgrade::build_digests::EarlierDigest;
use berth_wire::clock::Timestamp;
use berth_wire::docker::{ImageInspect, ProgressMessage};
use berth_wire::labels::COMPOSE_BUILT_FOR_LABEL;
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::MessageError;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::state::{Images, ProjectState, inspect_all};
use crate::args::{
    BuildArgs, ComposeBuildArgs, ComposePullArgs, ComposePushArgs, ContainerCreationArgs, GlobalFlags, PushArgs,
};
use crate::commands::docker::build::{DigestForm, InlineInputs, build_digest, build_image};
use crate::commands::docker::registry::{credentials_for, parse_reference};
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{FAILED, Failure, Outcome, error_message};
use crate::plumbing::progress::Progress;
use crate::plumbing::terminal::{eprint_line, print_diagnostic, print_line};

/// Maximum concurrent image pulls; the engine limits layer downloads separately.
const MAX_CONCURRENT_PULLS: usize = 8;

/// Capacity of the progress message queue; pulls block when it is full.
const PROGRESS_QUEUE_CAPACITY: usize = 64;

/// The digests of builds with a local context, by service.
type Digests = BTreeMap<String, String>;

/// `berth compose build`. A stack's image gets the digest of what the files say, so that `up` keeps it even if it was
/// built with `--build-arg`.
pub(super) async fn build(
    client: &EngineClient,
    project: &Project,
    args: &ComposeBuildArgs,
    is_stack: bool,
) -> Outcome {
    let selected = project.with_dependencies(&args.services, !args.with_dependencies)?;
    let services = build_order(project, selected.iter().filter_map(|name| project.services.get(name)));
    let digests = is_stack.then(|| build_digests(project, &services, DigestForm::Portable));
    build_all(client, project, &services, args, digests.transpose()?.as_ref()).await?;
    Ok(0)
}

/// `services` is in build order, since a digest includes those of the images that the build uses.
fn build_digests(project: &Project, services: &[&Service], form: DigestForm) -> Result<Digests, Failure> {
    let mut digests = Digests::new();
    for service in services {
        let Some(build) = &service.build else { continue };
        let sources = build
            .contexts
            .values()
            .filter_map(|text| digests.get(text.strip_prefix(SERVICE_CONTEXT_PREFIX)?));
        let sources: Vec<&str> = sources.map(String::as_str).collect();
        let digest = build_digest(
            &build_args(project, service, build),
            build.inline.clone(),
            &sources,
            form,
        );
        let digest = digest.map_err(|error| Failure::usage(format!("service {}: {error:#}", service.name)))?;
        digests.extend(digest.map(|digest| (service.name.clone(), digest)));
    }
    Ok(digests)
}

/// The names of the services whose image exists, but was built from other inputs.
fn outdated_builds(
    project: &Project,
    services: &[&Service],
    images: &Images,
    digests: &Digests,
) -> Result<BTreeSet<String>, Failure> {
    let differs = |service: &Service, digests: &Digests| {
        let (Some(image), Some(wanted)) = (images.get(&service.image), digests.get(&service.name)) else {
            return false;
        };
        image.config.labels.get(names::BUILD_DIGEST_LABEL) != Some(wanted)
    };

    let mut outdated = services.to_vec();
    outdated.retain(|service| differs(service, digests));
    for form in EarlierDigest::ALL.map(DigestForm::Earlier) {
        let older = build_digests(project, &build_order(project, outdated.iter().copied()), form)?;
        outdated.retain(|service| differs(service, &older));
    }
    Ok(outdated.iter().map(|service| service.name.clone()).collect())
}

/// Orders the services to build so that each comes after those whose images it uses.
fn build_order<'a>(project: &'a Project, services: impl Iterator<Item = &'a Service>) -> Vec<&'a Service> {
    let used_services = |service: &Service| -> Vec<&'a Service> {
        let contexts = service.build.iter().flat_map(|build| build.contexts.values());
        let others = contexts.filter_map(|text| project.services.get(text.strip_prefix(SERVICE_CONTEXT_PREFIX)?));
        others.collect()
    };

    // The services whose images are used get built too, even if they were not selected.
    let mut remaining: Vec<&Service> = services.collect();
    let mut index = 0;
    while let Some(service) = remaining.get(index) {
        for other in used_services(service) {
            if !remaining.iter().any(|known| known.name == other.name) {
                remaining.push(other);
            }
        }
        index += 1;
    }

    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let waits = |service: &&Service| {
            let mut sources = used_services(service).into_iter();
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

/// Whether two services' builds run the same steps. Their images then differ only in names and labels.
fn has_same_steps(one: &Service, other: &Service) -> bool {
    let steps = |service: &Service| {
        service.build.clone().map(|build| BuildConfig {
            tags: Vec::new(),
            labels: BTreeMap::new(),
            platform: build.platform.clone().or_else(|| service.platform.clone()),
            ..build
        })
    };
    steps(one) == steps(other)
}

/// Builds the images of `services` in their order. `digests` is `None` unless they are for a stack. Returns the
/// images' IDs by their names.
async fn build_all(
    client: &EngineClient,
    project: &Project,
    services: &[&Service],
    overrides: &ComposeBuildArgs,
    digests: Option<&Digests>,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut built_ids = BTreeMap::new();
    for (index, service) in services.iter().enumerate() {
        let Some(build) = &service.build else { continue };
        let mut args = build_args(project, service, build);
        args.no_cache |= overrides.no_cache;
        args.pull |= overrides.pull;
        args.quiet = overrides.quiet;
        args.build_arg.extend(overrides.build_arg.iter().cloned());
        if let Some(digests) = digests {
            args.label.extend(stack_labels(project, service, digests));
        }

        let mut title = format!("Building {}", service.name);
        let mut earlier = services.iter().take(index);
        if let Some(first) = earlier.find(|other| has_same_steps(other, service)) {
            // That build has shown these steps, and has left their results in the cache.
            args.no_cache = false;
            args.pull = false;
            args.quiet = true;
            title = format!("{title} (same as {})", first.name);
        }
        if !overrides.quiet {
            eprint_line(&title);
        }

        let id = build_one(client, service, build, &args).await?;
        built_ids.insert(service.image.clone(), id.clone());
    }
    Ok(built_ids)
}

/// The labels of a stack's image, as `NAME=VALUE`.
fn stack_labels(project: &Project, service: &Service, digests: &Digests) -> Vec<String> {
    let digest = digests.get(&service.name);
    let mut labels = Vec::from_iter(digest.map(|digest| format!("{}={digest}", names::BUILD_DIGEST_LABEL)));

    let mut built_for = format!("{COMPOSE_BUILT_FOR_LABEL}={} {}", project.name, service.image);
    // Services may share an image that the files name, so each must build the same one.
    if !project.has_explicit_image_name(service) {
        built_for = format!("{built_for} {}", service.name);
    }
    labels.push(built_for);
    labels
}

/// Builds a service's image, and returns its ID.
async fn build_one(
    client: &EngineClient,
    service: &Service,
    build: &BuildConfig,
    args: &BuildArgs,
) -> Result<String, Failure> {
    let inputs = InlineInputs {
        dockerfile: build.inline.clone(),
        secrets: build.secrets.iter().filter_map(inline_secret).collect_map(),
    };
    let built = build_image(client, args, inputs).await;
    built.map_err(|failure| Failure {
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
fn build_args(project: &Project, service: &Service, build: &BuildConfig) -> BuildArgs {
    let context = |(name, text): (&String, &String)| match text.strip_prefix(SERVICE_CONTEXT_PREFIX) {
        Some(other) => {
            let image = project.services.get(other).map_or(other, |other| &other.image);
            format!("{name}=docker-image://{image}")
        }
        None => format!("{name}={text}"),
    };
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
        build_context: build.contexts.iter().map(context).collect(),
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
    let mut services = Vec::from_iter(services.filter(|service| service.build.is_none()));
    if args.policy.as_deref() == Some("missing") {
        let present = inspect_all(client, services.iter().map(|service| service.image.clone()).collect()).await?;
        services.retain(|service| !present.contains_key(&service.image));
    }
    match pull_all(client, services, args.quiet).await {
        Err(failure) if args.ignore_pull_failures => {
            print_diagnostic(failure.error.as_ref().map(error_message).unwrap_or_default());
            Ok(0)
        }
        pulled => pulled.map(|()| 0),
    }
}

/// The pulls and builds that some services need before they can run.
pub(super) struct ImageWork<'a> {
    project: &'a Project,
    pulls: Vec<&'a Service>,
    /// In build order.
    builds: Vec<&'a Service>,
    /// `None` for plain containers.
    digests: Option<Digests>,
}

impl<'a> ImageWork<'a> {
    /// The work for plain containers, whose images are built if they are missing or that is asked for.
    pub(super) fn for_containers(
        project: &'a Project,
        selected: &BTreeSet<String>,
        images: &Images,
        args: &ContainerCreationArgs,
    ) -> Result<Self, Failure> {
        let mut pulls = Vec::new();
        let mut builds = Vec::new();
        for service in selected.iter().filter_map(|name| project.services.get(name)) {
            let image = images.get(&service.image);
            let policy = match args.pull.as_deref() {
                Some("always") => PullPolicy::Always,
                Some("never") => PullPolicy::Never,
                Some("missing") => PullPolicy::Missing,
                Some("build") => PullPolicy::Build,
                Some(_) | None => service.pull,
            };

            if service.build.is_none() {
                if should_pull(policy, image) {
                    pulls.push(service);
                }
                continue;
            }

            let needs_build = args.build || policy == PullPolicy::Build || image.is_none();
            if !needs_build {
                continue;
            }
            if args.no_build {
                return Err(Failure::usage(format!(
                    "{}: its image is not built, and --no-build is given",
                    service.name
                )));
            }
            builds.push(service);
        }

        Ok(Self {
            project,
            pulls,
            builds: build_order(project, builds.into_iter()),
            digests: None,
        })
    }

    /// The work for a stack, whose images are also built if their inputs have changed. The build cache cannot decide
    /// that: each host has its own, and a miss would restart services.
    pub(super) fn for_stack(
        project: &'a Project,
        selected: &BTreeSet<String>,
        images: &Images,
        args: &ContainerCreationArgs,
    ) -> Result<Self, Failure> {
        // An image that several services share is built once, and always for the same service.
        let provider = |service: &'a Service| {
            let mut candidates = project.services.values();
            candidates
                .rfind(|other| other.image == service.image && other.build.is_some())
                .unwrap_or(service)
        };
        let providers = selected
            .iter()
            .filter_map(|name| project.services.get(name))
            .map(provider);
        let selected: BTreeSet<String> = providers.map(|service| service.name.clone()).collect();
        let services = || selected.iter().filter_map(|name| project.services.get(name));

        let mut work = Self::for_containers(project, &selected, images, args)?;
        if !args.no_build {
            let mut builds = build_order(project, services());
            let digests = build_digests(project, &builds, DigestForm::Portable)?;
            let outdated = outdated_builds(project, &builds, images, &digests)?;
            builds.retain(|service| {
                let is_asked_for =
                    args.build || args.pull.as_deref() == Some("build") || service.pull == PullPolicy::Build;
                is_asked_for || !images.contains_key(&service.image) || outdated.contains(&service.name)
            });
            work.builds = builds;
            work.digests = Some(digests);
        }

        // The cluster would pull a missing image, and the spec would lack the image's volumes.
        for Service { name, image, .. } in services() {
            if !images.contains_key(image) && !work.provides(image) {
                return Err(Failure::usage(format!(
                    "service {name}: no host has the image {image}, and its pull policy is never"
                )));
            }
        }
        Ok(work)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pulls.is_empty() && self.builds.is_empty()
    }

    /// Whether the work builds or pulls this image.
    pub(super) fn provides(&self, image: &str) -> bool {
        self.builds(image) || self.pulls.iter().any(|service| service.image == image)
    }

    pub(super) fn builds(&self, image: &str) -> bool {
        self.builds.iter().any(|service| service.image == image)
    }

    /// Prints the work, for a dry run.
    pub(super) fn print(&self) -> std::io::Result<()> {
        for (verb, services) in [("pull", &self.pulls), ("build", &self.builds)] {
            for service in services {
                print_line(&format!("{verb} {}", service.name))?;
            }
        }
        Ok(())
    }

    /// Does the work, and updates the images in `state`.
    pub(super) async fn run(
        self,
        client: &EngineClient,
        state: &mut ProjectState,
        args: &ContainerCreationArgs,
    ) -> Result<(), Failure> {
        if self.is_empty() {
            return Ok(());
        }
        pull_all(client, self.pulls, args.quiet_pull).await?;
        let overrides = ComposeBuildArgs {
            quiet: args.quiet_build,
            ..ComposeBuildArgs::default()
        };
        let built_ids = build_all(client, self.project, &self.builds, &overrides, self.digests.as_ref()).await?;
        state.refresh_images(client, self.project).await?;

        // Another command's build may have taken a name since.
        for (name, id) in built_ids {
            if state.images.get(&name).is_none_or(|image| image.id != id) {
                state.images.insert(name.clone(), client.inspect_image(&id).await?);
                state.plain.images.insert(name, id);
            }
        }
        Ok(())
    }
}

/// Whether the pull policy requires pulling an image, which is `None` if it is missing.
fn should_pull(policy: PullPolicy, image: Option<&ImageInspect>) -> bool {
    match policy {
        PullPolicy::Always => true,
        PullPolicy::Never => false,
        PullPolicy::Missing | PullPolicy::Build => image.is_none(),
        PullPolicy::After(seconds) => image.is_none_or(|image| {
            let tagged = image.metadata.last_tag_time.parse();
            let tagged = tagged.map_or(0, Timestamp::as_second);
            now_unix_seconds().saturating_sub(tagged) > i64::try_from(seconds).unwrap_or(i64::MAX)
        }),
    }
}

/// `berth compose push`: pushes built images that are named in the compose file.
pub(super) async fn push(global: &GlobalFlags, project: &Project, args: &ComposePushArgs) -> Outcome {
    let selected = project.with_dependencies(&args.services, !args.include_deps)?;
    for service in selected.iter().filter_map(|name| project.services.get(name)) {
        let Some(build) = &service.build else { continue };
        if !project.has_explicit_image_name(service) {
            print_diagnostic(format!(
                "warning: {}: its image has no name in the file, and is not pushed",
                service.name
            ));
            continue;
        }
        for image in std::iter::once(&service.image).chain(&build.tags) {
            let push_args = PushArgs {
                image: image.clone(),
                all_tags: false,
                quiet: args.quiet,
            };
            match crate::commands::docker::registry::push(global, push_args).await {
                Err(failure) if args.ignore_push_failures => {
                    let reason = failure.error.as_ref().map(error_message);
                    print_diagnostic(message!("{image}: {}", reason));
                }
                pushed => drop(pushed?),
            }
        }
    }
    Ok(0)
}

/// Pulls each image once. After a failure no new pulls start, but running ones finish.
async fn pull_all(client: &EngineClient, services: Vec<&Service>, quiet: bool) -> Result<(), Failure> {
    let mut platform_by_image: BTreeMap<String, Option<String>> = BTreeMap::new();
    for service in services {
        platform_by_image.insert(service.image.clone(), service.platform.clone());
    }

    let mut remaining = platform_by_image.into_iter();
    let mut progress = Progress::new(quiet);
    let (sender, mut messages) = mpsc::channel(PROGRESS_QUEUE_CAPACITY);
    let mut pulling: JoinSet<Result<(), Failure>> = JoinSet::new();
    let mut failure = None;
    loop {
        while pulling.len() < super::parallelism(MAX_CONCURRENT_PULLS) && failure.is_none() {
            let Some((image, platform)) = remaining.next() else {
                break;
            };
            pulling.spawn(boxed(pull_one(client.clone(), image, platform, sender.clone())));
        }

        tokio::select! {
            biased;
            Some(message) = messages.recv() => progress.show(&message),
            pulled = pulling.join_next() => match pulled {
                None => break,
                Some(Err(error)) => return Err(error.into()),
                // Only the first failure is reported.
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
        credentials: credentials_for(parse_reference(&image)?.source().registry()),
        reference: image.clone(),
        platform,
        ..PullOptions::default()
    };
    let failed = |error: anyhow::Error| Failure::new(FAILED, error.context(format!("image {image}")));
    let mut messages = client.pull(&options).await.map_err(|error| failed(error.into()))?;
    while let Some(mut message) = messages.next::<ProgressMessage>().await? {
        if let Some(error) = message.failure() {
            return Err(failed(MessageError(error).into()));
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
