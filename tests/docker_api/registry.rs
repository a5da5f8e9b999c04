//! Images from registries and to them, by the stock clients and by `berth` itself.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{
    Berth, DockerCli, Finished, Gate, Process, Registry, Rules, Scratch, rounds, run, until,
};

use crate::{Bench, berth, skipped, with_each_client};

/// Longest a command with a transfer may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs `berth` on an engine, with a home of its own.
pub(crate) fn own(bench: &Bench, arguments: &[&str]) -> Finished {
    let mut command = berth().command(arguments);
    let home = bench.scratch.join("home");
    let command = command.env("HOME", home).env("BERTH_HOST", bench.engine.host());
    run(command.stdin(Stdio::null()), PATIENCE)
}

/// The image `app` under a name of a registry.
fn named(bench: &Bench, registry: &str, name: &str) -> String {
    let full = format!("{registry}/{name}");
    bench.docker.ok(&["tag", "app", &full]);
    full
}

fn id(docker: &DockerCli, image: &str) -> String {
    docker.ok(&["image", "inspect", "--format", "{{.Id}}", image])
}

/// Takes an image away, with all that only it has.
fn forget(docker: &DockerCli, image: &str) {
    docker.ok(&["rmi", "-f", "app", image]);
}

#[test]
fn an_image_goes_and_comes_back() {
    if skipped("dockerd makes another manifest") {
        return;
    }
    with_each_client(&[], |bench| {
        let registry = Registry::start(&bench.scratch);
        let name = named(bench, &registry.address().to_string(), "team/app:1");
        let docker = &bench.docker;
        let before = id(docker, &name);
        let pushed = docker.ok(&["push", &name]);
        assert!(pushed.contains("Pushed"), "{pushed}");
        let digest = pushed
            .lines()
            .find_map(|line| line.split("digest: ").nth(1)?.split(' ').next());
        let digest = digest.unwrap();
        assert!(docker.ok(&["push", &name]).contains("Layer already exists"));
        let by_digest = format!("{}@{digest}", name.trim_end_matches(":1"));
        assert!(docker.ok(&["images", "--digests"]).contains(digest));
        forget(docker, &name);
        let pulled = docker.ok(&["pull", &name]);
        assert!(
            pulled.contains(&format!("Status: Downloaded newer image for {name}")),
            "{pulled}"
        );
        assert_eq!(id(docker, &name), before);
        assert!(
            docker
                .ok(&["pull", &name])
                .contains("Status: Image is up to date for")
        );
        assert_eq!(
            docker.ok(&["run", "--rm", &name, "cat", "/www/index.html"]),
            "hello from the container"
        );
        docker.ok(&["rmi", &name]);
        // `run` fetches what is missing, by a digest too.
        assert_eq!(docker.ok(&["run", "--rm", &by_digest, "echo", "here"]), "here");
        docker.ok(&["rmi", &by_digest]);
        docker
            .run(&["pull", &format!("{name}9")])
            .refused("manifest unknown");
        for tag in ["2", "3"] {
            docker.ok(&["pull", &name]);
            docker.ok(&["tag", &name, &format!("{}:{tag}", name.trim_end_matches(":1"))]);
        }
        let all = docker.ok(&["push", "--all-tags", name.trim_end_matches(":1")]);
        assert_eq!(all.matches("digest: ").count(), 3, "{all}");
        forget(docker, &id(docker, &name));
        docker.ok(&["pull", "--all-tags", name.trim_end_matches(":1")]);
        assert_eq!(
            docker
                .ok(&["images", "-q", name.trim_end_matches(":1")])
                .lines()
                .count(),
            3
        );
        docker.ok(&["rmi", "-f", &id(docker, &name)]);
    });
}

