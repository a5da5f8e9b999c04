//! `berth template`: files follow keys and services, whole or not at all, and haproxy serves on meanwhile.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_harness::{Finished, Process, Scratch, Store, free_port, request, until};

use crate::berth;

const PATIENCE: Duration = Duration::from_secs(30);

fn run(store: &Store, words: &[&str]) -> Finished {
    berth().run(&[&["--endpoints", &store.url()], words].concat())
}

fn set(store: &Store, key: &str, value: &str) {
    run(store, &["set", key, value]).ok();
}

/// `berth template` that goes on, with its output in a file.
fn follow(store: &Store, scratch: &Scratch, words: &[&str]) -> Process {
    let url = store.url();
    let words = [&["--endpoints", &url, "template", "--wait", "20ms:1s"], words].concat();
    Process::start(&mut berth().command(&words), &scratch.join("template.log"))
}

fn wait_file(path: &std::path::Path, wanted: &str) {
    until(&format!("{wanted:?} in {}", path.display()), PATIENCE, || {
        (fs::read_to_string(path).unwrap_or_default() == wanted).then_some(())
    });
}

#[test]
fn files_are_made_whole_or_not_at_all() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let (source, target, reloads) = (
        scratch.join("a.tmpl"),
        scratch.join("a.conf"),
        scratch.join("reloads"),
    );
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
    let template = follow(&store, &scratch, &["--check", check, "--reload", &reload, &pair]);
    let says = |words: &str| {
        until(words, PATIENCE, || {
            template.output().contains(words).then_some(())
        });
    };
    says("a.tmpl line 1: getv: there is no key /app/port");
    assert_eq!(fs::read_to_string(&target).unwrap(), "old\n");
    set(&store, "/app/port", "1");
    wait_file(&target, "port 1\n");
    set(&store, "/services/web/80-tcp", "10.0.0.2:80");
    wait_file(&target, "port 1\n10.0.0.2 80\n");
    assert_eq!(
        fs::metadata(&target).unwrap().permissions().mode() & 0o7777,
        0o640
    );
    set(&store, "/app/port", "bad");
    says("port bad");
    assert_eq!(fs::read_to_string(&target).unwrap(), "port 1\n10.0.0.2 80\n");
    store.kill();
    says("the files stay as they are until the store is back");
    store.restart();
    // What is as it was reloads nothing.
    set(&store, "/app/port", "1");
    set(&store, "/app/port", "2");
    wait_file(&target, "port 2\n10.0.0.2 80\n");
    until("three reloads", PATIENCE, || {
        (fs::read_to_string(&reloads).unwrap_or_default() == "x\nx\nx\n").then_some(())
    });
    let beside = fs::read_dir(scratch.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert!(
        !beside
            .into_iter()
            .any(|name| name.to_string_lossy().ends_with(".berth"))
    );
}

#[test]
fn templates_are_read_as_people_save_them() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    set(&store, "/app/name", "größe");
    set(&store, "/app/x/y", "1");
    let source = scratch.join("a.tmpl");
    let made = |bytes: &[u8]| {
        fs::write(&source, bytes).unwrap();
        run(&store, &["template", &source.to_string_lossy()])
    };
    let text = "{{range gets \"/app/*\"}}{{base .Key}}={{.Value}}\n{{end}}{{lsdir \"/app\" | len}}\n{{with ls \"/app\"}}{{join . \",\"}}{{end}}";
    let wide: Vec<u8> = format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for bytes in [
        text.as_bytes(),
        format!("{text}\n").as_bytes(),
        text.replace('\n', "\r\n").as_bytes(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")).as_bytes(),
        &wide,
    ] {
        assert_eq!(made(bytes).stdout, "name=größe\n1\nname,x\n", "{bytes:?}");
    }
    made(b"\n").refused("a.tmpl: it is empty");
    made(b"\n{{getvv \"/x\"}}").refused("a.tmpl line 2: there is no function \"getvv\"");
    made(b"\n\n{{if}}").refused("a.tmpl line 3: ");
    made(b"global\n{{end}}\nlisten web\n").refused("a.tmpl line 2: {{end}} is one too many");
    made(b"global\n{{if true}}\nlisten web\n").refused("a.tmpl line 2: {{if}} has no {{end}}");
    made(b"{{range gets \"/app/*\"}}\n{{.Valu}}{{end}}")
        .refused("line 2: there is no .Valu, only .Key, .Value");
    made(b"\n{{with json \"{}\"}}{{else}}{{(json \"{}\").x}}{{end}}")
        .refused("line 2: (json \"{}\").x has no value");
    made(b"\n{{getv \"/x\"}}").refused("a.tmpl line 2: getv: there is no key /x");
    let nowhere = scratch.join("no/such/file");
    let pair = format!("{}:{}", source.display(), nowhere.display());
    fs::write(&source, "x").unwrap();
    run(&store, &["template", "--once", &pair]).refused("no/such/file: No such file");
}

