//! Simulates a compromised front process (the unprivileged process that serves API clients): the test takes
//! its end of the control socket and sends arbitrary data to the privileged engine. The engine must stay up
//! and return nothing but API responses.

use std::fs;
use std::io::{IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::time::Duration;

use berth_harness::until;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType, sendmsg, socketpair,
};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::privilege_split::{PRIVILEGE_SPLIT_FLAG, front_pid, start_with_first_client};
use crate::{TestBench, skip_on_reference};

/// Timeout for the engine to reject invalid input.
const REJECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the engine to close stalled requests. Must exceed the engine's own timeout for reading a request header.
const STALLED_HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of file descriptors the engine accepts in one message.
const MAX_DESCRIPTORS: usize = 32;

/// Number of file descriptors in a flood message. Must stay below the kernel's `SCM_RIGHTS` limit, or the
/// send itself fails.
const FLOOD_DESCRIPTORS: usize = 200;

/// Maximum number of concurrent requests; matches the engine's limit.
const MAX_REQUESTS: usize = 2048;

/// Allowance for the engine's file descriptors that do not belong to requests.
const EXTRA_FD_ALLOWANCE: usize = 100;

const VALID_HEADER: &str =
    r#"{"version":2,"verb":"Get","target":"/_ping","content_type":null,"upgrade":false,"length":0}"#;

/// Simulates an attacker who controls the front process, the unprivileged process that forwards API requests
/// to the engine.
struct CompromisedApiListener {
    control: OwnedFd,
    stderr: OwnedFd,
}

impl CompromisedApiListener {
    fn take_over_front(bench: &TestBench) -> Self {
        let process = front_pid(bench);
        let inodes = seqpacket_sockets();
        let all = fs::read_dir(format!("/proc/{process}/fd")).unwrap();
        let found: Vec<i32> = all
            .filter_map(|entry| {
                let entry = entry.unwrap();
                let target = fs::read_link(entry.path()).ok()?;
                let is_seqpacket = inodes.iter().any(|inode| *inode == target.to_string_lossy());
                is_seqpacket.then(|| entry.file_name().to_str()?.parse().ok())?
            })
            .collect();
        assert_eq!(found.len(), 1, "one control socket: {found:?}");
        let process = Pid::from_raw(process.cast_signed()).unwrap();
        let process = pidfd_open(process, PidfdFlags::empty()).unwrap();
        let get = |number| pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).unwrap();
        Self {
            control: get(found[0]),
            stderr: get(2),
        }
    }

    fn send(&self, message: &[u8], descriptors: &[BorrowedFd<'_>]) -> rustix::io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FLOOD_DESCRIPTORS))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            assert!(ancillary.push(SendAncillaryMessage::ScmRights(descriptors)));
        }
        sendmsg(
            &self.control,
            &[IoSlice::new(message)],
            &mut ancillary,
            SendFlags::NOSIGNAL,
        )
    }

    /// Starts a request as the API listener process would, by passing one end of a socket pair to the engine.
    /// Returns the other end and a copy of the passed end.
    fn open_request_stream(&self) -> (UnixStream, UnixStream) {
        let (local, remote) = stream_pair();
        until("space in the control socket", REJECT_TIMEOUT, || {
            self.send(b"request", &[remote.as_fd()]).ok()
        });
        local.set_read_timeout(Some(REJECT_TIMEOUT)).unwrap();
        (local, remote)
    }
}

fn stream_pair() -> (UnixStream, UnixStream) {
    let kind = SocketType::STREAM;
    let (local, remote) = socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None).unwrap();
    (local.into(), remote.into())
}

/// The `socket:[inode]` link targets of all `SOCK_SEQPACKET` Unix sockets.
fn seqpacket_sockets() -> Vec<String> {
    let table = fs::read_to_string("/proc/net/unix").unwrap();
    let lines = table.lines().map(|line| line.split_whitespace().collect());
    lines
        .filter(|fields: &Vec<&str>| fields.get(4) == Some(&"0005"))
        .map(|fields| format!("socket:[{}]", fields[6]))
        .collect()
}

fn encode_frame(kind: u8, bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap();
    frame_with_length(kind, length, bytes)
}

