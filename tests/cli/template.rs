//! Tests `berth template`: files are updated atomically when keys and services change, and haproxy keeps
//! serving across reloads.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_harness::{CommandOutput, Process, Scratch, Store, free_port, request, until};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

fn run_berth(store: &Store, args: &[&str]) -> CommandOutput {
    berth().run(&[&["--endpoints", &store.url()], args].concat())
}

fn set_key(store: &Store, key: &str, value: &str) {
    run_berth(store, &["set", key, value]).ok();
}

/// Starts `berth template` in watch mode, logging to a file.
fn start_template(store: &Store, scratch: &Scratch, args: &[&str]) -> Process {
    let url = store.url();
    let args = [&["--endpoints", &url, "template", "--wait", "20ms:1s"], args].concat();
    Process::start(&mut berth().command(&args), &scratch.join("template.log"))
}

fn wait_for_file_content(path: &std::path::Path, expected: &str) {
    until(&format!("{expected:?} in {}", path.display()), TIMEOUT, || {
        (fs::read_to_string(path).unwrap_or_default() == expected).then_some(())
    });
}

#[test]
fn files_are_replaced_atomically() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let (source, target, reloads) = (scratch.join("a.tmpl"), scratch.join("a.conf"), scratch.join("reloads"));
    fs::write(
        &source,
        "port {{getv \"/app/port\"}}\n{{range service \"web\"}}{{.host}} {{.port}}\n{{end}}",
    )
    .unwrap();
    fs::write(&target, "old\n").unwrap();
    fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
    let pair = format!("{}:{}", source.display(), target.display());
    let reload = format!("echo x >> {}", reloads.display());
    let check = "! grep bad {{.src}}";
    let template = start_template(&store, &scratch, &["--check", check, "--reload", &reload, &pair]);
    let wait_for_log = |message: &str| {
        until(message, TIMEOUT, || template.output().contains(message).then_some(()));
    };
    wait_for_log("a.tmpl line 1: getv: there is no key /app/port");
    assert_eq!(fs::read_to_string(&target).unwrap(), "old\n");
    set_key(&store, "/app/port", "1");
    wait_for_file_content(&target, "port 1\n");
    set_key(&store, "/services/web/80-tcp", "10.0.0.2:80");
    wait_for_file_content(&target, "port 1\n10.0.0.2 80\n");
    assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o7777, 0o640);
    set_key(&store, "/app/port", "bad");
    wait_for_log("port bad");
    assert_eq!(fs::read_to_string(&target).unwrap(), "port 1\n10.0.0.2 80\n");
    store.kill();
    wait_for_log("keeping the current files until the store is back");
    store.restart();
    // Unchanged output triggers no reload.
    set_key(&store, "/app/port", "1");
    set_key(&store, "/app/port", "2");
    wait_for_file_content(&target, "port 2\n10.0.0.2 80\n");
    until("three reloads", TIMEOUT, || {
        (fs::read_to_string(&reloads).unwrap_or_default() == "x\nx\nx\n").then_some(())
    });
    let siblings = fs::read_dir(scratch.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert!(
        !siblings
            .into_iter()
            .any(|name| name.to_string_lossy().ends_with(".berth"))
    );
}

#[test]
fn templates_accept_bom_crlf_and_utf16() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    set_key(&store, "/app/name", "größe");
    set_key(&store, "/app/x/y", "1");
    let source = scratch.join("a.tmpl");
    let render = |bytes: &[u8]| {
        fs::write(&source, bytes).unwrap();
        run_berth(&store, &["template", &source.to_string_lossy()])
    };
    let text = "{{range gets \"/app/*\"}}{{base .Key}}={{.Value}}\n{{end}}{{lsdir \"/app\" | len}}\n{{with ls \"/app\"}}{{join . \",\"}}{{end}}";
    let utf16: Vec<u8> = format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for bytes in [
        text.as_bytes(),
        format!("{text}\n").as_bytes(),
        text.replace('\n', "\r\n").as_bytes(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")).as_bytes(),
        &utf16,
    ] {
        assert_eq!(render(bytes).stdout, "name=größe\n1\nname,x\n", "{bytes:?}");
    }
    render(b"\n").assert_fails("a.tmpl: it is empty");
    render(b"\n{{getvv \"/x\"}}").assert_fails("a.tmpl line 2: unknown function \"getvv\"");
    render(b"\n\n{{if}}").assert_fails("a.tmpl line 3: ");
    render(b"global\n{{end}}\nlisten web\n").assert_fails("a.tmpl line 2: {{end}} is unexpected");
    render(b"global\n{{if true}}\nlisten web\n").assert_fails("a.tmpl line 2: {{if}} has no {{end}}");
    render(b"{{range gets \"/app/*\"}}\n{{.Valu}}{{end}}").assert_fails("line 2: there is no .Valu, only .Key, .Value");
    render(b"\n{{with json \"{}\"}}{{else}}{{(json \"{}\").x}}{{end}}")
        .assert_fails("line 2: (json \"{}\").x has no value");
    render(b"\n{{getv \"/x\"}}").assert_fails("a.tmpl line 2: getv: there is no key /x");
    let nowhere = scratch.join("no/such/file");
    let pair = format!("{}:{}", source.display(), nowhere.display());
    fs::write(&source, "x").unwrap();
    run_berth(&store, &["template", "--once", &pair]).assert_fails("no/such/file: No such file");
}

