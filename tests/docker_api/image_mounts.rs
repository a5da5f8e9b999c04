//! `--mount type=image` on one engine.

use std::fs;
use std::process::Command;

use berth_harness::{CommandOutput, Engine, Scratch, need_root, run, until};

use crate::reference::Daemon;
use crate::userns::{TIMEOUT, run_docker};
use crate::volume_driver_options::mounts_below;
use crate::{TestBench, berth, skip_on_reference};

const SKIP_REASON: &str = "image mounts need Docker 28";

/// Runs Berth's client, since Docker's knows `image-subpath` only from version 28.
fn client(bench: &TestBench, line: &str) -> CommandOutput {
    let line = format!("-H {} {line}", bench.engine.socket_url());
    berth().run(&line.split_whitespace().collect::<Vec<_>>())
}

fn mount(subpath: &str, target: &str) -> String {
    format!("--mount type=image,src=site,image-subpath={subpath},dst={target}")
}

/// Makes the image `site`, with two layers, and returns its ID.
fn commit_site(bench: &TestBench, flags: &[&str]) -> String {
    let script = "set -e; mkdir /site; cd /site; echo one > page; chmod 600 page; busybox rm /bin/wget
        busybox printf '#!/bin/sh\\necho ran' > run; chmod 751 run
        busybox ln -s /site/page /absolute; busybox ln -s ../../../../../../../../../../../proc/version /outside";
    run_docker(bench, "run --name base app", script);
    let id = bench.docker.ok(&[&["commit"], flags, &["base", "site"]].concat());
    run_docker(bench, "rm base", "");
    id
}

#[track_caller]
fn assert_content(bench: &TestBench) {
    let script = "set -e; /srv/run; cat /file /srv/in/page; busybox stat -c '%a %u' /srv/page /srv/run
        touch /srv/cache/new /srv/a/b/new; [ -x /all/bin/sh -a ! -L /all/bin/wget ]
        grep -Ec ' /(srv|file|all) overlay ro,nodev' /proc/mounts";
    assert_eq!(run_docker(bench, "exec web", script), "ran\none\none\n600 0\n751 0\n3");
    assert_eq!(mounts_below(&bench.data_dir()), 0);
}

fn assert_copies_only_out(bench: &TestBench) {
    let out = tempfile::tempdir().unwrap();
    for (source, copy) in [("/file", "file"), ("/srv", "srv/page"), ("/srv/page", "page")] {
        run_docker(bench, &format!("cp web:{source} {}", out.path().display()), "");
        assert_eq!(fs::read_to_string(out.path().join(copy)).unwrap(), "one\n");
    }
    let copied = bench.docker.run(&["cp", out.path().to_str().unwrap(), "web:/srv"]);
    copied.assert_fails("read-only");
}

#[test]
fn files_and_directories_of_an_image_stay_mounted_read_only() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    for flags in [&[][..], &["--userns-range", "1000000+65536", "--privilege-split"]] {
        let mut bench = TestBench::start(flags, |clients| clients.into_iter().next().unwrap());
        let id = commit_site(&bench, &[]);
        let mounts = [
            ("site", "/srv"),
            ("absolute", "/file"),
            ("site/page", "/srv/in/page"),
            ("", "/all"),
        ];
        let mounts = mounts.map(|(subpath, target)| mount(subpath, target)).join(" ");
        let line = format!("run -d --name web {mounts} -v /srv/cache --tmpfs /srv/a/b app sleep 10000");
        client(&bench, &line).ok();
        let copied = bench.docker.run(&["cp", "/etc/passwd", "web:/file"]);
        copied.assert_fails("would replace a mount point");
        assert_content(&bench);
        assert_copies_only_out(&bench);
        let shown = [
            "/Mounts/0/Type",
            "/Mounts/0/Name",
            "/HostConfig/Mounts/0/ImageOptions/Subpath",
        ];
        assert_eq!(
            shown.map(|field| bench.docker.inspect("web", field)),
            ["image", "site", "site"]
        );
        assert_eq!(
            run_docker(&bench, "run --rm --volumes-from web app cat /file", ""),
            "one"
        );

        // The container keeps its image when the name moves on.
        run_docker(&bench, "tag app site", "");
        let directory = bench
            .data_dir()
            .join("containers")
            .join(bench.docker.inspect("web", "/Id"));
        bench.engine.kill();
        // What a kill during the start would have left.
        let leftover = directory.join("image-mounts/0/whole");
        fs::create_dir(&leftover).unwrap();
        run(
            Command::new("mount").args(["-t", "tmpfs", "none"]).arg(leftover),
            TIMEOUT,
        )
        .ok();
        bench.engine.restart();
        assert_content(&bench);
        run_docker(&bench, "kill web", "");
        assert_copies_only_out(&bench);
        bench.docker.run(&["rmi", &id]).assert_fails("being used");
        run_docker(&bench, "image prune -af", "");
        run_docker(&bench, "start web", "");
        assert_content(&bench);
        run_docker(&bench, "rm -fv web", "");
        bench.docker.ok(&["rmi", &id]);
        bench.finish();
    }
}

#[test]
fn subpath_never_leaves_the_image() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = TestBench::new();
    commit_site(&bench, &[]);
    for (flag, error) in [
        (mount("site/../..", "/a"), "relative path within the image"),
        (mount("/site", "/a"), "relative path within the image"),
        (mount("outside", "/a"), "the image has no /outside"),
        (mount("missing", "/a"), "the image has no /missing"),
        ("--mount type=image,dst=/a".to_owned(), "Source must not be empty"),
        ("--mount type=image,src=none,dst=/a".to_owned(), "No such image: none"),
    ] {
        let line = format!("run --pull never {flag} {} app true", mount("site", "/b"));
        client(&bench, &line).assert_fails(error);
    }
    assert_eq!(mounts_below(&bench.data_dir()), 0);
    bench.finish();
}

#[test]
fn copy_without_a_container_or_a_name_goes_away() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    need_root();
    let scratch = Scratch::new();
    let engine = Engine::start(&berth().with_env("BERTH_TEST_COPY_TTL_MS", "300"), &scratch, &[]);
    let bench = TestBench::with_engine(scratch, Daemon::Berth(engine), |clients| {
        clients.into_iter().next().unwrap()
    });
    // Each commit takes the name from the one before.
    let copy = |name: &str| commit_site(&bench, &["-c", &format!("LABEL berth.compose.copy={name}")]);
    let (other, used) = (commit_site(&bench, &[]), copy("used"));
    client(&bench, &format!("create --name web {} app true", mount("site", "/a"))).ok();
    let (unused, named) = (copy("unused"), copy("named"));
    let exists = |id: &str| run_docker(&bench, "images -aq --no-trunc", "").contains(id);
    until("the removal of the unused copy", TIMEOUT, || {
        (!exists(&unused)).then_some(())
    });
    assert!(exists(&used));
    run_docker(&bench, "rm web", "");
    until("the removal of the last copy", TIMEOUT, || {
        (!exists(&used)).then_some(())
    });
    assert!(exists(&other) && exists(&named));
    bench.finish();
}