/// Builds a frame whose length field may differ from its payload length.
fn frame_with_length(kind: u8, length: u32, bytes: &[u8]) -> Vec<u8> {
    [&[kind], &length.to_le_bytes()[..], bytes].concat()
}

fn header_frame(text: &str) -> Vec<u8> {
    encode_frame(b'H', text.as_bytes())
}

/// Reads from the stream until the engine closes it.
fn read_until_closed(mut stream: &UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    match stream.read_to_end(&mut bytes) {
        Ok(_) => bytes,
        // A reset also counts as closed: it occurs if the engine closes the socket without reading all its data.
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => bytes,
        Err(error) => panic!("the stream was not closed: {error}"),
    }
}

/// Reads the header frame of a response.
fn read_response_header(mut stream: &UnixStream) -> String {
    let mut header = [0; 5];
    stream.read_exact(&mut header).unwrap();
    assert_eq!(header[0], b'H');
    let length = u32::from_le_bytes([header[1], header[2], header[3], header[4]]);
    let mut bytes = vec![0; usize::try_from(length).unwrap()];
    stream.read_exact(&mut bytes).unwrap();
    String::from_utf8(bytes).unwrap()
}

fn engine_fd_count(bench: &TestBench) -> usize {
    fs::read_dir(format!("/proc/{}/fd", bench.engine.id())).unwrap().count()
}

/// Asserts that normal clients are still served through the real front process (the unprivileged API listener).
fn assert_still_serving(bench: &TestBench) {
    assert_eq!(
        bench.docker.ok(&["version", "--format", "{{.Server.Version}}"]),
        env!("CARGO_PKG_VERSION")
    );
}

#[test]
fn malformed_requests_from_front_are_rejected() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let intruder = CompromisedApiListener::take_over_front(&bench);
    // A valid request, as the real front process would send it.
    let (local, remote) = intruder.open_request_stream();
    drop(remote);
    (&local)
        .write_all(&[header_frame(VALID_HEADER), encode_frame(b'E', b"")].concat())
        .unwrap();
    assert!(read_response_header(&local).contains("\"status\":200"));
    drop(local);
    let with = |from: &str, to: &str| {
        let text = VALID_HEADER.replacen(from, to, 1);
        assert_ne!(text, VALID_HEADER, "{from}");
        header_frame(&text)
    };
    let long = vec![b'x'; 256 * 1024 + 1];
    for (case, bytes) in [
        ("nothing", vec![]),
        ("HTTP", b"GET /_ping HTTP/1.1\r\nHost: d\r\n\r\n".to_vec()),
        ("unknown frame type", encode_frame(b'X', b"abc")),
        ("huge header length", frame_with_length(b'H', u32::MAX, b"{")),
        ("oversized header", encode_frame(b'H', &long)),
        ("missing header", encode_frame(b'E', b"")),
        ("data first", encode_frame(b'D', b"abc")),
        (
            "truncated header",
            frame_with_length(b'H', 100, &VALID_HEADER.as_bytes()[..50]),
        ),
        ("empty header", encode_frame(b'H', b"")),
        ("no JSON", header_frame("[[[[")),
        ("deep JSON", header_frame(&"[".repeat(200_000))),
        ("another version", with("\"version\":2", "\"version\":1")),
        ("another method", with("Get", "Connect")),
        ("a user", with("\"length\":0", "\"length\":0,\"user\":0")),
        (
            "a certificate",
            with("\"length\":0", "\"length\":0,\"certificate\":\"CN=root\""),
        ),
        ("another host", with("/_ping", "http://elsewhere/_ping")),
        ("a header", with("null", "\"a\\r\\nX-Real-User: root\"")),
        ("negative length", with("\"length\":0", "\"length\":-1")),
        ("oversized path", with("/_ping", &format!("/{}", "a".repeat(100_000)))),
    ] {
        let (local, remote) = intruder.open_request_stream();
        drop(remote);
        // Ignore write errors: the engine may reject the request and close the socket before all of it is sent.
        drop((&local).write_all(&bytes));
        drop(local.shutdown(std::net::Shutdown::Write));
        assert_eq!(read_until_closed(&local), b"", "{case}");
    }
    assert_still_serving(&bench);
    bench.finish();
}

