//! Images as clients list, import and build them, and the events of all that.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_harness::{Registry, request, request_unix, run};
use serde_json::Value;

use crate::{Bench, skipped, with_each_client};

/// Longest a program may take.
const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn a_platform_has_many_names() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        // `x86_64` where images say `amd64`.
        let own = format!("linux/{}", std::env::consts::ARCH);
        let ran = docker.ok(&["run", "--rm", "--platform", &own, "app", "echo", "ran"]);
        assert_eq!(ran, "ran");
        let registry = Registry::start(&bench.scratch);
        let name = format!("{}/app:1", registry.address());
        docker.ok(&["tag", "app", &name]);
        docker.ok(&["push", &name]);
        docker.ok(&["pull", "--platform", &own, &name]);
        let folder = bench.scratch.join("platform");
        fs::create_dir_all(&folder).unwrap();
        let text = format!("FROM --platform={own} app\nENV A=1\n");
        fs::write(folder.join("Dockerfile"), text).unwrap();
        let folder = folder.to_string_lossy().into_owned();
        docker.ok(&["build", "--platform", &own, &folder]);
        let wrong = docker.run(&["pull", "--platform", "linux/*", &name]);
        assert_ne!(wrong.code, 0, "{}", wrong.stdout);
    });
}

#[test]
fn a_list_of_one_name_has_no_others() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let registry = Registry::start(&bench.scratch);
        let name = format!("{}/team/app", registry.address());
        docker.ok(&["tag", "app", "other:1"]);
        docker.ok(&["tag", "app", &name]);
        docker.ok(&["push", &name]);
        let listed = |words: &[&str]| {
            let rows = ["images", "--digests", "--format", "{{.Repository}}:{{.Tag}}"];
            let listed = docker.ok(&[&rows, words].concat());
            let names = listed.lines().filter(|name| !name.starts_with("berth/"));
            let mut names: Vec<&str> = names.collect();
            names.sort();
            names.join(" ")
        };
        assert_eq!(listed(&["app"]), "app:latest");
        assert_eq!(listed(&["other"]), "other:1");
        assert_eq!(listed(&[&name]), format!("{name}:latest"));
        assert_eq!(listed(&["ghost"]), "");
        assert_eq!(listed(&[]), format!("{name}:latest app:latest other:1"));
        // Without its names it has the digest of the registry, and counts as dangling.
        for name in ["app", "other:1", &name] {
            docker.ok(&["rmi", name]);
        }
        docker.ok(&["pull", &name]);
        docker.ok(&["tag", &format!("{name}:latest"), "kept"]);
        docker.ok(&["rmi", &format!("{name}:latest")]);
        assert_eq!(listed(&["kept"]), "kept:latest");
    });
}

#[test]
fn images_of_before_a_moment() {
    if skipped("dockerd has this filter since 24") {
        return;
    }
    let bench = Bench::new();
    let listed = |filter: &str| {
        let rows = ["images", "--format", "{{.Repository}}", "--filter", filter, "app"];
        bench.docker.ok(&rows)
    };
    assert_eq!(listed("until=1h"), "");
    assert_eq!(listed("until=0s"), "app");
    bench
        .docker
        .run(&["images", "--filter", "until=soon"])
        .refused("soon");
    bench.finish();
}

#[test]
fn events_of_the_past() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&["tag", "app", "named"]);
        let events = |words: &[&str]| {
            let all = ["events", "--format", "{{.Action}} {{.Actor.Attributes.name}}"];
            docker.ok(&[&all, words].concat())
        };
        // Clients count in whole seconds.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let soon = (now.as_secs() + 1).to_string();
        let past = events(&["--until", &soon]);
        assert!(past.contains("tag named"), "{past}");
        assert_eq!(events(&["--since", "0", "--until", &soon]), past);
        assert_eq!(events(&["--since", &soon, "--until", &soon]), "");
        docker
            .run(&["events", "--since", "1h", "--until", "2h"])
            .refused("cannot be after `until` time");
    });
}

/// Many programs have to send something, and have no login.
#[test]
fn credentials_that_say_nothing_are_none() {
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let name = format!("{}/app", registry.address());
    bench.docker.ok(&["tag", "app", &name]);
    let ask = |method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]| {
        let answer = request_unix(&bench.engine.socket(), method, target, headers, body).unwrap();
        let text = answer.text();
        assert!(
            answer.status == 200 && !text.contains("error"),
            "{target}: {text}"
        );
    };
    for nothing in ["123", "{}", "MTIz", "e30="] {
        let headers = [("X-Registry-Auth", nothing)];
        ask("POST", &format!("/images/{name}/push?tag=latest"), &headers, b"");
        ask(
            "POST",
            &format!("/images/create?fromImage={name}&tag=latest"),
            &headers,
            b"",
        );
        ask("GET", &format!("/distribution/{name}/json"), &headers, b"");
    }
    // Old clients have them in the body.
    for body in ["{}", r#"{"username":"","password":"","email":""}"#] {
        ask(
            "POST",
            &format!("/images/{name}/push?tag=latest"),
            &[],
            body.as_bytes(),
        );
    }
    let archive = bench.scratch.join("context.tar");
    let folder = bench.scratch.join("context");
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("Dockerfile"), "FROM app\nENV A=1\n").unwrap();
    let mut tar = Command::new("tar");
    run(
        tar.arg("-cf").arg(&archive).arg("-C").arg(&folder).arg("."),
        PATIENCE,
    )
    .ok();
    let headers = [
        ("X-Registry-Config", "123"),
        ("Content-Type", "application/x-tar"),
    ];
    ask("POST", "/build", &headers, &fs::read(&archive).unwrap());
    drop(registry);
    bench.finish();
}

