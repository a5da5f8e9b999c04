//! The link to an `ssh://` host. A command has one, which all its clients share.

mod login;
mod process;
mod sessions;
mod url;

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use berth_futures::boxed;
use berth_wire::message;
use berth_wire::message::{Message, MessageError};
use tokio::net::UnixStream;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::OnLoss;
use super::multiplex::{Api, Client};
use crate::plumbing::exit::error_message;
use crate::plumbing::terminal::print_diagnostic;
use login::{Login, Settings};
use process::ControlDirectory;
pub(crate) use process::{SUBCOMMAND, exec};
pub(super) use url::{SCHEME, SshUrl};

/// A client's request for a connection. The client waits for the response, which bounds the queue.
type Request = (Api, oneshot::Sender<io::Result<UnixStream>>);

static REQUESTS: OnceLock<UnboundedSender<Request>> = OnceLock::new();

/// The pause before each login after a link was lost.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// The requests of a command's clients, and the connection that serves them.
pub(super) struct Link {
    connection: Connection,
    requests: UnboundedReceiver<Request>,
}

/// An authenticated connection to a host.
struct Connection {
    settings: Settings,
    login: Login,
}

/// Logs in. This precedes the command, so that its timeouts do not include a prompt or the handshake.
pub(super) async fn open(url: SshUrl) -> anyhow::Result<Link> {
    let connection = Connection::open(url).await?;
    let (sender, requests) = unbounded_channel();
    REQUESTS.get_or_init(|| sender);
    Ok(Link { connection, requests })
}

/// Opens a connection through the link. Fails if there is none, as during a shell's completion.
pub(super) async fn connect(api: Api) -> io::Result<UnixStream> {
    let (sender, response) = oneshot::channel();
    drop(REQUESTS.get().ok_or(io::ErrorKind::NotConnected)?.send((api, sender)));
    response.await.map_err(|_| io::ErrorKind::NotConnected)?
}

impl Link {
    /// Serves [`connect`]. Returns only if the link is lost, and the command is to fail then.
    pub(super) async fn serve(mut self, on_loss: OnLoss) -> anyhow::Error {
        loop {
            let url = self.connection.settings.url.clone();
            let error = self.connection.serve(&mut self.requests).await;
            if on_loss == OnLoss::Fail {
                return error;
            }

            print_diagnostic(message!("{}; trying again", error_message(&error)));
            self.connection = tokio::select! {
                connection = Connection::reopen(&url) => connection,
                () = refuse(&mut self.requests) => return error,
            };
            print_diagnostic(format!("connected to {} again", url.endpoint()));
        }
    }
}

impl Connection {
    async fn open(url: SshUrl) -> anyhow::Result<Self> {
        let settings = Settings::read(url)?;
        // Only a host without streams needs the directory, and even there it only saves logins.
        let control = (!settings.has_own_master)
            .then(ControlDirectory::create)
            .and_then(Result::ok);
        let login = settings.log_in(control).await;
        let login = login.with_context(|| format!("cannot connect to {}", settings.url.endpoint()))?;
        Ok(Self { settings, login })
    }

    /// Tries until a login succeeds. ssh itself prints why one has failed.
    async fn reopen(url: &SshUrl) -> Self {
        loop {
            sleep(RECONNECT_INTERVAL).await;
            if let Ok(connection) = Self::open(url.clone()).await {
                return connection;
            }
        }
    }

    /// Serves requests until the connection is lost.
    async fn serve(self, requests: &mut UnboundedReceiver<Request>) -> anyhow::Error {
        let endpoint = self.settings.url.endpoint();
        let result = if self.login.has_streams {
            serve_streams(self.login, requests).await
        } else {
            sessions::serve(self.settings, self.login, requests).await
        };
        let error = result.err().unwrap_or_else(|| anyhow!("ssh has ended"));
        error.context(format!("the connection to {endpoint} broke"))
    }
}

/// Fails each request at once, so that none waits for a login that may take hours.
async fn refuse(requests: &mut UnboundedReceiver<Request>) {
    while let Some((_, response)) = requests.recv().await {
        drop(response.send(Err(io::Error::other("ssh is not connected"))));
    }
}

async fn serve_streams(login: Login, requests: &mut UnboundedReceiver<Request>) -> anyhow::Result<()> {
    drop(login.control);
    let (client, session) = Client::start(login.socket).await?;

    // The streams end with this function, so that a command that goes on does not wait on them.
    let mut relays = JoinSet::new();
    let opening = async {
        while let Some(request) = requests.recv().await {
            while relays.try_join_next().is_some() {}
            relays.spawn(boxed(relay(client.clone(), request)));
        }
    };
    let result = tokio::select! {
        result = session => result,
        () = opening => Ok(()),
    };

    let is_garbled = result.is_err_and(|error| error.is_library());
    anyhow::ensure!(!is_garbled, "another program of the login writes to its output");
    login.ssh.wait().await?;
    Ok(())
}

async fn relay(client: Client, (api, response): Request) {
    let opened = match client.open(api).await {
        Ok(stream) if api == Api::Store => stream.opened().await,
        // The login has shown that the engine is there, so its requests save this round trip.
        result => result,
    };

    match opened.and_then(|stream| Ok((stream, UnixStream::pair()?))) {
        Ok((stream, (ours, theirs))) => {
            drop(response.send(Ok(theirs)));
            stream.relay(ours).await;
        }
        Err(error) => {
            // The stream's protocol carries only a text. A grant is all that its other end advises.
            let message = Message::received(&error.to_string(), &[crate::commands::remedies::grant()]);
            drop(response.send(Err(io::Error::new(error.kind(), MessageError(message)))));
        }
    }
}