#[test]
fn malformed_bodies_from_front_create_no_container() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let intruder = CompromisedApiListener::take_over_front(&bench);
    let create = VALID_HEADER
        .replacen("Get", "Post", 1)
        .replacen("/_ping", "/containers/create?name=made", 1)
        .replacen("null", "\"application/json\"", 1)
        .replacen("\"length\":0", "\"length\":null", 1);
    let body = encode_frame(b'D', br#"{"Image":"app","#);
    let long = vec![b'x'; 64 * 1024 + 1];
    for (case, bytes) in [
        ("a second header", header_frame(VALID_HEADER)),
        ("an oversized chunk", encode_frame(b'D', &long)),
        ("an empty chunk", encode_frame(b'D', b"")),
        ("an end frame with a payload", encode_frame(b'E', b"x")),
        ("EOF in the middle of a chunk", frame_with_length(b'D', 100, b"abc")),
    ] {
        let (local, remote) = intruder.open_request_stream();
        drop(remote);
        (&local)
            .write_all(&[header_frame(&create), body.clone()].concat())
            .unwrap();
        drop((&local).write_all(&bytes));
        drop(local.shutdown(std::net::Shutdown::Write));
        let response = read_until_closed(&local);
        let response = String::from_utf8_lossy(&response);
        assert!(!response.contains("\"status\":201"), "{case}: {response}");
    }
    assert_eq!(bench.docker.ok(&["ps", "-aq"]), "");
    assert_still_serving(&bench);
    bench.finish();
}

#[test]
fn engine_accepts_only_stream_sockets_from_front() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let intruder = CompromisedApiListener::take_over_front(&bench);
    let before = engine_fd_count(&bench);
    let (local, remote) = stream_pair();
    let listener = UnixListener::bind(bench.scratch.join("listener")).unwrap();
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (datagrams, _other) = UnixDatagram::pair().unwrap();
    let file = fs::File::open("/etc/passwd").unwrap();
    let root = fs::File::open("/").unwrap();
    let wrong: [&dyn AsFd; 7] = [
        &listener,
        &port,
        &datagrams,
        &file,
        &root,
        &intruder.control,
        &intruder.stderr,
    ];
    for descriptor in wrong {
        intruder.send(b"request", &[descriptor.as_fd()]).unwrap();
    }
    intruder.send(b"request", &[]).unwrap();
    intruder.send(b"request", &[local.as_fd(), remote.as_fd()]).unwrap();
    for message in [&b"ready"[..], b"stop", b"keys", b"REQUEST", b"request\0", &[0xff; 64]] {
        intruder.send(message, &[remote.as_fd()]).unwrap();
    }
    intruder.send(&[b'x'; 65], &[remote.as_fd()]).unwrap();
    intruder.send(&vec![b'x'; 100_000], &[]).unwrap();
    for count in [MAX_DESCRIPTORS, MAX_DESCRIPTORS + 1, FLOOD_DESCRIPTORS] {
        for message in [&b"request"[..], b"nonsense"] {
            until("space in the control socket", REJECT_TIMEOUT, || {
                intruder.send(message, &vec![remote.as_fd(); count]).ok()
            });
        }
    }
    drop(remote);
    // EOF shows that the engine closed every copy of the passed descriptor.
    local.set_read_timeout(Some(REJECT_TIMEOUT)).unwrap();
    assert_eq!(read_until_closed(&local), b"");
    assert_still_serving(&bench);
    until("the passed descriptors to be closed", REJECT_TIMEOUT, || {
        (engine_fd_count(&bench) <= before + 2).then_some(())
    });
    let logged = bench.engine.log().matches("sent an invalid request").count();
    assert!((1..=10).contains(&logged), "{logged} lines in the log");
    bench.finish();
}