#[test]
fn berth_itself_pulls_pushes_and_runs_what_is_missing() {
    if skipped("it is about berth's own commands") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let name = named(&bench, &registry.address().to_string(), "app:1");
    assert_eq!(own(&bench, &["push", &name]).ok(), name);
    forget(&bench.docker, &name);
    own(&bench, &["run", "--pull", "never", &name, "true"]).refused("No such image");
    let ran = own(&bench, &["run", "--rm", &name, "echo", "here"]);
    assert_eq!(ran.ok(), "here");
    assert!(ran.stderr.contains("Unable to find image"), "{}", ran.stderr);
    let pulled = own(&bench, &["pull", &name]);
    assert_eq!(pulled.ok(), name);
    assert!(pulled.stderr.contains("Image is up to date"), "{}", pulled.stderr);
    assert!(own(&bench, &["history", &name]).ok().contains("Imported from -"));
    own(&bench, &["pull", "--platform", "linux/s390x", &name]).refused("is not that of this machine");
    own(&bench, &["pull", "127.0.0.1:1/nobody"]).refused("connection refused");
    drop(registry);
    bench.finish();
}

#[test]
fn layers_of_a_loaded_image_are_taken_from_where_its_tags_say() {
    if skipped("docker remembers where layers came from") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let host = registry.address().to_string();
    let docker = &bench.docker;
    let one = named(&bench, &host, "one/app:1");
    docker.ok(&["push", &one]);
    let saved = bench.scratch.join("saved.tar").to_string_lossy().into_owned();
    docker.ok(&["save", "-o", &saved, &one]);
    forget(docker, &one);
    docker.ok(&["load", "-i", &saved]);
    let two = format!("{host}/two/app:1");
    docker.ok(&["tag", &one, &two]);
    let pushed = docker.ok(&["push", &two]);
    assert!(pushed.contains("Mounted from another repository"), "{pushed}");
    drop(registry);
    bench.finish();
}

#[test]
fn one_token_for_each_thing_that_is_done() {
    if skipped("docker asks for other tokens") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let rules = Rules {
        token: Some(None),
        ..Rules::default()
    };
    let gate = Gate::open(registry.address(), rules);
    let host = gate.address().to_string();
    let pushed = |name: &str| {
        bench.docker.ok(&["push", &named(&bench, &host, name)]);
        let asked = gate.requests().into_iter();
        asked.filter(|line| line.contains(" /token")).count()
    };
    assert_eq!(pushed("one/app:1"), 1);
    // To take the layer from the other repository is another thing; to go on here is not.
    assert_eq!(pushed("two/app:1"), 2);
    drop(registry);
    bench.finish();
}

#[test]
fn registries_that_want_to_know_who_asks() {
    if skipped("dockerd keeps other words for it") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let user = ("me".to_owned(), "a?b:c>d".to_owned());
    let private = Rules {
        token: Some(Some(user)),
        redirects: true,
        ..Rules::default()
    };
    let gate = Gate::open(registry.address(), private);
    let host = gate.address().to_string();
    let name = named(&bench, &host, "app:1");
    own(&bench, &["push", &name]).refused("incorrect username or password");
    let login = |password: &str| {
        let mut command = berth().command(&["login", "-u", "me", "--password-stdin", &host]);
        let file = bench.scratch.join("password");
        std::fs::write(&file, format!("{password}\n")).unwrap();
        let home = bench.scratch.join("home");
        command.env("HOME", home).env("BERTH_HOST", bench.engine.host());
        command.stdin(std::fs::File::open(file).unwrap());
        run(&mut command, PATIENCE)
    };
    login("wrong").refused("incorrect username or password");
    assert_eq!(login("a?b:c>d").ok(), "Login Succeeded");
    own(&bench, &["push", &name]).ok();
    forget(&bench.docker, &name);
    own(&bench, &["pull", &name]).ok();
    // What was said to the gate went nowhere else, neither with what was brought nor with what was fetched.
    let asked = gate.requests();
    for elsewhere in ["PUT /elsewhere/", "GET /elsewhere/"] {
        assert!(asked.iter().any(|line| line.starts_with(elsewhere)), "{asked:?}");
    }
    // docker's client takes the same login.
    let docker_config = bench.scratch.join("home/.docker");
    let mut command = bench.docker.command(&["pull", &name]);
    forget_quietly(&bench.docker, &name);
    run(command.env("DOCKER_CONFIG", &docker_config), PATIENCE).ok();
    assert_eq!(
        own(&bench, &["logout", &host]).ok(),
        format!("Removing login credentials for {host}")
    );
    forget_quietly(&bench.docker, &name);
    own(&bench, &["pull", &name]).refused("pull access denied for");
    gate.change(Rules {
        refuses: Some((429, "You have reached your pull rate limit.".to_owned())),
        ..Rules::default()
    });
    own(&bench, &["pull", &name])
        .refused("You have reached your pull rate limit. (who is logged in may pull more");
    drop(registry);
    bench.finish();
}

