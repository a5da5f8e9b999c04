//! Connects a client to a TCP port of a container, for `berth ambassador` on another machine.
//!
//! The client names a container and a port, never an address, so that the host cannot be made to connect elsewhere.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use berth_engine::{Container, NetworkState, Status};
use berth_plan::Network;
use berth_wire::failure::chain;
use http::{Request, header};
use rustix::net::sockopt::set_socket_keepalive;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::attach::{acquire_attach_permit, upgrade_response};
use super::cluster_port::proxy_upgraded;
use super::upgrade::Upgrade;
use super::{Api, ApiResult};
use crate::error::Failure;

/// After this time, the container's next address is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A container at the end of a longer chain of `--network container:` has no address.
const MAX_SHARING_DEPTH: usize = 16;

pub(super) async fn open(api: &Arc<Api>, reference: &str, port: &str, mut request: Request<Body>) -> ApiResult {
    let number = port.parse::<u16>().ok().filter(|number| *number > 0);
    let port = number.ok_or_else(|| Failure::BadParameter {
        name: "port",
        value: port.to_owned(),
    })?;
    let container = api.engine.containers().find(reference).await?.container;
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(Failure::TunnelWithoutUpgrade);
    }
    let permit = acquire_attach_permit(api)?;
    let stream = connect(api, &container, port).await.map_err(|cause| Failure::Tunnel {
        container: container.name.clone(),
        port,
        cause,
    })?;
    let (client, mut stop) = (Upgrade::from_request(&mut request), api.stop.subscribe());
    berth_futures::spawn(async move {
        let stopped = async { drop(stop.wait_for(|stop| *stop).await) };
        tokio::select! {
            // Either end may reset the connection, which is no error of the engine.
            _ = proxy_upgraded(client, Box::new(stream)) => {}
            () = stopped => {}
        }
        drop(permit);
    });
    Ok(upgrade_response())
}

/// Tries each address of the container, since a server may listen in only one of its networks.
async fn connect(api: &Api, container: &Arc<Container>, port: u16) -> Result<TcpStream, String> {
    let mut cause = "it has no network".to_owned();
    for address in addresses(api, container, port).await? {
        match dial(SocketAddr::from((address, port))).await {
            Ok(stream) => return Ok(stream),
            Err(error) => cause = chain(&error),
        }
    }
    Err(cause)
}

async fn addresses(api: &Api, container: &Arc<Container>, port: u16) -> Result<Vec<Ipv4Addr>, String> {
    let mut owner = Arc::clone(container);
    for _ in 0..MAX_SHARING_DEPTH {
        let shared = owner.spec.network_of.clone();
        let Some(id) = shared.filter(|_| owner.run.status == Status::Running) else {
            break;
        };
        let found = api.engine.containers().find(&id).await;
        owner = found.map_err(|error| error.to_string())?.container;
    }
    // The former address of a stopped container may be another one's now.
    if owner.run.status != Status::Running {
        return Err(format!("{} is not running", owner.name));
    }
    if owner.spec.network != Network::Host {
        let own = owner.run.place.iter().flat_map(NetworkState::addresses);
        return Ok(own.map(|own| own.address).collect());
    }
    // Any other port of the host may be anybody's.
    if container.ports().contains(&(port, "tcp".to_owned())) {
        Ok(vec![Ipv4Addr::LOCALHOST])
    } else {
        Err("it has the host's network, and does not expose that port".to_owned())
    }
}

async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    set_socket_keepalive(&stream, true)?;
    Ok(stream)
}