#[test]
fn half_open_requests_are_limited_and_time_out() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let intruder = CompromisedApiListener::take_over_front(&bench);
    let before = engine_fd_count(&bench);
    let mut open: Vec<UnixStream> = Vec::new();
    for _ in 0..MAX_REQUESTS + 50 {
        let (local, remote) = intruder.open_request_stream();
        drop(remote);
        // Send only the first byte of the request's header frame, so that the request stalls.
        drop((&local).write_all(b"H"));
        open.push(local);
    }
    let peak = engine_fd_count(&bench);
    assert!(peak <= before + MAX_REQUESTS + EXTRA_FD_ALLOWANCE, "{peak} of {before}");
    // The engine immediately closes the sockets of requests beyond `MAX_REQUESTS`.
    for last in &open[MAX_REQUESTS + 40..] {
        assert_eq!(read_until_closed(last), b"");
    }
    until("stalled requests to time out", STALLED_HEADER_TIMEOUT, || {
        (engine_fd_count(&bench) <= before + 2).then_some(())
    });
    assert_still_serving(&bench);
    bench.finish();
}

/// A compromised front process (the unprivileged API listener) can keep a copy of a socket that it passed to
/// the engine and clear the shared `O_NONBLOCK` flag. The engine must still not block on that socket.
#[test]
fn front_process_cannot_block_the_engine() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    bench.docker.ok(&["create", "--name", "large", "app", "true"]);
    let intruder = CompromisedApiListener::take_over_front(&bench);
    let threads = std::thread::available_parallelism().unwrap().get();
    let export = VALID_HEADER.replacen("/_ping", "/containers/large/export", 1);
    let mut kept = Vec::new();
    for _ in 0..2 * threads {
        let (local, remote) = intruder.open_request_stream();
        (&local)
            .write_all(&[header_frame(&export), encode_frame(b'E', b"")].concat())
            .unwrap();
        // Read only the response header, so that the container export fills the socket buffer.
        assert!(read_response_header(&local).contains("\"status\":200"));
        remote.set_nonblocking(false).unwrap();
        // Read part of the response to free socket buffer space, so that the engine attempts another write.
        (&local).read_exact(&mut vec![0; 100_000]).unwrap();
        remote.set_nonblocking(false).unwrap();
        kept.push((local, remote));
    }
    // Send only the first byte of a request, so that the engine would hang if it used a blocking read for the rest.
    for _ in 0..2 * threads {
        let (local, remote) = intruder.open_request_stream();
        remote.set_nonblocking(false).unwrap();
        (&local).write_all(b"H").unwrap();
        remote.set_nonblocking(false).unwrap();
        kept.push((local, remote));
    }
    for _ in 0..4 * threads {
        assert_still_serving(&bench);
    }
    drop(kept);
    bench.finish();
}

#[test]
fn front_stderr_cannot_flood_the_log() {
    const FLOOD_BYTES: usize = 20 * 1024 * 1024;
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let intruder = CompromisedApiListener::take_over_front(&bench);
    let mut stderr = fs::File::from(intruder.stderr.try_clone().unwrap());
    let started = std::time::Instant::now();
    let line = [&[b'x'; 1000][..], b"\x1b[2J\n"].concat();
    for _ in 0..FLOOD_BYTES / line.len() {
        stderr.write_all(&line).unwrap();
    }
    let seconds = usize::try_from(started.elapsed().as_secs()).unwrap() + 2;
    let log = bench.engine.log();
    assert!(log.contains("front: xxx"), "{} bytes", log.len());
    assert!(!log.contains('\x1b'));
    assert!(log.len() < seconds * 70 * 1024, "{} bytes in {seconds} s", log.len());
    assert_still_serving(&bench);
    bench.finish();
}

/// There is no internal socket that another process could connect to: the engine and the front process share
/// an unnamed socket pair.
#[test]
fn privileged_engine_has_no_listening_socket() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    let bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let open = |process: u32| -> Vec<String> {
        let all = fs::read_dir(format!("/proc/{process}/fd")).unwrap();
        let all = all.filter_map(|entry| fs::read_link(entry.unwrap().path()).ok());
        all.map(|target| target.to_string_lossy().into_owned()).collect()
    };
    let (engine, table) = (open(bench.engine.id()), fs::read_to_string("/proc/net/unix").unwrap());
    for line in table.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // This flag value (`__SO_ACCEPTCON`) marks a listening socket.
        if fields[3] == "00010000" && engine.contains(&format!("socket:[{}]", fields[6])) {
            panic!("the engine itself listens: {line}");
        }
    }
    assert_still_serving(&bench);
    bench.finish();
}