/// Serves one file to everybody, and gives its URL.
fn serve(file: &Path) -> String {
    let content = fs::read(file).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let mut head = [0; 4096];
            // A client that goes away wants nothing.
            let _ = socket.read(&mut head);
            let _ = write!(
                socket,
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                content.len()
            );
            let _ = socket.write_all(&content);
        }
    });
    format!("http://{address}/rootfs.tar")
}

#[test]
fn an_import_from_a_server_and_for_another_platform() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let archive = bench.scratch.join("rootfs.tar");
        let url = serve(&archive);
        let said = docker.ok(&["import", &url, "fetched:1"]);
        assert!(
            said.starts_with(&format!("Downloading from {url}")) && said.contains("sha256:"),
            "{said}"
        );
        assert_eq!(docker.ok(&["run", "--rm", "fetched:1", "echo", "ran"]), "ran");
        let inspected = |name: &str| {
            let format = "{{.Os}}/{{.Architecture}} {{.Comment}}";
            docker.ok(&["image", "inspect", "--format", format, name])
        };
        assert!(inspected("fetched:1").ends_with(&format!(" Imported from {url}")));
        docker
            .run(&["import", "http://127.0.0.1:1/nothing.tar"])
            .refused("refused");
        let file = archive.to_string_lossy().into_owned();
        if !bench
            .engine
            .differs("dockerd 20.10 takes the processor of this machine")
        {
            docker.ok(&["import", "--platform", "linux/armhf", &file, "arm"]);
            assert_eq!(inspected("arm"), "linux/arm Imported from -");
        }
        let other = docker.run(&["import", "--platform", "windows/amd64", &file, "windows"]);
        assert_ne!(other.code, 0, "{}", other.stdout);
    });
}

#[test]
fn berth_imports_from_a_server() {
    if skipped("it is about berth's own commands") {
        return;
    }
    let bench = Bench::new();
    let url = serve(&bench.scratch.join("rootfs.tar"));
    let imported = crate::registry::own(&bench, &["import", &url, "fetched:1"]);
    assert!(imported.ok().starts_with("sha256:"), "{}", imported.stdout);
    assert_eq!(
        bench.docker.ok(&["run", "--rm", "fetched:1", "echo", "ran"]),
        "ran"
    );
    bench.finish();
}

/// A pattern of what is in a folder leaves the folder.
#[test]
fn a_folder_whose_files_are_left_out_stays() {
    with_each_client(&[], |bench| {
        let folder = bench.scratch.join("ignored");
        for (name, text) in [
            ("Dockerfile", "FROM app\nCOPY . /all\n"),
            (".dockerignore", "logs/**\ntmp/*\ngone\n"),
            ("logs/today/a", "x"),
            ("tmp/b", "x"),
            ("gone/c", "x"),
        ] {
            let path = folder.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let folder = folder.to_string_lossy().into_owned();
        let docker = &bench.docker;
        docker.ok(&["build", "-t", "ignored", &folder]);
        let find = ["run", "--rm", "ignored", "sh", "-c", "cd /all && find * | sort"];
        assert_eq!(docker.ok(&find), "Dockerfile\nlogs\ntmp");
        if !bench.engine.is_reference() {
            crate::registry::own(bench, &["build", "-t", "ignored", &folder]).ok();
            assert_eq!(docker.ok(&find), "Dockerfile\nlogs\ntmp");
        }
    });
}

#[test]
fn an_index_that_names_no_platform() {
    if skipped("dockerd takes such ones since 23") {
        return;
    }
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let name = format!("{}/team/app", registry.address());
    bench.docker.ok(&["tag", "app", &name]);
    bench.docker.ok(&["push", &name]);
    let kind =
        "application/vnd.docker.distribution.manifest.v2+json, application/vnd.oci.image.manifest.v1+json";
    let target = "/v2/team/app/manifests/latest";
    let manifest = request(registry.address(), "GET", target, &[("Accept", kind)], b"").unwrap();
    let text = manifest.text();
    let media_type = serde_json::from_str::<Value>(&text).unwrap()["mediaType"].clone();
    let digest = bench
        .docker
        .ok(&["image", "inspect", "--format", "{{index .RepoDigests 0}}", &name]);
    let digest = digest.split_once('@').unwrap().1;
    let index_type = "application/vnd.oci.image.index.v1+json";
    let index = serde_json::json!({
        "schemaVersion": 2, "mediaType": index_type,
        "manifests": [{ "mediaType": media_type, "digest": digest, "size": text.len() }],
    });
    let target = "/v2/team/app/manifests/index";
    let headers = [("Content-Type", index_type)];
    let put = request(
        registry.address(),
        "PUT",
        target,
        &headers,
        index.to_string().as_bytes(),
    );
    let put = put.unwrap();
    assert_eq!(put.status, 201, "{}", put.text());
    let name = format!("{name}:index");
    bench.docker.ok(&["pull", &name]);
    assert_eq!(bench.docker.ok(&["run", "--rm", &name, "echo", "ran"]), "ran");
    drop(registry);
    bench.finish();
}