#[test]
fn words_of_consul_template_mean_what_they_mean_there() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    for (last, tag) in [(1, "release"), (2, "beta")] {
        let id = format!("01234567890{last}");
        let address = format!("10.0.0.{last}:80");
        let ports = serde_json::json!([{"port": 80, "protocol": "tcp", "address": address}]);
        let document = serde_json::json!({"service": "web", "name": "web", "id": id, "host": "h", "image": "",
            "tags": [tag], "ports": ports, "state": "healthy", "reason": "", "since": ""});
        set(
            &store,
            &format!("/services/_instances/web/{id}"),
            &document.to_string(),
        );
        set(&store, &format!("/services/web/80-tcp.{id}"), &address);
    }
    set(&store, "/services/a.b/80-tcp", "10.0.0.3:80");
    let source = scratch.join("a.tmpl");
    let made = |text: &str| {
        fs::write(&source, text).unwrap();
        run(&store, &["template", &source.to_string_lossy()])
    };
    let list = |service: &str| {
        made(&format!(
            "{{{{range service {service}}}}}{{{{.Address}}}} {{{{end}}}}"
        ))
    };
    for (service, wanted) in [
        ("\"release.web\"", "10.0.0.1 "),
        ("\"other.web\"", ""),
        ("\"a.b\"", "10.0.0.3 "),
        ("\"web|passing\"", "10.0.0.1 10.0.0.2 "),
        ("\"beta.web\" \"passing\"", "10.0.0.2 "),
    ] {
        assert_eq!(list(service).ok(), wanted, "{service}");
    }
    list("\"web|any\"").refused("a.tmpl line 1: service: \"web|any\": only instances that work");
    list("\"web@dc1\"").refused("write \"web\" without \"@dc1\"");
    let chosen = "{{range service \"web\"}}{{if .Tags | contains \"beta\"}}{{.Address}}{{end}}{{end}}";
    assert_eq!(made(chosen).ok(), "10.0.0.2");
    made("{{range service \"web\"}}\n{{.NodeAddress}}{{end}}")
        .refused("a.tmpl line 2: there is no .NodeAddress");
    made("{{range services}}\n{{.Adress}}{{end}}").refused("a.tmpl line 2: there is no .Adress, only .name");
    made("{{range tree \"/x\"}}{{end}}").refused("no function \"tree\": write gets \"/dir/*\"");
}

#[test]
fn resources_of_confd_run() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    set(&store, "/prod/web/port", "80");
    set(&store, "/prod/db/port", "5432");
    set(&store, "/web/port", "1");
    let folder = scratch.join("confd");
    let place = |name: &str| scratch.join(name).display().to_string();
    for below in ["conf.d", "templates"] {
        fs::create_dir_all(folder.join(below)).unwrap();
    }
    let save = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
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
            place(dest)
        )
    };
    let reload = format!("reload_cmd = \"cat {{{{.src}}}} >> {}\"\n", place("reloads"));
    let web = "prefix = \"/prod\"\nkeys = [\"/web\"]\nmode = \"0600\"\ncheck_cmd = \"grep -q 80 {{.src}}\"\n";
    save(
        "conf.d/web.toml",
        &resource("web.tmpl", "web.conf", &format!("{web}{reload}")),
    );
    save(
        "conf.d/all.toml",
        &resource("all.tmpl", "all.conf", "prefix = \"/prod\"\nkeys = [\"/\"]\n"),
    );
    let path = folder.display().to_string();
    run(&store, &["template", "--once", &path]).ok();
    let read = |name: &str| fs::read_to_string(scratch.join(name)).unwrap();
    assert_eq!(read("web.conf"), "80 /web/port");
    assert_eq!(read("all.conf"), " /db/port=5432 /web/port=80");
    assert_eq!(read("reloads"), read("web.conf"));
    let mode = fs::metadata(scratch.join("web.conf"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o7777, 0o600);
    // confd's own prefix goes before; it follows as other templates do.
    save("confd.toml", "backend = \"etcdv2\"\nprefix = \"/test\"\n");
    let all = folder.join("conf.d/all.toml").display().to_string();
    let reload = format!("cp {{{{.src}}}} {}; test -e {{{{.dest}}}}", place("copy"));
    let template = follow(&store, &scratch, &["--reload", &reload, &all]);
    set(&store, "/test/a/port", "2");
    wait_file(&scratch.join("copy"), " /a/port=2");
    drop(template);
    save(
        "conf.d/web.toml",
        &resource("web.tmpl", "web.conf", "owners = 1\n"),
    );
    run(&store, &["template", "--once", &path]).refused("web.toml line 5: unknown field `owners`");
    let pair = format!("{all}:{}", place("x"));
    run(
        &store,
        &["template", "--once", "--reload", "echo {{.scr}}", &pair],
    )
    .refused("--reload: echo {{.scr}}: there is no {{.scr}}, only {{.src}}");
}

