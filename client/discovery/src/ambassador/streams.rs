//! Passes connections on.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_relay::{accept_streams, pass_on, prepare_stream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::balance::Lease;
use super::figures::count;
use super::route::Route;
use super::search::Search;

/// Takes connections until `stopped` says so, and returns when the last of them has ended.
pub(super) async fn serve(listener: TcpListener, route: Arc<Route>, mut stopped: watch::Receiver<bool>) {
    let stopped = async { drop(stopped.wait_for(|stopped| *stopped).await) };
    let attend = |client| {
        let route = Arc::clone(&route);
        async move {
            if let Err(error) = attend(client, &route).await {
                tracing::debug!(service = route.service, %error, "a connection ended");
            }
        }
    };
    let mut connections = accept_streams(listener, &route.places, stopped, attend).await;
    while connections.join_next().await.is_some() {}
}

/// What comes of a connection to an instance before anything was passed on.
enum Beginning {
    /// One of the two has said something.
    Speaks,
    HungUp,
    Failed(io::Error),
    /// The instance has left, and there is another.
    Left,
}

async fn attend(mut client: TcpStream, route: &Route) -> io::Result<()> {
    let (begun, figures) = (Instant::now(), &route.figures);
    count(&figures.connections);
    prepare_stream(&client)?;
    let mut search = Search::begin(route);
    let (mut service, lease) = loop {
        let Some((service, lease)) = search.next().await else {
            return Ok(());
        };
        prepare_stream(&service)?;
        match beginning(&client, &service, &lease).await {
            Beginning::Speaks => break (service, lease),
            Beginning::HungUp => search.hung_up(&lease),
            Beginning::Failed(error) => search.failed(&lease, &error),
            Beginning::Left => search = Search::begin(route),
        }
    };
    let add = |counter: &AtomicU64, length| counter.fetch_add(length, Ordering::Relaxed);
    let mut first = true;
    let asked = |length| {
        add(&figures.bytes_to_service, length);
    };
    let answered = |length| {
        if std::mem::take(&mut first) {
            figures.answer.add(begun.elapsed());
        }
        add(&figures.bytes_to_clients, length);
    };
    tokio::select! {
        passed = pass_on(&mut client, &mut service, asked, answered) => passed,
        () = lease.cut() => {
            count(&figures.cut);
            Ok(())
        }
    }
}

async fn beginning(client: &TcpStream, service: &TcpStream, lease: &Lease) -> Beginning {
    let (mut byte, mut from_client) = ([0], [0]);
    tokio::select! {
        // What an instance has to say of itself goes before what it would be told.
        biased;
        peeked = service.peek(&mut byte) => match peeked {
            Ok(0) => Beginning::HungUp,
            Ok(_) => Beginning::Speaks,
            Err(error) => Beginning::Failed(error),
        },
        // Its end is to be passed on as well, and an error comes again when it is read.
        _ = client.peek(&mut from_client) => Beginning::Speaks,
        () = lease.cut() => Beginning::Left,
    }
}

#[cfg(test)]
mod tests;
