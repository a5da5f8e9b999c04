//! Clients and servers in the network namespaces of containers and hosts. They cost far less than `docker exec`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{run, until};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};

use crate::TIMEOUT;

/// How long an attempt that the test repeats waits for its response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A network namespace. It keeps a container's namespace alive, so drop it when the container stops.
#[derive(Debug)]
pub(crate) struct Namespace {
    pub(crate) name: String,
    /// The address of its first interface.
    pub(crate) address: Ipv4Addr,
    file: File,
    process: String,
    /// Closing it stops the server.
    server: Option<UnixStream>,
}

impl Namespace {
    /// `None` if the process has exited or has no address.
    pub(crate) fn of_process(name: &str, pid: i32) -> Option<Self> {
        Self::open(name, format!("/proc/{pid}"))
    }

    pub(super) fn current(name: &str) -> Self {
        Self::open(name, "/proc/thread-self".to_owned()).unwrap()
    }

    fn open(name: &str, process: String) -> Option<Self> {
        let mut namespace = Self {
            name: name.to_owned(),
            address: Ipv4Addr::UNSPECIFIED,
            file: File::open(format!("{process}/ns/net")).ok()?,
            process,
            server: None,
        };
        namespace.address = namespace.enter(|| {
            nix::ifaddrs::getifaddrs()
                .unwrap()
                .filter(|interface| ["eth0", "br0"].contains(&interface.interface_name.as_str()))
                .find_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()))
        })?;
        Some(namespace)
    }

    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                setns(&self.file, CloneFlags::CLONE_NEWNET).unwrap();
                work()
            });
            thread.join().unwrap()
        })
    }

    /// Runs a script with this machine's programs.
    pub(super) fn shell(&self, script: &str) -> String {
        self.enter(|| run(Command::new("sh").args(["-ec", script]), TIMEOUT))
            .ok()
            .to_owned()
    }

    /// Whether the process that the namespace was found through still runs.
    pub(super) fn is_running(&self) -> bool {
        File::open(format!("{}/ns/net", self.process)).is_ok()
    }

    /// Responds to each line and datagram at port 80 with `NAME CLIENT_ADDRESS`, padded to the request's size.
    pub(crate) fn serving(mut self) -> Self {
        let (tcp, udp) = self.enter(|| (TcpListener::bind("0.0.0.0:80"), UdpSocket::bind("0.0.0.0:80")));
        let (tcp, udp, name) = (tcp.unwrap(), udp.unwrap(), self.name.clone());
        let (server, stop) = UnixStream::pair().unwrap();
        std::thread::spawn(move || serve(&name, &tcp, &udp, &stop));
        self.server = Some(server);
        self
    }

    pub(super) fn connect_within(&self, address: Ipv4Addr, port: u16, timeout: Duration) -> io::Result<TcpStream> {
        self.enter(|| TcpStream::connect_timeout(&(address, port).into(), timeout))
    }

    /// Opens a connection that must succeed at the first attempt.
    #[track_caller]
    pub(super) fn connect(&self, address: Ipv4Addr, port: u16) -> TcpStream {
        self.connect_within(address, port, TIMEOUT).unwrap()
    }

    /// The response on a new connection, or the kind of error.
    pub(crate) fn tcp(&self, address: Ipv4Addr, port: u16) -> String {
        // Long enough for a second SYN, which is when a local sender learns of a rejection.
        let stream = self.connect_within(address, port, ATTEMPT_TIMEOUT * 3 / 2);
        describe(stream.map(|stream| exchange(&stream, "")))
    }

    pub(super) fn udp_socket(&self) -> UdpSocket {
        let socket = self.enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
        socket
    }

    /// The response to a datagram of `size` bytes from a new socket, or the kind of error.
    pub(super) fn udp(&self, address: Ipv4Addr, port: u16, size: usize) -> String {
        exchange_datagram(&self.udp_socket(), address, port, size)
    }

    /// A socket with any source address, even a foreign one or one that is in use.
    pub(super) fn socket_from(&self, kind: SockType, source: SocketAddrV4) -> OwnedFd {
        let socket = self
            .enter(|| socket(AddressFamily::Inet, kind, SockFlag::SOCK_CLOEXEC, None))
            .unwrap();
        setsockopt(&socket, sockopt::IpTransparent, &true).unwrap();
        setsockopt(&socket, sockopt::ReuseAddr, &true).unwrap();
        bind(socket.as_raw_fd(), &SockaddrIn::from(source)).unwrap();
        socket
    }

    /// The sorted A records from the container's name server. Empty if there is no response.
    pub(crate) fn resolve(&self, name: &str) -> Vec<Ipv4Addr> {
        self.resolve_within(name, ATTEMPT_TIMEOUT)
    }

    /// Like `resolve`, for a query that is not repeated.
    pub(crate) fn resolve_within(&self, name: &str, timeout: Duration) -> Vec<Ipv4Addr> {
        self.try_resolve(name, timeout).unwrap_or_default()
    }

    /// Like `resolve_within`, but fails without a response, or if that has an error code. `UnexpectedEof` means that
    /// `resolv.conf` has no server.
    pub(crate) fn try_resolve(&self, name: &str, timeout: Duration) -> io::Result<Vec<Ipv4Addr>> {
        // The container may have exited.
        let config = std::fs::read_to_string(format!("{}/root/etc/resolv.conf", self.process))?;
        let Some(server) = config.lines().find_map(|line| line.strip_prefix("nameserver ")) else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.push(u8::try_from(label.len()).unwrap());
            query.extend(label.bytes());
        }
        query.extend([0, 0, 1, 0, 1]);
        let (socket, mut response) = (self.udp_socket(), [0; 512]);
        socket.set_read_timeout(Some(timeout)).unwrap();
        socket.send_to(&query, (server, 53))?;
        socket.recv(&mut response)?;

        let code = response[3] & 0x0f;
        if code != 0 {
            return Err(io::Error::other(format!("response code {code}")));
        }
        // With a compressed name, an A record has 16 bytes.
        let records = response[query.len()..].chunks(16).take(response[7].into());
        let mut addresses: Vec<_> = records
            .map(|record| Ipv4Addr::new(record[12], record[13], record[14], record[15]))
            .collect();
        addresses.sort();
        Ok(addresses)
    }

    /// The Ethernet frames on all interfaces while `work` runs.
    pub(super) fn capture(&self, work: impl FnOnce()) -> Vec<Vec<u8>> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = self
            .enter(|| socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll))
            .unwrap();
        setsockopt(&socket, sockopt::RcvBufForce, &(64 << 20)).unwrap();
        work();
        let (mut file, mut frame) = (File::from(socket), vec![0; 1 << 17]);
        std::iter::from_fn(|| file.read(&mut frame).ok().map(|size| frame[..size].to_vec())).collect()
    }
}