/// A server that answers each request with its name.
struct Backend {
    address: SocketAddr,
    requests: Arc<AtomicUsize>,
    end: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl Backend {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (requests, end) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let address = listener.local_addr().unwrap();
        let (counted, ends) = (Arc::clone(&requests), Arc::clone(&end));
        let server = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if ends.load(Ordering::SeqCst) {
                    return;
                }
                let mut stream = stream.unwrap();
                // Whether it is there at all is asked without a request.
                if stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0) {
                    counted.fetch_add(1, Ordering::SeqCst);
                    let answer = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
                    drop(stream.write_all(answer.as_bytes()));
                }
            }
        });
        Self {
            address,
            requests,
            end,
            server: Some(server),
        }
    }

    fn count(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.end.store(true, Ordering::SeqCst);
        drop(TcpStream::connect(self.address));
        if let Some(server) = self.server.take() {
            drop(server.join());
        }
    }
}

const HAPROXY: &str = r#"defaults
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
fn haproxy_serves_while_backends_come_and_go() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let (source, target, pid) = (
        scratch.join("h.tmpl"),
        scratch.join("haproxy.cfg"),
        scratch.join("pid"),
    );
    fs::write(&source, HAPROXY).unwrap();
    let front = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut backends = vec![Backend::start()];
    let key = |at: usize| format!("/services/web/80-tcp.{at}");
    set(&store, "/front", &front.port().to_string());
    set(&store, &key(0), &backends[0].address.to_string());
    let pair = format!("{}:{}", source.display(), target.display());
    let reload = format!("! test -e {0} || kill -USR2 $(cat {0})", pid.display());
    let words = ["--check", "haproxy -c -f {{.src}}", "--reload", &reload, &pair];
    let _template = follow(&store, &scratch, &words);
    until("the first file", PATIENCE, || target.exists().then_some(()));
    let mut haproxy = Command::new("haproxy");
    haproxy.args(["-W", "-f"]).arg(&target);
    let mut haproxy = Process::start(&mut haproxy, &scratch.join("haproxy.log"));
    until("haproxy", PATIENCE, || TcpStream::connect(front).ok());
    fs::write(&pid, haproxy.id().to_string()).unwrap();
    let (served, end) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            while !end.load(Ordering::SeqCst) {
                let answer = request(front, "GET", "/", &[], b"").unwrap();
                assert_eq!((answer.status, answer.text().as_str()), (200, "ok"));
                served.fetch_add(1, Ordering::SeqCst);
            }
        });
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for at in 1..5 {
                let next = Backend::start();
                set(&store, &key(at), &next.address.to_string());
                until("requests for the new backend", PATIENCE, || {
                    (next.count() > 0).then_some(())
                });
                run(&store, &["rm", &key(at - 1)]).ok();
                let old = backends.remove(0);
                until("no more requests for the old backend", PATIENCE, || {
                    assert!(!client.is_finished(), "a request has failed");
                    let (seen, all) = (old.count(), served.load(Ordering::SeqCst));
                    until("more requests", PATIENCE, || {
                        (client.is_finished() || served.load(Ordering::SeqCst) > all + 30).then_some(())
                    });
                    (old.count() == seen).then_some(())
                });
                drop(old);
                backends.push(next);
            }
        }));
        end.store(true, Ordering::SeqCst);
        client.join().unwrap();
        ended.unwrap();
    });
    haproxy.stop();
}
