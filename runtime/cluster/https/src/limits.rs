//! The limits that are shared or that tests shrink. The others are constants beside their use.

use std::time::Duration;

/// Bounds memory and descriptors. A further client displaces an idle or stalled one, or is closed if all are busy.
const MAX_CONNECTIONS: usize = 10_000;
/// The least that RFC 9113 recommends. A further stream is refused.
const MAX_STREAMS: u32 = 100;
/// Enough for large cookies and Kerberos tickets. A larger head gets 431.
const MAX_HEADER_BYTES: u32 = 64 * 1024;
/// Closes connections that trickle their handshake or a request's head.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Ends requests whose client holds a task without sending its body. It is nginx's default. A client that takes nothing
/// for this long only loses its claim to a connection: behind large buffers, a steady reader looks the same.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Closes unused connections, well after the 60 s of common load balancers, so that those close first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Tasks are one hop away, so a slower one is probably gone. The request tries another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Covers the `stop-first` update of a single replica. Then the request gets 503.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// Is below the keep-alive time of common servers, so a task does not close a connection under a request that cannot
/// be repeated. Such a request opens a new connection instead.
const FRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// A client that leaves sooner has only changed its mind. One that leaves later counts against the task.
pub(crate) const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);
/// Lets a busy client send one more request, whose response announces the close. A quiet connection is closed.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Keeps old processes from piling up behind endless streams. Then the drain returns.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// The fields of an HTTP/1.1 head. Browsers keep 180 cookies for a site, and one response may set and delete them all.
/// A request with more gets 431, and a response 502.
pub(crate) const MAX_HEADER_FIELDS: usize = 500;
/// What one direction of a connection or stream buffers. Then the proxy stops reading from the sender.
pub(crate) const MAX_BUFFER_BYTES: usize = 64 * 1024;

/// The limits of one proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The open connections of clients.
    pub connections: usize,
    /// The concurrent streams of an HTTP/2 client.
    pub streams: u32,
    /// The size of a request's or response's head.
    pub header_bytes: u32,
    /// The time for the PROXY header and the TLS handshake, and again for a request's head.
    pub header: Duration,
    /// How long a client may withhold the body that it announced, or take nothing before another may displace it.
    pub stall: Duration,
    /// How long a connection of a client or to a task may be unused.
    pub idle: Duration,
    /// The time to connect to a task.
    pub connect: Duration,
    /// How long a request waits while no task works.
    pub hold: Duration,
    /// How long a connection may have been idle to carry a request that cannot be repeated.
    pub fresh: Duration,
    /// How long a client must have waited for a task before its leaving counts as that task's failure.
    pub patience: Duration,
    /// How long a client's connection may be idle during a drain.
    pub drain_idle: Duration,
    /// How long a drain waits for the connections to end.
    pub drain: Duration,
}

impl Limits {
    /// The buffer of an HTTP/1.1 connection, which must hold a whole head.
    pub(crate) fn buffer_bytes(&self) -> usize {
        MAX_BUFFER_BYTES.max(self.header_bytes as usize)
    }

    /// The time between sweeps, by which a connection can exceed its time limits.
    pub(crate) fn sweep_interval(&self) -> Duration {
        self.header.min(self.stall).min(self.idle).min(self.drain_idle) / 4
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: MAX_CONNECTIONS,
            streams: MAX_STREAMS,
            header_bytes: MAX_HEADER_BYTES,
            header: HEADER_TIMEOUT,
            stall: STALL_TIMEOUT,
            idle: IDLE_TIMEOUT,
            connect: CONNECT_TIMEOUT,
            hold: HOLD_TIMEOUT,
            fresh: FRESH_TIMEOUT,
            patience: ABANDON_TIMEOUT,
            drain_idle: DRAIN_IDLE_TIMEOUT,
            drain: DRAIN_TIMEOUT,
        }
    }
}