fn serve(name: &str, tcp: &TcpListener, udp: &UdpSocket, stop: &UnixStream) {
    let pad = |text: &str, size: usize| text.to_owned() + &" ".repeat(size.saturating_sub(text.len()));
    let mut datagram = vec![0; 1 << 16];
    udp.set_nonblocking(true).unwrap();
    tcp.set_nonblocking(true).unwrap();
    loop {
        let mut sockets = [stop.as_fd(), tcp.as_fd(), udp.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        if poll(&mut sockets, PollTimeout::NONE).is_ok() && sockets[0].any() == Some(true) {
            return;
        }
        if let Ok((size, client)) = udp.recv_from(&mut datagram) {
            let _ = udp.send_to(pad(&format!("{name} {}", client.ip()), size).as_bytes(), client);
        }
        if let Ok((stream, client)) = tcp.accept() {
            let response = format!("{name} {}", client.ip());
            std::thread::spawn(move || {
                for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                    let _ = (&stream).write_all((pad(&response, line.len()) + "\n").as_bytes());
                }
            });
        }
    }
}

fn describe(result: io::Result<String>) -> String {
    result.map_or_else(|error| format!("{:?}", error.kind()), |text| text.trim().to_owned())
}

/// The response to a line, or the kind of error.
pub(super) fn exchange(mut stream: &TcpStream, line: &str) -> String {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    let mut response = String::new();
    let sent = stream.write_all(format!("{line}\n").as_bytes());
    describe(
        sent.and_then(|()| BufReader::new(stream).read_line(&mut response))
            .map(|_| response),
    )
}

