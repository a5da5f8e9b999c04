//! Tests that `berth ambassador` routes connections to registered instances, despite failures of instances or
//! the store.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use berth_harness::{Process, Scratch, Store, request, until};
use nix::sys::signal::Signal;

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A backend that sends its name on each connection, and keeps it open until the client closes it.
struct Instance {
    address: SocketAddr,
    open: std::sync::Arc<std::sync::atomic::AtomicUsize>,
}

impl Instance {
    fn start(name: &'static str) -> Self {
        use std::sync::atomic::Ordering::SeqCst;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let open = std::sync::Arc::<std::sync::atomic::AtomicUsize>::default();
        let count = std::sync::Arc::clone(&open);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, count) = (stream.unwrap(), std::sync::Arc::clone(&count));
                count.fetch_add(1, SeqCst);
                std::thread::spawn(move || {
                    stream.write_all(name.as_bytes()).unwrap();
                    // Wait for the client to disconnect. Ignore errors, since a connection reset is also a disconnect.
                    drop(stream.read(&mut [0]));
                    count.fetch_sub(1, SeqCst);
                });
            }
        });
        Self { address, open }
    }

    fn open_connections(&self) -> usize {
        self.open.load(std::sync::atomic::Ordering::SeqCst)
    }
}

fn register_instance(store: &Store, key: &str, address: SocketAddr) {
    let body = format!("value={address}");
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let target = format!("/v2/keys/services/{key}");
    let response = request(store.address(), "PUT", &target, &form, body.as_bytes()).unwrap();
    assert!([200, 201].contains(&response.status), "{}", response.text());
}

fn deregister_instance(store: &Store, key: &str) {
    let target = format!("/v2/keys/services/{key}");
    let response = request(store.address(), "DELETE", &target, &[], b"").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
}

fn start_ambassador(store: &Store, scratch: &Scratch, args: &[&str]) -> Process {
    let url = store.url();
    let args = [&["--endpoints", &url, "ambassador"], args].concat();
    Process::start(&mut berth().command(&args), &scratch.join("ambassador.log"))
}

/// Waits for a log line that contains `line`, and parses the address after `field`, such as `listen=`.
fn logged_address(process: &Process, line: &str, field: &str) -> SocketAddr {
    until(line, TIMEOUT, || {
        let log = process.output();
        let line = log.lines().find(|text| text.contains(line))?;
        let (_, rest) = line.split_once(field)?;
        rest.split_whitespace().next()?.parse().ok()
    })
}

/// Opens a connection, and returns it with the name of the instance that it reached.
fn connect(at: SocketAddr) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut name = [0; 3];
    let length = stream.read(&mut name).unwrap();
    (stream, String::from_utf8_lossy(&name[..length]).into_owned())
}

#[test]
fn routes_connections_to_registered_instances() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let flags = [
        "web",
        "--listen",
        "127.0.0.1:0",
        "--metrics",
        "127.0.0.1:0",
        "--drain-time",
        "0",
    ];
    let mut ambassador = start_ambassador(&store, &scratch, &flags);
    let at = logged_address(&ambassador, "service=\"web\"", "listen=");
    let metrics_address = logged_address(&ambassador, "serving metrics", "metrics=");
    // A client that connects before any instance is registered waits for one.
    let early = std::thread::spawn(move || connect(at).1);
    let (one, two) = (Instance::start("one"), Instance::start("two"));
    register_instance(&store, "web/80-tcp", one.address);
    assert_eq!(early.join().unwrap(), "one");
    register_instance(&store, "web/80-tcp.0123", two.address);
    until("the second instance", TIMEOUT, || {
        (connect(at).1 == "two").then_some(())
    });
    until("the open connections to close", TIMEOUT, || {
        (one.open_connections() + two.open_connections() == 0).then_some(())
    });
    let mut open: Vec<_> = (0..10).map(|_| connect(at)).collect();
    assert_eq!((one.open_connections(), two.open_connections()), (5, 5));
    // Clients must not notice a dead instance that is still registered.
    let dead_address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    register_instance(&store, "web/80-tcp.4567", dead_address);
    let mut names: Vec<String> = (0..10).map(|_| connect(at).1).collect();
    names.retain(|name| !["one", "two"].contains(&name.as_str()));
    assert!(names.is_empty(), "{names:?}");
    until("the dropped connections to close", TIMEOUT, || {
        (one.open_connections() + two.open_connections() == 10).then_some(())
    });
    // The proxy closes connections to a deregistered service instance after the drain timeout.
    deregister_instance(&store, "web/80-tcp");
    until("its connections to close", TIMEOUT, || {
        (one.open_connections() == 0).then_some(())
    });
    open.retain(|(_, name)| name == "two");
    assert_eq!((open.len(), connect(at).1.as_str()), (5, "two"));
    store.kill();
    assert_eq!(connect(at).1, "two", "the store is down");
    let page = request(metrics_address, "GET", "/metrics", &[], b"").unwrap().text();
    for expected in [
        "# TYPE berth_ambassador_connect_seconds histogram",
        &format!("berth_ambassador_cut_connections_total{{service=\"web\",listen=\"{at}\"}} 5\n"),
        &format!("instance=\"{}\"}} ", two.address),
    ] {
        assert!(page.contains(expected), "{expected} is missing in:\n{page}");
    }
    ambassador.signal(Signal::SIGUSR1);
    until("the metrics in the log", TIMEOUT, || {
        ambassador.output().contains("cut=5").then_some(())
    });
    drop(open);
    assert!(ambassador.stop().success());
}

#[test]
fn proxies_several_services_including_udp() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let one = Instance::start("one");
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    register_instance(&store, "web/80-tcp", one.address);
    register_instance(&store, "dns/53-udp", socket.local_addr().unwrap());
    let args = ["web:80=127.0.0.1:0", "dns:53/udp=127.0.0.1:0"];
    let mut ambassador = start_ambassador(&store, &scratch, &args);
    let web = logged_address(&ambassador, "service=\"web\"", "listen=");
    let dns = logged_address(&ambassador, "service=\"dns\"", "listen=");
    assert_eq!(connect(web).1, "one");
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(dns).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.send(b"question").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut buffer = [0; 16];
    let (length, from) = socket.recv_from(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"question");
    socket.send_to(b"answer", from).unwrap();
    let length = client.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"answer");
    // Many clients that each send one datagram, as DNS clients do.
    for number in 0..1100_u32 {
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(dns).unwrap();
        client.send(&number.to_le_bytes()).unwrap();
        let (length, from) = socket.recv_from(&mut buffer).unwrap();
        assert_eq!(buffer[..length], number.to_le_bytes());
        socket.send_to(b"answer", from).unwrap();
    }
    assert!(ambassador.stop().success());
}

#[test]
fn invalid_arguments_are_rejected() {
    let cases: [(&[&str], &str); 5] = [
        (&["a/b", "--listen", ":0"], "is not a valid service name"),
        (&["web:80/sctp=:0"], "the port must have the form 80 or 53/udp"),
        (&["web"], "use --listen HOST:PORT"),
        (&["web", "dns", "--listen", ":0"], "--listen: it is for one service"),
        (&["web", "--listen", "nonsense"], "it must be HOST:PORT"),
    ];
    for (args, message) in cases {
        berth().run(&[&["ambassador"], args].concat()).assert_fails(message);
    }
}