fn forget_quietly(docker: &DockerCli, image: &str) {
    docker.run(&["rmi", "-f", image]);
}

/// A Berth with an `/etc` of its own, in which a name stands for this host: it is verified as any other.
fn with_name(scratch: &Scratch, name: &str) -> Berth {
    use std::os::unix::fs::PermissionsExt as _;
    let (etc, program) = (scratch.join("etc"), scratch.join("berth-with-etc"));
    run(Command::new("cp").arg("-a").arg("/etc").arg(&etc), PATIENCE).ok();
    std::fs::write(etc.join("hosts"), format!("127.0.0.1 localhost {name}\n")).unwrap();
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind {} /etc && exec {} \"$@\"' berth \"$@\"\n",
        etc.display(),
        env!("CARGO_BIN_EXE_berth")
    );
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    Berth::new(program)
}

#[test]
fn a_registry_with_an_authority_of_its_own() {
    if skipped("dockerd is not started with hosts of its own") {
        return;
    }
    let scratch = Scratch::new();
    let certs = scratch.join("certs");
    let make = |words: &[&str]| run(&mut berth().command(words), PATIENCE).ok().to_owned();
    let folder = certs.to_string_lossy().into_owned();
    make(&["cert", "ca", "--dir", &folder]);
    make(&["cert", "server", "--dir", &folder, "--hosts", "registry.test"]);
    let tls = format!(", tls: {{certificate: {folder}/server.pem, key: {folder}/server-key.pem}}");
    let registry = Registry::start_with(&scratch, &tls, "");
    let program = with_name(&scratch, "registry.test");
    let engine = crate::reference::Daemon::Berth(berth_harness::Engine::start(&program, &scratch, &[]));
    let bench = Bench::of(scratch, engine, |clients| clients.into_iter().next().unwrap());
    let host = format!("registry.test:{}", registry.address().port());
    let name = named(&bench, &host, "app:1");
    bench.docker.run(&["push", &name]).refused("UnknownIssuer");
    let known = bench.scratch.join("etc/docker/certs.d").join(&host);
    std::fs::create_dir_all(&known).unwrap();
    std::fs::copy(certs.join("ca.pem"), known.join("ca.crt")).unwrap();
    bench.docker.ok(&["push", &name]);
    drop(registry);
    bench.finish();
}

/// Who may only push is not told what the registry has.
#[test]
fn a_push_goes_on_where_questions_are_refused() {
    if skipped("dockerd tries for a minute") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let gate = Gate::open(registry.address(), Rules::default());
    for status in [401, 403, 405, 500] {
        gate.change(Rules {
            hides: Some(status),
            ..Rules::default()
        });
        let name = named(&bench, &gate.address().to_string(), &format!("app:{status}"));
        bench.docker.ok(&["push", &name]);
        bench.docker.ok(&["rmi", &name]);
        bench.docker.ok(&["pull", &name]);
    }
    drop(registry);
    bench.finish();
}