#[test]
fn consul_template_syntax_is_compatible() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    for (last, tag) in [(1, "release"), (2, "beta")] {
        let id = format!("01234567890{last}");
        let address = format!("10.0.0.{last}:80");
        let ports = serde_json::json!([{"port": 80, "protocol": "tcp", "address": address}]);
        let document = serde_json::json!({"service": "web", "name": "web", "id": id, "host": "h", "image": "",
            "tags": [tag], "ports": ports, "state": "healthy", "reason": "", "since": ""});
        set_key(&store, &format!("/services/_instances/web/{id}"), &document.to_string());
        set_key(&store, &format!("/services/web/80-tcp.{id}"), &address);
    }
    set_key(&store, "/services/a.b/80-tcp", "10.0.0.3:80");
    let source = scratch.join("a.tmpl");
    let render = |text: &str| {
        fs::write(&source, text).unwrap();
        run_berth(&store, &["template", &source.to_string_lossy()])
    };
    let list = |service: &str| render(&format!("{{{{range service {service}}}}}{{{{.Address}}}} {{{{end}}}}"));
    for (service, expected) in [
        ("\"release.web\"", "10.0.0.1 "),
        ("\"other.web\"", ""),
        ("\"a.b\"", "10.0.0.3 "),
        ("\"web|passing\"", "10.0.0.1 10.0.0.2 "),
        ("\"beta.web\" \"passing\"", "10.0.0.2 "),
    ] {
        assert_eq!(list(service).ok(), expected, "{service}");
    }
    list("\"web|any\"").assert_fails("a.tmpl line 1: service: \"web|any\": only healthy instances");
    list("\"web@dc1\"").assert_fails("write \"web\" without \"@dc1\"");
    let chosen = "{{range service \"web\"}}{{if .Tags | contains \"beta\"}}{{.Address}}{{end}}{{end}}";
    assert_eq!(render(chosen).ok(), "10.0.0.2");
    render("{{range service \"web\"}}\n{{.NodeAddress}}{{end}}")
        .assert_fails("a.tmpl line 2: there is no .NodeAddress");
    render("{{range services}}\n{{.Adress}}{{end}}").assert_fails("a.tmpl line 2: there is no .Adress, only .name");
    render("{{range tree \"/x\"}}{{end}}").assert_fails("unknown function \"tree\": write gets \"/dir/*\"");
}

#[test]
fn renders_confd_template_resources() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    set_key(&store, "/prod/web/port", "80");
    set_key(&store, "/prod/db/port", "5432");
    set_key(&store, "/web/port", "1");
    let dir = scratch.join("confd");
    let scratch_path = |name: &str| scratch.join(name).display().to_string();
    for subdir in ["conf.d", "templates"] {
        fs::create_dir_all(dir.join(subdir)).unwrap();
    }
    let save = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    save(
        "templates/web.tmpl",
        "{{getv \"/web/port\"}}{{range gets \"/*/port\"}} {{.Key}}{{end}}",
    );
    save(
        "templates/all.tmpl",
        "{{range gets \"/*/port\"}} {{.Key}}={{.Value}}{{end}}",
    );
    let resource = |src: &str, dest: &str, more: &str| {
        format!(
            "# ours\n[template]\nsrc = \"{src}\"\ndest = \"{}\"\n{more}",
            scratch_path(dest)
        )
    };
    let reload = format!("reload_cmd = \"cat {{{{.src}}}} >> {}\"\n", scratch_path("reloads"));
    let web = "prefix = \"/prod\"\nkeys = [\"/web\"]\nmode = \"0600\"\ncheck_cmd = \"grep -q 80 {{.src}}\"\n";
    save(
        "conf.d/web.toml",
        &resource("web.tmpl", "web.conf", &format!("{web}{reload}")),
    );
    save(
        "conf.d/all.toml",
        &resource("all.tmpl", "all.conf", "prefix = \"/prod\"\nkeys = [\"/\"]\n"),
    );
    let path = dir.display().to_string();
    run_berth(&store, &["template", "--once", &path]).ok();
    let read = |name: &str| fs::read_to_string(scratch.join(name)).unwrap();
    assert_eq!(read("web.conf"), "80 /web/port");
    assert_eq!(read("all.conf"), " /db/port=5432 /web/port=80");
    assert_eq!(read("reloads"), read("web.conf"));
    let mode = fs::metadata(scratch.join("web.conf")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o600);
    // The global key prefix in `confd.toml` overrides a template resource's own. confd resources are
    // re-rendered on changes like any other template.
    save("confd.toml", "backend = \"etcdv2\"\nprefix = \"/test\"\n");
    let all = dir.join("conf.d/all.toml").display().to_string();
    let reload = format!("cp {{{{.src}}}} {}; test -e {{{{.dest}}}}", scratch_path("copy"));
    let template = start_template(&store, &scratch, &["--reload", &reload, &all]);
    set_key(&store, "/test/a/port", "2");
    wait_for_file_content(&scratch.join("copy"), " /a/port=2");
    drop(template);
    save("conf.d/web.toml", &resource("web.tmpl", "web.conf", "owners = 1\n"));
    run_berth(&store, &["template", "--once", &path]).assert_fails("web.toml line 5: unknown field `owners`");
    let pair = format!("{all}:{}", scratch_path("x"));
    run_berth(&store, &["template", "--once", "--reload", "echo {{.scr}}", &pair])
        .assert_fails("--reload: echo {{.scr}}: there is no {{.scr}}, only {{.src}}");
}

