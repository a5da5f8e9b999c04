//! Listing, importing and building images, and the related events.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_harness::{Registry, request, request_unix, run};
use serde_json::Value;

use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for external commands.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn platform_aliases_are_accepted() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        // Use Rust's name for the CPU architecture, such as `x86_64`, which is an alias of `amd64` in image manifests.
        let platform = format!("linux/{}", std::env::consts::ARCH);
        let ran = docker.ok(&["run", "--rm", "--platform", &platform, "app", "echo", "ran"]);
        assert_eq!(ran, "ran");
        let registry = Registry::start(&bench.scratch);
        let name = format!("{}/app:1", registry.address());
        docker.ok(&["tag", "app", &name]);
        docker.ok(&["push", &name]);
        docker.ok(&["pull", "--platform", &platform, &name]);
        let dir = bench.scratch.join("platform");
        fs::create_dir_all(&dir).unwrap();
        let text = format!("FROM --platform={platform} app\nENV A=1\n");
        fs::write(dir.join("Dockerfile"), text).unwrap();
        let dir = dir.to_string_lossy().into_owned();
        docker.ok(&["build", "--platform", &platform, &dir]);
        let wrong = docker.run(&["pull", "--platform", "linux/*", &name]);
        assert_ne!(wrong.code, 0, "{}", wrong.stdout);
    });
}

#[test]
fn image_list_by_name_omits_other_tags() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let registry = Registry::start(&bench.scratch);
        let name = format!("{}/team/app", registry.address());
        docker.ok(&["tag", "app", "other:1"]);
        docker.ok(&["tag", "app", &name]);
        docker.ok(&["push", &name]);
        let listed = |args: &[&str]| {
            let rows = ["images", "--digests", "--format", "{{.Repository}}:{{.Tag}}"];
            let listed = docker.ok(&[&rows, args].concat());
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
        // An image with no tags keeps its registry digest and counts as dangling.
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
fn image_list_supports_until_filter() {
    if skip_on_reference("dockerd has this filter since 24") {
        return;
    }
    let bench = TestBench::new();
    let listed = |filter: &str| {
        let rows = ["images", "--format", "{{.Repository}}", "--filter", filter, "app"];
        bench.docker.ok(&rows)
    };
    assert_eq!(listed("until=1h"), "");
    assert_eq!(listed("until=0s"), "app");
    bench
        .docker
        .run(&["images", "--filter", "until=soon"])
        .assert_fails("soon");
    bench.finish();
}

#[test]
fn past_events_are_replayed_with_since_and_until() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&["tag", "app", "named"]);
        let events = |args: &[&str]| {
            let all = ["events", "--format", "{{.Action}} {{.Actor.Attributes.name}}"];
            docker.ok(&[&all, args].concat())
        };
        // Round up to the next second, because Docker clients send `--since` and `--until` in whole seconds.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let soon = (now.as_secs() + 1).to_string();
        let past = events(&["--until", &soon]);
        assert!(past.contains("tag named"), "{past}");
        assert_eq!(events(&["--since", "0", "--until", &soon]), past);
        assert_eq!(events(&["--since", &soon, "--until", &soon]), "");
        docker
            .run(&["events", "--since", "1h", "--until", "2h"])
            .assert_fails("cannot be after `until` time");
    });
}

/// Many clients send a placeholder auth header when they have no credentials.
#[test]
fn placeholder_credentials_are_treated_as_anonymous() {
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let name = format!("{}/app", registry.address());
    bench.docker.ok(&["tag", "app", &name]);
    let request_ok = |method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]| {
        let response = request_unix(&bench.engine.socket(), method, target, headers, body).unwrap();
        let text = response.text();
        assert!(response.status == 200 && !text.contains("error"), "{target}: {text}");
    };
    for placeholder in ["123", "{}", "MTIz", "e30="] {
        let headers = [("X-Registry-Auth", placeholder)];
        request_ok("POST", &format!("/images/{name}/push?tag=latest"), &headers, b"");
        request_ok(
            "POST",
            &format!("/images/create?fromImage={name}&tag=latest"),
            &headers,
            b"",
        );
        request_ok("GET", &format!("/distribution/{name}/json"), &headers, b"");
    }
    // Old clients send the credentials in the request body.
    for body in ["{}", r#"{"username":"","password":"","email":""}"#] {
        request_ok("POST", &format!("/images/{name}/push?tag=latest"), &[], body.as_bytes());
    }
    let archive = bench.scratch.join("context.tar");
    let dir = bench.scratch.join("context");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("Dockerfile"), "FROM app\nENV A=1\n").unwrap();
    let mut tar = Command::new("tar");
    run(tar.arg("-cf").arg(&archive).arg("-C").arg(&dir).arg("."), TIMEOUT).ok();
    let headers = [("X-Registry-Config", "123"), ("Content-Type", "application/x-tar")];
    request_ok("POST", "/build", &headers, &fs::read(&archive).unwrap());
    drop(registry);
    bench.finish();
}