/// The response to a datagram of `size` bytes, or the kind of error.
pub(super) fn exchange_datagram(socket: &UdpSocket, address: Ipv4Addr, port: u16, size: usize) -> String {
    let mut buffer = vec![0; size + 100];
    let sent = socket
        .connect((address, port))
        .and_then(|()| socket.send(&buffer[..size]));
    let received = sent.and_then(|_| socket.recv(&mut buffer));
    describe(received.map(|size| String::from_utf8_lossy(&buffer[..size]).into_owned()))
}

/// The datagrams that a socket has received, without waiting.
pub(super) fn drain(socket: &UdpSocket) -> Vec<String> {
    socket.set_nonblocking(true).unwrap();
    let mut buffer = [0; 256];
    let next = || {
        socket
            .recv(&mut buffer)
            .ok()
            .map(|size| String::from_utf8_lossy(&buffer[..size]).into_owned())
    };
    std::iter::from_fn(next).collect()
}

/// Names of senders and receivers.
pub(crate) type Pairs = BTreeSet<(String, String)>;

/// The pairs of different namespaces for which `select` holds.
pub(crate) fn pairs(all: &[&Namespace], select: impl Fn(&Namespace, &Namespace) -> bool) -> Pairs {
    let both = all.iter().flat_map(|from| all.iter().map(move |to| (from, to)));
    both.filter(|(from, to)| from.name != to.name && select(from, to))
        .map(|(from, to)| (from.name.clone(), to.name.clone()))
        .collect()
}

/// Sends datagrams between all namespaces, and returns the pairs for which one arrived. It needs no reply, so it
/// also finds one-way leaks. It ends at `timeout`, or when all `awaited` pairs have delivered three rounds,
/// as later rounds queue behind whatever leaked in earlier ones.
pub(crate) fn deliveries(all: &[&Namespace], awaited: &Pairs, timeout: Duration) -> Pairs {
    let receivers: Vec<_> = all.iter().map(|to| (to, to.udp_socket())).collect();
    let (mut rounds, mut round, start) = ([const { Pairs::new() }; 3], 0, Instant::now());
    until("the datagrams", timeout + TIMEOUT, || {
        // Decided before sending, so that the datagrams of a slow first pass are collected by a second one.
        let is_last = start.elapsed() > timeout;
        for from in all {
            let sender = from.udp_socket();
            for (to, receiver) in receivers.iter().filter(|(to, _)| to.name != from.name) {
                let label = format!("{round} {} {}", from.name, to.name);
                let _ = sender.send_to(label.as_bytes(), (to.address, receiver.local_addr().unwrap().port()));
            }
        }
        for (to, receiver) in &receivers {
            for label in drain(receiver) {
                // Hosts use the same local subnets, so a datagram may arrive at a namesake of its address.
                if let [sent_in, from, target] = label.split(' ').collect::<Vec<_>>()[..]
                    && target == to.name
                {
                    rounds[sent_in.parse::<usize>().unwrap()].insert((from.to_owned(), to.name.clone()));
                }
            }
        }
        round += usize::from(rounds[round].is_superset(awaited));
        (round == rounds.len() || is_last).then_some(())
    });
    rounds.into_iter().flatten().collect()
}

/// Checks that exactly the `allowed` pairs deliver datagrams.
#[track_caller]
pub(super) fn assert_reachability(all: &[&Namespace], allowed: impl Fn(&str, &str) -> bool) {
    let expected = pairs(all, |from, to| allowed(&from.name, &to.name));
    let actual = deliveries(all, &expected, TIMEOUT);
    assert!(
        actual == expected,
        "missing: {:?}, leaked: {:?}",
        &expected - &actual,
        &actual - &expected
    );
}