/// Where the layers are, anybody may have them who knows their digests.
#[test]
fn a_registry_with_tls_may_keep_its_layers_without() {
    if skipped("dockerd is not started with hosts of its own") {
        return;
    }
    let scratch = Scratch::new();
    let certs = scratch.join("certs");
    let folder = certs.to_string_lossy().into_owned();
    for words in [
        &["cert", "ca", "--dir", &folder][..],
        &["cert", "server", "--dir", &folder, "--hosts", "registry.test"],
    ] {
        run(&mut berth().command(words), PATIENCE).ok();
    }
    let port = berth_harness::free_port().to_string();
    let blobs = scratch.join("registry");
    std::fs::create_dir_all(&blobs).unwrap();
    let mut files = Command::new("python3");
    files.args(["-m", "http.server", "--bind", "127.0.0.1", &port, "--directory"]);
    let files = Process::start(files.arg(&blobs), &scratch.join("files.log"));
    let tls = format!(", tls: {{certificate: {folder}/server.pem, key: {folder}/server-key.pem}}");
    let elsewhere = format!(
        "middleware: {{storage: [{{name: redirect, options: {{baseurl: 'http://127.0.0.1:{port}/'}}}}]}}"
    );
    let registry = Registry::start_with(&scratch, &tls, &elsewhere);
    let program = with_name(&scratch, "registry.test");
    let host = format!("registry.test:{}", registry.address().port());
    let known = scratch.join("etc/docker/certs.d").join(&host);
    std::fs::create_dir_all(&known).unwrap();
    std::fs::copy(certs.join("ca.pem"), known.join("ca.crt")).unwrap();
    let engine = crate::reference::Daemon::Berth(berth_harness::Engine::start(&program, &scratch, &[]));
    let bench = Bench::of(scratch, engine, |clients| clients.into_iter().next().unwrap());
    let name = named(&bench, &host, "app:1");
    bench.docker.ok(&["push", &name]);
    forget(&bench.docker, &name);
    bench.docker.ok(&["pull", &name]);
    assert_eq!(bench.docker.ok(&["run", "--rm", &name, "echo", "here"]), "here");
    let asked = std::fs::read_to_string(bench.scratch.join("files.log")).unwrap();
    assert!(asked.contains("GET /docker/registry/v2/blobs/"), "{asked}");
    drop((registry, files));
    bench.finish();
}

/// An image that takes a while, behind a gate.
struct Large {
    registry: Registry,
    gate: Gate,
    name: String,
    sum: String,
}

impl Large {
    /// Pushes it, and forgets it here.
    fn new(bench: &Bench) -> Self {
        let registry = Registry::start(&bench.scratch);
        let gate = Gate::open(registry.address(), Rules::default());
        let folder = bench.scratch.join("large");
        std::fs::create_dir_all(&folder).unwrap();
        // What cannot be compressed.
        let noise = folder.join("noise");
        let mut command = Command::new("dd");
        command.args(["if=/dev/urandom", "bs=1M", "count=24"]);
        run(command.arg(format!("of={}", noise.display())), PATIENCE).ok();
        let archive = bench.scratch.join("large.tar");
        let mut command = Command::new("tar");
        run(
            command.arg("-cf").arg(&archive).arg("-C").arg(&folder).arg("."),
            PATIENCE,
        )
        .ok();
        let name = format!("{}/large:1", gate.address());
        bench.docker.ok(&["import", &archive.to_string_lossy(), &name]);
        bench.docker.ok(&["push", &name]);
        bench.docker.ok(&["rmi", &name]);
        Self {
            sum: sum(&noise),
            registry,
            gate,
            name,
        }
    }

    fn breaks(&self, bytes: usize, times: usize) {
        self.gate.change(Rules {
            breaks: Some((bytes, times)),
            ..Rules::default()
        });
        drop(self.gate.requests());
    }

    /// How often a blob was asked for from its middle on.
    fn continued(&self) -> usize {
        let asked = self.gate.requests().into_iter();
        asked.filter(|line| line.contains(" bytes=")).count()
    }

    /// It is there as it was; it goes again.
    fn check(&self, bench: &Bench) {
        let made = bench.docker.ok(&["create", &self.name, "x"]);
        let out = bench.scratch.join("noise");
        bench
            .docker
            .ok(&["cp", &format!("{made}:/noise"), &out.to_string_lossy()]);
        assert_eq!(sum(&out), self.sum);
        bench.docker.ok(&["rm", &made]);
        bench.docker.ok(&["rmi", &self.name]);
    }
}

fn sum(path: &Path) -> String {
    run(Command::new("sha256sum").arg(path), PATIENCE).ok()[..64].to_owned()
}

