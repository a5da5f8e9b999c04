//! Debian's `docker-registry`, and a proxy in front of it that simulates token authentication, redirects and
//! interrupted downloads.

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

/// Timeout for the registry to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The bearer token that the proxy issues and accepts.
const TOKEN: &str = "a-token-of-the-gate";

/// A registry process that stores its blobs in a scratch directory.
#[derive(Debug)]
pub struct Registry {
    process: Process,
    address: SocketAddr,
    config: PathBuf,
}

impl Registry {
    /// Starts a registry with plain HTTP and no authentication.
    ///
    /// # Panics
    /// If the registry does not start listening in time.
    #[must_use]
    pub fn start(scratch: &Scratch) -> Self {
        Self::start_with(scratch, "", "")
    }

    /// Like `start`, with extra settings for the config's `http` section and extra top-level sections.
    ///
    /// # Panics
    /// If the registry does not start listening in time.
    #[must_use]
    pub fn start_with(scratch: &Scratch, http: &str, extra_sections: &str) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let config = scratch.join(&format!("registry-{}.yml", address.port()));
        let blobs = scratch.join("registry");
        let text = format!(
            "version: 0.1\nlog: {{level: warn}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: \
             {{addr: '{address}'{http}}}\n{extra_sections}\n",
            blobs.display()
        );
        std::fs::write(&config, text).unwrap();
        let process = spawn_registry(&config);
        let registry = Self {
            process,
            address,
            config,
        };
        registry.wait_until_listening();
        registry
    }

    fn wait_until_listening(&self) {
        until("a registry to listen", START_TIMEOUT, || {
            TcpStream::connect(self.address).ok()
        });
    }

    /// Kills the registry and restarts it with the same address and storage.
    pub fn kill_and_restart(&mut self) {
        self.process.kill();
        self.process = spawn_registry(&self.config);
        self.wait_until_listening();
    }

    /// The listen address, which is also the prefix of its image names.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

fn spawn_registry(config: &Path) -> Process {
    let mut command = Command::new("docker-registry");
    Process::start(command.arg("serve").arg(config), &config.with_extension("log"))
}

/// The behaviour that a registry proxy simulates.
#[derive(Debug, Clone, Default)]
pub struct ProxyRules {
    /// If `Some`, the proxy requires a bearer token. It issues tokens to the given (user, password), or to
    /// anyone for `Some(None)`.
    pub token: Option<Option<(String, String)>>,
    /// Redirects blob downloads and uploads to another address of this host.
    pub redirects: bool,
    /// Truncates blob responses: (bytes to send, number of responses to truncate).
    pub truncate_blobs: Option<(usize, usize)>,
    /// The JSON response to search requests.
    pub search_response: Option<String>,
    /// The status for blob `HEAD` requests, to simulate a push-only registry.
    pub blob_head_status: Option<u16>,
    /// Rejects every request with this status and message.
    pub reject_all: Option<(u16, String)>,
}

#[derive(Debug, Default)]
struct ProxyState {
    rules: ProxyRules,
    requests: Vec<String>,
    /// Requests that leaked credentials to a redirect target. Must stay empty.
    leaks: Vec<String>,
}

/// A fault-injecting HTTP proxy in front of a registry.
#[derive(Debug)]
pub struct RegistryProxy {
    address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
}

impl RegistryProxy {
    /// Starts a proxy in front of `registry`.
    ///
    /// # Panics
    /// When there is no free port.
    #[must_use]
    pub fn open(registry: SocketAddr, rules: ProxyRules) -> Self {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], listener.local_addr().unwrap().port()));
        let state = Arc::new(Mutex::new(ProxyState {
            rules,
            ..ProxyState::default()
        }));
        let shared_state = Arc::clone(&state);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let shared_state = Arc::clone(&shared_state);
                // Ignore errors: a client disconnect just ends its thread.
                thread::spawn(move || drop(handle_connection(socket, address, registry, &shared_state)));
            }
        });
        Self { address, state }
    }

    /// The proxy's listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the proxy's rules.
    pub fn set_rules(&self, rules: ProxyRules) {
        self.state.lock().unwrap().rules = rules;
    }

    /// The requests since the previous call: method, path and `Range` header.
    ///
    /// # Panics
    /// If a token or password leaked to a redirect target.
    #[must_use]
    pub fn take_request_log(&self) -> Vec<String> {
        let mut state = self.state.lock().unwrap();
        assert!(state.leaks.is_empty(), "{:?}", state.leaks);
        std::mem::take(&mut state.requests)
    }
}

