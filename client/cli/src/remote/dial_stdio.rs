//! `berth system dial-stdio`: the host's end of an `ssh://` address, for Docker's clients and Berth's.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use berth_sdk::{Endpoint, EtcdClient};
use berth_wire::message;
use berth_wire::message::MessageError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, Stdin, copy, stdin, stdout};
use tokio::net::{TcpStream, UnixStream};

use super::engine_client;
use super::multiplex::{self, ACCEPTANCE, Api, OFFER, OFFER_START, hangup};
use crate::args::GlobalFlags;
use crate::commands::remedies;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::print_diagnostic;

/// Relays standard input and output until the engine closes the connection, or serves a client's streams.
pub(crate) async fn run(global: &GlobalFlags) -> Outcome {
    let client = engine_client(global)?;
    let Endpoint::Unix(path) = client.endpoint() else {
        return Err(Failure::usage(format!(
            "--host {:?}: dial-stdio needs a unix socket",
            global.host
        )));
    };
    let socket = connect_socket(path)
        .await
        .map_err(|error| Failure::new(FAILED, error))?;

    // Read only as much as it takes to tell an offer of streams from a plain Docker request.
    let mut input = BufReader::new(stdin());
    let mut start = Vec::new();
    while start != OFFER && OFFER.starts_with(&start) {
        let byte = tokio::select! {
            byte = input.read_u8() => byte.ok(),
            _ = socket.readable() => None,
        };
        let Some(byte) = byte else { break };
        start.push(byte);
    }

    if start == OFFER {
        drop(socket);
        serve_streams(input, path, &global.endpoints).await?;
        return Ok(0);
    }
    if start.starts_with(OFFER_START) {
        // ssh shows this even if the client then fails before the engine can compare their releases.
        print_diagnostic(format!(
            "warning: this host runs Berth {}, and the client is of another release",
            env!("CARGO_PKG_VERSION")
        ));
    }

    let mut output = stdout();
    let (mut reader, mut writer) = socket.into_split();
    berth_futures::spawn(async move {
        // The engine may stop reading while it still has output.
        drop(writer.write_all(&start).await);
        drop(copy(&mut input, &mut writer).await);
        drop(writer.shutdown().await);
    });
    let copied = tokio::select! {
        copied = copy(&mut reader, &mut output) => copied,
        // A followed log may never have the next line, whose write would fail.
        () = hangup(io::stdout()) => Ok(0),
    };
    copied.and(output.flush().await)?;
    Ok(0)
}

async fn serve_streams(input: BufReader<Stdin>, socket: &Path, endpoints: &str) -> io::Result<()> {
    let mut output = stdout();
    output.write_all(ACCEPTANCE).await?;
    output.flush().await?;

    let connect = |api: Api| connect(api, socket.to_owned(), endpoints.to_owned());
    let served = multiplex::serve(tokio::io::join(input, output), connect).await;
    served.map_err(io::Error::other)
}

async fn connect_socket(path: &Path) -> anyhow::Result<UnixStream> {
    let socket = UnixStream::connect(path).await;
    socket.with_context(|| format!("cannot connect to {}", path.display()))
}

/// The store sees a client like any other on this host, so its authentication applies.
async fn connect(api: Api, socket: PathBuf, endpoints: String) -> anyhow::Result<UnixStream> {
    if api == Api::Engine {
        return connect_socket(&socket).await;
    }
    // Berth's own sockets give root on this host anyway. A key that is forced to a filtering proxy must gain nothing.
    let socket = socket.canonicalize()?;
    ensure!(
        socket.ends_with(berth_wire::cluster::SOCKET) || socket.ends_with("berth.sock"),
        "{} does not lead to a store: --endpoints names one",
        socket.display()
    );
    let endpoint = EtcdClient::from_list(&endpoints)?.endpoints().next().cloned();
    match endpoint {
        Some(Endpoint::Unix(path)) => connect_socket(&path).await,
        Some(Endpoint::Tcp { host, port, tls: false }) => {
            let stream = TcpStream::connect((host.trim_matches(['[', ']']), port)).await;
            let stream = stream.with_context(|| format!("its store is not at {host}:{port}"))?;
            stream.set_nodelay(true)?;
            // The relay only reads, writes and shuts down, which is the same for both kinds of socket.
            Ok(UnixStream::from_std(OwnedFd::from(stream.into_std()?).into())?)
        }
        Some(Endpoint::Tcp { .. }) | None => {
            bail!(MessageError(message!(
                "its store needs TLS. Use --endpoints, or a grant from a host: {}",
                remedies::grant()
            )))
        }
    }
}
