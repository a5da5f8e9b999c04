//! Debian's registry of images, and a gate in front of it that does what registries and the way to them do: want tokens,
//! send elsewhere, break off.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::process::Process;
use crate::scratch::{Scratch, free_port};
use crate::wait::until;

/// Longest a registry takes to answer after its start.
const LONGEST_START: Duration = Duration::from_secs(60);

/// The token that the gate gives and takes.
const TOKEN: &str = "a-token-of-the-gate";

/// A registry with its blobs in a folder.
#[derive(Debug)]
pub struct Registry {
    process: Process,
    address: SocketAddr,
    config: PathBuf,
}

impl Registry {
    /// Starts one that speaks plain HTTP and lets everybody in.
    ///
    /// # Panics
    /// When it does not answer in time.
    #[must_use]
    pub fn start(scratch: &Scratch) -> Self {
        Self::start_with(scratch, "", "")
    }

    /// The same with more settings in the section `http`, and more sections.
    ///
    /// # Panics
    /// When it does not answer in time.
    #[must_use]
    pub fn start_with(scratch: &Scratch, http: &str, more: &str) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let config = scratch.join(&format!("registry-{}.yml", address.port()));
        let blobs = scratch.join("registry");
        let text = format!(
            "version: 0.1\nlog: {{level: warn}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: '{address}'{http}}}\n{more}\n",
            blobs.display()
        );
        std::fs::write(&config, text).unwrap();
        let process = serve(&config);
        let registry = Self {
            process,
            address,
            config,
        };
        registry.wait();
        registry
    }

    fn wait(&self) {
        until("a registry to listen", LONGEST_START, || {
            TcpStream::connect(self.address).ok()
        });
    }

    /// Ends it at once, and starts it again at the same place.
    pub fn kill_and_restart(&mut self) {
        self.process.kill();
        self.process = serve(&self.config);
        self.wait();
    }

    /// Where it listens; the beginning of its images' names.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

fn serve(config: &Path) -> Process {
    let mut command = Command::new("docker-registry");
    Process::start(command.arg("serve").arg(config), &config.with_extension("log"))
}

/// What a gate does.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    /// Wants a token, which this user gets, or everybody without one.
    pub token: Option<Option<(String, String)>>,
    /// Sends those who ask for blobs, or bring some, to another address of this host.
    pub redirects: bool,
    /// Breaks off answers with blobs after so many bytes, as often as the second number says.
    pub breaks: Option<(usize, usize)>,
    /// Answers searches with this document.
    pub finds: Option<String>,
    /// Answers questions for blobs with this status, as it does who only lets push.
    pub hides: Option<u16>,
    /// Answers everything with this status and these words.
    pub refuses: Option<(u16, String)>,
}

#[derive(Debug, Default)]
struct Seen {
    rules: Rules,
    requests: Vec<String>,
    /// What must never happen.
    leaks: Vec<String>,
}

/// A gate in front of a registry.
#[derive(Debug)]
pub struct Gate {
    address: SocketAddr,
    seen: Arc<Mutex<Seen>>,
}

impl Gate {
    /// Opens one in front of `registry`.
    ///
    /// # Panics
    /// When there is no free port.
    #[must_use]
    pub fn open(registry: SocketAddr, rules: Rules) -> Self {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
        let seen = Arc::new(Mutex::new(Seen {
            rules,
            ..Seen::default()
        }));
        let known = Arc::clone(&seen);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let known = Arc::clone(&known);
                // A client that goes away ends its thread.
                thread::spawn(move || drop(pass(socket, address, registry, &known)));
            }
        });
        Self { address, seen }
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Other rules from now on.
    pub fn change(&self, rules: Rules) {
        self.seen.lock().unwrap().rules = rules;
    }

    /// The requests since the last time: method, path, and what part of it.
    ///
    /// # Panics
    /// When a token or a password went where it must not.
    #[must_use]
    pub fn requests(&self) -> Vec<String> {
        let mut seen = self.seen.lock().unwrap();
        assert!(seen.leaks.is_empty(), "{:?}", seen.leaks);
        std::mem::take(&mut seen.requests)
    }
}