/// The request line and headers of an HTTP request.
struct RequestHead {
    method: String,
    path: String,
    headers: Vec<(String, String)>,
}

impl RequestHead {
    fn read(reader: &mut impl BufRead) -> Option<Self> {
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        let mut parts = line.split(' ');
        let (method, path) = (parts.next()?.to_owned(), parts.next()?.to_owned());
        let mut headers = Vec::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).ok()?;
            let Some((name, value)) = line.trim_end().split_once(": ") else {
                break;
            };
            headers.push((name.to_ascii_lowercase(), value.to_owned()));
        }
        Some(Self { method, path, headers })
    }

    fn header(&self, wanted: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    }
}

fn write_response(socket: &mut TcpStream, status: &str, headers: &str, body: &str) -> std::io::Result<()> {
    write!(
        socket,
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

/// Handles the requests that the proxy does not forward to the registry; returns `None` for the others.
fn respond_locally(socket: &mut TcpStream, request: &RequestHead, rules: &ProxyRules) -> Option<std::io::Result<()>> {
    if let Some((status, message)) = &rules.reject_all {
        let body = format!(r#"{{"errors":[{{"code":"TOOMANYREQUESTS","message":"{message}"}}]}}"#);
        return Some(write_response(socket, &format!("{status} No"), "", &body));
    }
    let is_blob_head = request.method == "HEAD" && request.path.contains("/blobs/");
    if let Some(status) = rules.blob_head_status.filter(|_| is_blob_head) {
        return Some(write_response(socket, &format!("{status} No"), "", ""));
    }
    let is_search = request.path.starts_with("/v1/search?");
    if let Some(results) = rules.search_response.as_ref().filter(|_| is_search) {
        let content_type = "Content-Type: application/json\r\n";
        return Some(write_response(socket, "200 OK", content_type, results));
    }
    if request.path.starts_with("/token") {
        return Some(issue_token(socket, request, rules));
    }
    let is_connect = request.method == "CONNECT";
    is_connect.then(|| write_response(socket, "405 Method Not Allowed", "", ""))
}

/// Handles the single request of a connection.
fn handle_connection(
    mut socket: TcpStream,
    proxy_address: SocketAddr,
    registry: SocketAddr,
    state: &Mutex<ProxyState>,
) -> std::io::Result<()> {
    let mut reader = BufReader::new(socket.try_clone()?);
    let Some(request) = RequestHead::read(&mut reader) else {
        return Ok(());
    };
    let rules = {
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        let range_suffix = request
            .header("range")
            .map(|range| format!(" {range}"))
            .unwrap_or_default();
        state
            .requests
            .push(format!("{} {}{range_suffix}", request.method, request.path));
        state.rules.clone()
    };
    if let Some(result) = respond_locally(&mut socket, &request, &rules) {
        return result;
    }
    // Strip the scheme and host: clients that use this server as an HTTP forward proxy send absolute URLs.
    let request_path = match request.path.strip_prefix("http://") {
        Some(url) => url.find('/').map_or("/", |slash| &url[slash..]),
        None => &request.path,
    };
    let (path, is_redirected) = match request_path.strip_prefix("/elsewhere") {
        Some(path) => (path.to_owned(), true),
        None => (request_path.to_owned(), false),
    };
    if is_redirected && request.header("authorization").is_some() {
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        state.leaks.push(format!("{} came with a token", request.path));
    }
    let has_token = request.header("authorization") == Some(&format!("Bearer {TOKEN}"));
    if rules.token.is_some() && !has_token && !is_redirected {
        let challenge = format!("WWW-Authenticate: Bearer realm=\"http://{proxy_address}/token\",service=\"gate\"\r\n");
        return write_response(
            &mut socket,
            "401 Unauthorized",
            &challenge,
            r#"{"errors":[{"code":"UNAUTHORIZED","message":"authentication required"}]}"#,
        );
    }
    let is_blob = request.method == "GET" && path.contains("/blobs/");
    if is_blob && rules.redirects && !is_redirected {
        let location = format!(
            "Location: http://127.0.0.2:{}/elsewhere{path}\r\n",
            proxy_address.port()
        );
        return write_response(&mut socket, "307 Temporary Redirect", &location, "");
    }
    if request.method == "POST" && rules.redirects {
        return redirect_upload(socket, reader, &request, &path, registry, proxy_address);
    }
    let limit = rules.truncate_blobs.filter(|(_, times)| is_blob && *times > 0);
    if let Some((bytes, times)) = limit {
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        state.rules.truncate_blobs = Some((bytes, times - 1));
    }
    forward_to_registry(socket, reader, &request, &path, registry, limit.map(|(bytes, _)| bytes))
}

/// Forwards the POST that starts a blob upload and rewrites the response's `Location`, so that the upload
/// continues at another address of this host.
fn redirect_upload(
    mut socket: TcpStream,
    reader: BufReader<TcpStream>,
    request: &RequestHead,
    path: &str,
    registry: SocketAddr,
    proxy_address: SocketAddr,
) -> std::io::Result<()> {
    let mut upstream = send_upstream(reader, request, path, registry)?;
    let mut response = String::new();
    upstream.read_to_string(&mut response)?;
    let location = format!("Location: http://127.0.0.2:{}/elsewhere/", proxy_address.port());
    let response = response.replace(&format!("Location: http://{proxy_address}/"), &location);
    socket.write_all(response.as_bytes())?;
    socket.shutdown(Shutdown::Both)
}

fn issue_token(socket: &mut TcpStream, request: &RequestHead, rules: &ProxyRules) -> std::io::Result<()> {
    let credentials = rules.token.clone().flatten();
    let is_authorized = credentials.is_none_or(|(user, password)| {
        let encoded = Command::new("sh")
            .args(["-c", "printf %s \"$0\" | base64 -w0", &format!("{user}:{password}")])
            .output();
        let encoded = encoded.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        request.header("authorization") == Some(&format!("Basic {}", encoded.unwrap_or_default()))
    });
    if !is_authorized {
        return write_response(
            socket,
            "401 Unauthorized",
            "",
            r#"{"details":"incorrect username or password"}"#,
        );
    }
    write_response(
        socket,
        "200 OK",
        "Content-Type: application/json\r\n",
        &format!(r#"{{"token":"{TOKEN}","expires_in":300}}"#),
    )
}

/// Forwards a request and relays the response, truncated to `limit` bytes if set.
fn forward_to_registry(
    socket: TcpStream,
    reader: BufReader<TcpStream>,
    request: &RequestHead,
    path: &str,
    registry: SocketAddr,
    limit: Option<usize>,
) -> std::io::Result<()> {
    let mut upstream = send_upstream(reader, request, path, registry)?;
    let mut client = &socket;
    match limit {
        None => drop(std::io::copy(&mut upstream, &mut client)?),
        Some(limit) => drop(std::io::copy(&mut (&mut upstream).take(limit as u64), &mut client)?),
    }
    drop(upstream.shutdown(Shutdown::Both));
    socket.shutdown(Shutdown::Both)
}

/// Sends a request to the registry and returns the connection to read the response from.
fn send_upstream(
    mut reader: BufReader<TcpStream>,
    request: &RequestHead,
    path: &str,
    registry: SocketAddr,
) -> std::io::Result<TcpStream> {
    let mut upstream = TcpStream::connect(registry)?;
    write!(upstream, "{} {path} HTTP/1.1\r\nConnection: close\r\n", request.method)?;
    for (name, value) in &request.headers {
        // Strip the proxy's bearer token, which the registry does not know.
        let is_proxy_token = name == "authorization" && value.starts_with("Bearer ");
        if name != "connection" && !is_proxy_token {
            write!(upstream, "{name}: {value}\r\n")?;
        }
    }
    write!(upstream, "\r\n")?;
    let mut upstream_writer = upstream.try_clone()?;
    thread::spawn(move || {
        // Copy the request body until either side closes.
        drop(std::io::copy(&mut reader, &mut upstream_writer));
    });
    Ok(upstream)
}