/// An HTTP server that responds with "ok" and counts requests.
struct Backend {
    address: SocketAddr,
    requests: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl Backend {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (requests, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let address = listener.local_addr().unwrap();
        let (counted, should_stop) = (Arc::clone(&requests), Arc::clone(&stop));
        let server = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if should_stop.load(Ordering::SeqCst) {
                    return;
                }
                let mut stream = stream.unwrap();
                // Ignore TCP probes, which connect without sending a request.
                if stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0) {
                    counted.fetch_add(1, Ordering::SeqCst);
                    let response = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
                    drop(stream.write_all(response.as_bytes()));
                }
            }
        });
        Self {
            address,
            requests,
            stop,
            server: Some(server),
        }
    }

    fn request_count(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        drop(TcpStream::connect(self.address));
        if let Some(server) = self.server.take() {
            drop(server.join());
        }
    }
}

const HAPROXY_CONFIG_TEMPLATE: &str = r#"defaults
  mode http
  retries 3
  option redispatch
  timeout connect 1s
  timeout client 10s
  timeout server 10s
listen web
  bind 127.0.0.1:{{getv "/front"}}
{{range service "web" 80}}  server {{.address}} {{.address}}
{{end}}"#;

#[test]
fn haproxy_keeps_serving_while_backends_change() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let (source, target, pid) = (scratch.join("h.tmpl"), scratch.join("haproxy.cfg"), scratch.join("pid"));
    fs::write(&source, HAPROXY_CONFIG_TEMPLATE).unwrap();
    let front = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut backends = vec![Backend::start()];
    let key = |at: usize| format!("/services/web/80-tcp.{at}");
    set_key(&store, "/front", &front.port().to_string());
    set_key(&store, &key(0), &backends[0].address.to_string());
    let pair = format!("{}:{}", source.display(), target.display());
    let reload = format!("! test -e {0} || kill -USR2 $(cat {0})", pid.display());
    let args = ["--check", "haproxy -c -f {{.src}}", "--reload", &reload, &pair];
    let _template = start_template(&store, &scratch, &args);
    until("the first file", TIMEOUT, || target.exists().then_some(()));
    let mut haproxy = Command::new("haproxy");
    haproxy.args(["-W", "-f"]).arg(&target);
    let mut haproxy = Process::start(&mut haproxy, &scratch.join("haproxy.log"));
    until("haproxy", TIMEOUT, || TcpStream::connect(front).ok());
    fs::write(&pid, haproxy.id().to_string()).unwrap();
    let (served, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                let response = request(front, "GET", "/", &[], b"").unwrap();
                assert_eq!((response.status, response.text().as_str()), (200, "ok"));
                served.fetch_add(1, Ordering::SeqCst);
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for at in 1..5 {
                let next = Backend::start();
                set_key(&store, &key(at), &next.address.to_string());
                until("requests for the new backend", TIMEOUT, || {
                    (next.request_count() > 0).then_some(())
                });
                run_berth(&store, &["rm", &key(at - 1)]).ok();
                let old = backends.remove(0);
                until("no more requests for the old backend", TIMEOUT, || {
                    assert!(!client.is_finished(), "a request has failed");
                    let (seen, all) = (old.request_count(), served.load(Ordering::SeqCst));
                    until("more requests", TIMEOUT, || {
                        (client.is_finished() || served.load(Ordering::SeqCst) > all + 30).then_some(())
                    });
                    (old.request_count() == seen).then_some(())
                });
                drop(old);
                backends.push(next);
            }
        }));
        stop.store(true, Ordering::SeqCst);
        client.join().unwrap();
        result.unwrap();
    });
    haproxy.stop();
}