/// A request's head.
struct Head {
    method: String,
    path: String,
    headers: Vec<(String, String)>,
}

impl Head {
    fn read(reader: &mut impl BufRead) -> Option<Self> {
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        let mut words = line.split(' ');
        let (method, path) = (words.next()?.to_owned(), words.next()?.to_owned());
        let mut headers = Vec::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).ok()?;
            let Some((name, value)) = line.trim_end().split_once(": ") else {
                break;
            };
            headers.push((name.to_ascii_lowercase(), value.to_owned()));
        }
        Some(Self {
            method,
            path,
            headers,
        })
    }

    fn header(&self, wanted: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    }
}

fn answer(socket: &mut TcpStream, status: &str, headers: &str, body: &str) -> std::io::Result<()> {
    write!(
        socket,
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

/// What the gate answers without its registry.
fn answer_itself(socket: &mut TcpStream, head: &Head, rules: &Rules) -> Option<std::io::Result<()>> {
    if let Some((status, words)) = &rules.refuses {
        let body = format!(r#"{{"errors":[{{"code":"TOOMANYREQUESTS","message":"{words}"}}]}}"#);
        return Some(answer(socket, &format!("{status} No"), "", &body));
    }
    let is_question = head.method == "HEAD" && head.path.contains("/blobs/");
    if let Some(status) = rules.hides.filter(|_| is_question) {
        return Some(answer(socket, &format!("{status} No"), "", ""));
    }
    let is_search = head.path.starts_with("/v1/search?");
    if let Some(found) = rules.finds.as_ref().filter(|_| is_search) {
        let kind = "Content-Type: application/json\r\n";
        return Some(answer(socket, "200 OK", kind, found));
    }
    if head.path.starts_with("/token") {
        return Some(give_token(socket, head, rules));
    }
    let is_proxied = head.method == "CONNECT";
    is_proxied.then(|| answer(socket, "405 Method Not Allowed", "", ""))
}

/// Deals with the one request of a connection.
fn pass(
    mut socket: TcpStream,
    own: SocketAddr,
    registry: SocketAddr,
    seen: &Mutex<Seen>,
) -> std::io::Result<()> {
    let mut reader = BufReader::new(socket.try_clone()?);
    let Some(head) = Head::read(&mut reader) else {
        return Ok(());
    };
    let rules = {
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        let part = head
            .header("range")
            .map(|range| format!(" {range}"))
            .unwrap_or_default();
        seen.requests.push(format!("{} {}{part}", head.method, head.path));
        seen.rules.clone()
    };
    if let Some(answered) = answer_itself(&mut socket, &head, &rules) {
        return answered;
    }
    // Whoever takes it for a proxy sends whole URLs.
    let own_path = match head.path.strip_prefix("http://") {
        Some(url) => url.find('/').map_or("/", |slash| &url[slash..]),
        None => &head.path,
    };
    let (path, is_elsewhere) = match own_path.strip_prefix("/elsewhere") {
        Some(path) => (path.to_owned(), true),
        None => (own_path.to_owned(), false),
    };
    if is_elsewhere && head.header("authorization").is_some() {
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.leaks.push(format!("{} came with a token", head.path));
    }
    let knows = head.header("authorization") == Some(&format!("Bearer {TOKEN}"));
    if rules.token.is_some() && !knows && !is_elsewhere {
        let wanted = format!("WWW-Authenticate: Bearer realm=\"http://{own}/token\",service=\"gate\"\r\n");
        return answer(
            &mut socket,
            "401 Unauthorized",
            &wanted,
            r#"{"errors":[{"code":"UNAUTHORIZED","message":"authentication required"}]}"#,
        );
    }
    let is_blob = head.method == "GET" && path.contains("/blobs/");
    if is_blob && rules.redirects && !is_elsewhere {
        let to = format!("Location: http://127.0.0.2:{}/elsewhere{path}\r\n", own.port());
        return answer(&mut socket, "307 Temporary Redirect", &to, "");
    }
    if head.method == "POST" && rules.redirects {
        return send_on(socket, reader, &head, &path, registry, own);
    }
    let limit = rules.breaks.filter(|(_, times)| is_blob && *times > 0);
    if let Some((bytes, times)) = limit {
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.rules.breaks = Some((bytes, times - 1));
    }
    forward(
        socket,
        reader,
        &head,
        &path,
        registry,
        limit.map(|(bytes, _)| bytes),
    )
}

/// Hands on the beginning of an upload; its rest is to go to the other address.
fn send_on(
    mut socket: TcpStream,
    reader: BufReader<TcpStream>,
    head: &Head,
    path: &str,
    registry: SocketAddr,
    own: SocketAddr,
) -> std::io::Result<()> {
    let mut upstream = hand_on(reader, head, path, registry)?;
    let mut answered = String::new();
    upstream.read_to_string(&mut answered)?;
    let elsewhere = format!("Location: http://127.0.0.2:{}/elsewhere/", own.port());
    let answered = answered.replace(&format!("Location: http://{own}/"), &elsewhere);
    socket.write_all(answered.as_bytes())?;
    socket.shutdown(Shutdown::Both)
}

fn give_token(socket: &mut TcpStream, head: &Head, rules: &Rules) -> std::io::Result<()> {
    let wanted = rules.token.clone().flatten();
    let is_known = wanted.is_none_or(|(user, password)| {
        let joined = Command::new("sh")
            .args([
                "-c",
                "printf %s \"$0\" | base64 -w0",
                &format!("{user}:{password}"),
            ])
            .output();
        let joined = joined.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        head.header("authorization") == Some(&format!("Basic {}", joined.unwrap_or_default()))
    });
    if !is_known {
        return answer(
            socket,
            "401 Unauthorized",
            "",
            r#"{"details":"incorrect username or password"}"#,
        );
    }
    answer(
        socket,
        "200 OK",
        "Content-Type: application/json\r\n",
        &format!(r#"{{"token":"{TOKEN}","expires_in":300}}"#),
    )
}

/// Hands a request on and brings the answer back, or the beginning of it.
fn forward(
    socket: TcpStream,
    reader: BufReader<TcpStream>,
    head: &Head,
    path: &str,
    registry: SocketAddr,
    limit: Option<usize>,
) -> std::io::Result<()> {
    let mut upstream = hand_on(reader, head, path, registry)?;
    let mut client = &socket;
    match limit {
        None => drop(std::io::copy(&mut upstream, &mut client)?),
        Some(limit) => drop(std::io::copy(
            &mut (&mut upstream).take(limit as u64),
            &mut client,
        )?),
    }
    drop(upstream.shutdown(Shutdown::Both));
    socket.shutdown(Shutdown::Both)
}

/// Sends a request to the registry, whose answer is to be read from the connection.
fn hand_on(
    mut reader: BufReader<TcpStream>,
    head: &Head,
    path: &str,
    registry: SocketAddr,
) -> std::io::Result<TcpStream> {
    let mut upstream = TcpStream::connect(registry)?;
    write!(
        upstream,
        "{} {path} HTTP/1.1\r\nConnection: close\r\n",
        head.method
    )?;
    for (name, value) in &head.headers {
        // Its own tokens mean nothing behind it.
        let is_own = name == "authorization" && value.starts_with("Bearer ");
        if name != "connection" && !is_own {
            write!(upstream, "{name}: {value}\r\n")?;
        }
    }
    write!(upstream, "\r\n")?;
    let mut to = upstream.try_clone()?;
    thread::spawn(move || {
        // The body, until the client or the registry has enough.
        drop(std::io::copy(&mut reader, &mut to));
    });
    Ok(upstream)
}