#[test]
fn a_pull_goes_on_after_broken_connections() {
    if skipped("docker starts over") {
        return;
    }
    let bench = Bench::new();
    let image = Large::new(&bench);
    // The configuration is a blob too.
    image.breaks(5 << 20, 4);
    bench.docker.ok(&["pull", &image.name]);
    assert_eq!(image.continued(), 3);
    image.check(&bench);
    drop(image);
    bench.finish();
}

#[test]
fn a_killed_pull_leaves_no_half_image_and_the_next_one_asks_for_the_rest() {
    if skipped("docker starts over") {
        return;
    }
    let mut bench = Bench::new();
    let mut image = Large::new(&bench);
    let partial = bench.data_dir().join("images/partial");
    for round in 1..=rounds(2, 100) {
        let bytes = (round * 7 % 20 + 2) << 20;
        image.breaks(bytes, usize::MAX);
        let mut pulling = bench.docker.command(&["pull", &image.name]);
        pulling.stdout(Stdio::null()).stderr(Stdio::null());
        let mut pulling = pulling.spawn().unwrap();
        until("a part of the image", PATIENCE, || {
            let files = std::fs::read_dir(&partial).unwrap().flatten();
            let lengths = files.map(|entry| entry.metadata().map_or(0, |found| found.len()));
            lengths.max().filter(|length| *length >= 1 << 20)
        });
        bench.engine.kill();
        drop(pulling.wait());
        image.registry.kill_and_restart();
        bench.engine.restart();
        assert!(!bench.docker.ok(&["images"]).contains("large"));
        image.breaks(0, 0);
        bench.docker.ok(&["pull", &image.name]);
        assert_eq!(image.continued(), 1, "round {round}");
        image.check(&bench);
    }
    drop(image);
    bench.finish();
}

#[test]
fn a_password_without_tokens_and_a_proxy_on_the_way() {
    if skipped("dockerd is not started with a proxy") {
        return;
    }
    let scratch = Scratch::new();
    // htpasswd -nbBC 5 me secret
    let users = scratch.join("users");
    std::fs::write(
        &users,
        "me:$2y$05$tJceSlwo.0Kwr.Bndr3St.i2BCXTlaqKXfZtra3RsSykQ4s7CWkxq\n",
    )
    .unwrap();
    let auth = format!("auth: {{htpasswd: {{realm: here, path: {}}}}}", users.display());
    let registry = Registry::start_with(&scratch, "", &auth);
    let proxy = Gate::open(registry.address(), Rules::default());
    // Nobody knows the host but the proxy.
    let program = with_environment(
        &scratch,
        &format!("http_proxy=http://{0} https_proxy=http://{0}", proxy.address()),
    );
    let flags = ["--insecure-registry", "registry.test"];
    let engine = crate::reference::Daemon::Berth(berth_harness::Engine::start(&program, &scratch, &flags));
    let bench = Bench::of(scratch, engine, |clients| clients.into_iter().next().unwrap());
    let name = named(&bench, "registry.test", "app:1");
    bench
        .docker
        .run(&["push", &name])
        .refused("no basic auth credentials");
    bench
        .docker
        .run(&["login", "-u", "me", "-p", "wrong", "registry.test"])
        .refused("authentication required");
    bench
        .docker
        .ok(&["login", "-u", "me", "-p", "secret", "registry.test"]);
    bench.docker.ok(&["push", &name]);
    forget(&bench.docker, &name);
    bench.docker.ok(&["pull", &name]);
    let asked = proxy.requests();
    assert!(
        asked
            .iter()
            .any(|line| line.starts_with("GET http://registry.test/v2/")),
        "{asked:?}"
    );
    bench.docker.ok(&["logout", "registry.test"]);
    drop(registry);
    bench.finish();
}

/// A Berth with more variables.
fn with_environment(scratch: &Scratch, variables: &str) -> Berth {
    use std::os::unix::fs::PermissionsExt as _;
    let program = scratch.join("berth-with-environment");
    let script = format!(
        "#!/bin/sh\nexec env {variables} {} \"$@\"\n",
        env!("CARGO_BIN_EXE_berth")
    );
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    Berth::new(program)
}