/// Serves one file over HTTP and returns its URL.
fn serve_file_over_http(file: &Path) -> String {
    let content = fs::read(file).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let mut request_bytes = [0; 4096];
            // Ignore I/O errors from clients that disconnect.
            let _ = socket.read(&mut request_bytes);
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
fn import_from_url_and_for_another_platform() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let archive = bench.scratch.join("rootfs.tar");
        let url = serve_file_over_http(&archive);
        let output = docker.ok(&["import", &url, "fetched:1"]);
        assert!(
            output.starts_with(&format!("Downloading from {url}")) && output.contains("sha256:"),
            "{output}"
        );
        assert_eq!(docker.ok(&["run", "--rm", "fetched:1", "echo", "ran"]), "ran");
        let inspected = |name: &str| {
            let format = "{{.Os}}/{{.Architecture}} {{.Comment}}";
            docker.ok(&["image", "inspect", "--format", format, name])
        };
        assert!(inspected("fetched:1").ends_with(&format!(" Imported from {url}")));
        docker
            .run(&["import", "http://127.0.0.1:1/nothing.tar"])
            .assert_fails("refused");
        let file = archive.to_string_lossy().into_owned();
        if !bench
            .engine
            .skip_if_reference_differs("dockerd 20.10 uses the host's architecture")
        {
            docker.ok(&["import", "--platform", "linux/armhf", &file, "arm"]);
            assert_eq!(inspected("arm"), "linux/arm Imported from -");
        }
        let other = docker.run(&["import", "--platform", "windows/amd64", &file, "windows"]);
        assert_ne!(other.code, 0, "{}", other.stdout);
    });
}

#[test]
fn berth_cli_imports_from_url() {
    if skip_on_reference("the berth CLI") {
        return;
    }
    let bench = TestBench::new();
    let url = serve_file_over_http(&bench.scratch.join("rootfs.tar"));
    let imported = crate::registry::run_berth(&bench, &["import", &url, "fetched:1"]);
    assert!(imported.ok().starts_with("sha256:"), "{}", imported.stdout);
    assert_eq!(bench.docker.ok(&["run", "--rm", "fetched:1", "echo", "ran"]), "ran");
    bench.finish();
}

/// A `.dockerignore` pattern that matches a directory's contents keeps the directory itself.
#[test]
fn dockerignore_keeps_directory_with_excluded_contents() {
    with_each_client(&[], |bench| {
        let dir = bench.scratch.join("ignored");
        for (name, text) in [
            ("Dockerfile", "FROM app\nCOPY . /all\n"),
            (".dockerignore", "logs/**\ntmp/*\ngone\n"),
            ("logs/today/a", "x"),
            ("tmp/b", "x"),
            ("gone/c", "x"),
        ] {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let dir = dir.to_string_lossy().into_owned();
        let docker = &bench.docker;
        docker.ok(&["build", "-t", "ignored", &dir]);
        let find = ["run", "--rm", "ignored", "sh", "-c", "cd /all && find * | sort"];
        assert_eq!(docker.ok(&find), "Dockerfile\nlogs\ntmp");
        if !bench.engine.is_reference() {
            crate::registry::run_berth(bench, &["build", "-t", "ignored", &dir]).ok();
            assert_eq!(docker.ok(&find), "Dockerfile\nlogs\ntmp");
        }
    });
}

#[test]
fn pulls_image_index_without_platform() {
    if skip_on_reference("dockerd accepts such indexes since version 23") {
        return;
    }
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let name = format!("{}/team/app", registry.address());
    bench.docker.ok(&["tag", "app", &name]);
    bench.docker.ok(&["push", &name]);
    let kind = "application/vnd.docker.distribution.manifest.v2+json, application/vnd.oci.image.manifest.v1+json";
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

#[test]
fn built_in_image_never_comes_from_a_registry() {
    if skip_on_reference("the built-in image") {
        return;
    }
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        assert!(docker.ok(&["pull", "berth/hello"]).contains("up to date"));
        docker.ok(&["rmi", "berth/hello"]);
        assert_eq!(docker.ok(&["images", "-q", "berth/hello"]), "");
        docker.ok(&["create", "--name", "hello", "berth/hello"]);
        docker.ok(&["rm", "hello"]);
        let other = docker.run(&["pull", "berth/hello:2"]);
        assert!(other.stderr.contains("No such image"), "{other:?}");
    });
}
