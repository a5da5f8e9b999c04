//! A task. It passes requests for `/manual` to the test, and echoes all others.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use berth_https::{Endpoint, Protocol};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};

use crate::fixture::{Body, H1, Ingress, full, request, soon};

/// An address that refuses connections until it is served.
pub(crate) struct Port {
    pub(crate) endpoint: Endpoint,
    pub(crate) socket: TcpSocket,
}

pub(crate) struct Task {
    pub(crate) endpoint: Endpoint,
    calls: mpsc::UnboundedReceiver<Call>,
    state: Arc<State>,
}

struct State {
    host: u8,
    calls: mpsc::UnboundedSender<Call>,
    accepted: AtomicUsize,
    open: AtomicUsize,
    requests: AtomicUsize,
}

/// A request that waits for the test. Dropping it breaks the connection or resets the stream.
pub(crate) struct Call {
    pub(crate) request: Request<Incoming>,
    response: oneshot::Sender<Response<Body>>,
}

impl Port {
    /// The number of its host is also the task's name.
    pub(crate) fn new(host: u8, protocol: Protocol) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = SocketAddrV4::new([127, 0, 0, 1].into(), socket.local_addr().unwrap().port());
        Self {
            endpoint: Endpoint {
                address,
                host,
                protocol,
            },
            socket,
        }
    }

    pub(crate) fn serve(self) -> Task {
        let (endpoint, listener) = (self.endpoint, self.socket.listen(1024).unwrap());
        let (sender, calls) = mpsc::unbounded_channel();
        let state = Arc::new(State {
            host: endpoint.host,
            calls: sender,
            accepted: 0.into(),
            open: 0.into(),
            requests: 0.into(),
        });
        let shared = state.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(shared.clone().serve(stream, endpoint.protocol));
            }
        });
        Task { endpoint, calls, state }
    }
}

impl Task {
    pub(crate) fn start(host: u8, protocol: Protocol) -> Self {
        Port::new(host, protocol).serve()
    }

    pub(crate) fn http1(host: u8) -> Self {
        Self::start(host, Protocol::Http1)
    }

    pub(crate) async fn call(&mut self) -> Call {
        soon(self.calls.recv()).await.unwrap()
    }

    pub(crate) fn accepted(&self) -> usize {
        self.state.accepted.load(SeqCst)
    }

    pub(crate) fn open(&self) -> usize {
        self.state.open.load(SeqCst)
    }

    pub(crate) fn requests(&self) -> usize {
        self.state.requests.load(SeqCst)
    }

    /// Opens a WebSocket through the proxy, and returns the client's end and the task's.
    pub(crate) async fn websocket(&mut self, ingress: &Ingress) -> (TokioIo<Upgraded>, TokioIo<Upgraded>) {
        let offer = [("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")];
        let response = ingress.begin(H1, request("GET", "/manual", &offer, full(""))).await;
        let mut call = self.call().await;
        assert_eq!(call.request.headers()["upgrade"], "websocket");
        let own = hyper::upgrade::on(&mut call.request);
        call.respond_with(101, &offer, full(""));
        let client = soon(hyper::upgrade::on(response.await.unwrap())).await.unwrap();
        (TokioIo::new(client), TokioIo::new(soon(own).await.unwrap()))
    }
}

impl State {
    async fn serve(self: Arc<Self>, stream: TcpStream, protocol: Protocol) {
        self.accepted.fetch_add(1, SeqCst);
        self.open.fetch_add(1, SeqCst);
        stream.set_nodelay(true).unwrap();
        let state = self.clone();
        let service = hyper::service::service_fn(move |request| state.clone().respond(request));
        let stream = TokioIo::new(stream);
        let _ = match protocol {
            Protocol::Http1 => {
                http1::Builder::new()
                    .serve_connection(stream, service)
                    .with_upgrades()
                    .await
            }
            Protocol::H2c => {
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder
                    .max_header_list_size(1 << 20)
                    .serve_connection(stream, service)
                    .await
            }
        };
        self.open.fetch_sub(1, SeqCst);
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> io::Result<Response<Body>> {
        self.requests.fetch_add(1, SeqCst);
        let mut response = if request.uri().path() == "/manual" {
            let (response, receiver) = oneshot::channel();
            let _ = self.calls.send(Call { request, response });
            receiver.await.map_err(io::Error::other)?
        } else {
            Response::new(request.into_body().map_err(io::Error::other).boxed())
        };
        response
            .headers_mut()
            .insert("task", format!("task {}", self.host).parse().unwrap());
        Ok(response)
    }
}

impl Call {
    pub(crate) fn respond(self, body: Body) {
        self.respond_with(200, &[], body);
    }

    pub(crate) fn respond_with(self, status: u16, headers: &[(&str, &str)], body: Body) {
        let mut response = Response::builder().status(status);
        for &(name, value) in headers {
            response = response.header(name, value);
        }
        assert!(
            self.response.send(response.body(body).unwrap()).is_ok(),
            "the proxy gave up the request"
        );
    }

    /// All values of a header, joined by `|`.
    pub(crate) fn header(&self, name: &str) -> String {
        let values = self.request.headers().get_all(name).into_iter();
        values
            .map(|value| value.to_str().unwrap())
            .collect::<Vec<_>>()
            .join("|")
    }

    /// Waits until the proxy has given up the request.
    pub(crate) async fn canceled(&mut self) {
        soon(self.response.closed()).await;
    }
}
