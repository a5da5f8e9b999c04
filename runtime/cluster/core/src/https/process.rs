//! Connects the proxy of `berth_https` with the process of `berth_exec::https`, which treats its table as bytes.

use std::io;
use std::net::TcpListener;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use berth_exec::https::{Content, HTTPS_PORT, Handler, HttpsConfig, Supervisor};
use berth_https::{Limits, Proxy, Report, Scheme, Table};
use berth_wire::failure::chain;
use tokio::runtime::Runtime;

/// The shortest wait that involves the runtime's driver, which also polls the sockets.
const DRIVER_TICK: Duration = Duration::from_millis(1);

/// This host's proxy process. Dropping it leaves the process running. Its methods block.
#[derive(Debug)]
pub(crate) struct ProxyProcess(Mutex<State>);

#[derive(Debug)]
struct State {
    supervisor: Supervisor,
    /// The last table, with its encoded form.
    last: Option<(Table, Content)>,
}

/// The state of a proxy that has the table.
#[derive(Debug)]
pub(crate) struct Applied {
    /// The ports that another program holds.
    pub(crate) taken_ports: Vec<u16>,
    pub(crate) report: Report,
}

impl ProxyProcess {
    pub(crate) fn new(settings: &HttpsConfig) -> Self {
        Self(Mutex::new(State {
            supervisor: Supervisor::new(settings.clone()),
            last: None,
        }))
    }

    /// Makes a process serve `table`; see [`Supervisor::apply`]. The error is a message for operators.
    pub(crate) fn apply(&self, table: &Table) -> Result<Applied, String> {
        let State { supervisor, last } = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, content) = match last.take().filter(|(known, _)| known == table) {
            Some(unchanged) => last.insert(unchanged),
            None => last.insert((table.clone(), encode(table)?)),
        };
        let serving = supervisor.apply(content).map_err(|error| chain(&error))?;
        Ok(Applied {
            taken_ports: serving.taken_ports,
            // A proxy with an unreadable report still serves.
            report: serde_json::from_slice(&serving.report).unwrap_or_default(),
        })
    }

    /// Closes the ports and ends the process; see [`Supervisor::remove`].
    pub(crate) fn remove(&self) -> Result<(), String> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.last = None;
        state.supervisor.remove().map_err(|error| chain(&error))
    }
}

fn encode(table: &Table) -> Result<Content, String> {
    let endpoints = table.backends.values().flat_map(|backend| &backend.endpoints);
    let bytes = serde_json::to_vec(table).map_err(|error| chain(&error))?;
    Content::new(bytes, endpoints.map(|endpoint| endpoint.address)).map_err(|error| chain(&error))
}

/// Runs the hidden mode `__https`. Call it before spawning a thread.
pub fn run_proxy() -> ! {
    berth_exec::https::run(|workers| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers)
            .enable_all()
            .build()?;
        let proxy = runtime.block_on(async { Proxy::new(Limits::default()) });
        Ok(RunningProxy { runtime, proxy })
    })
}

struct RunningProxy {
    runtime: Runtime,
    proxy: Proxy,
}

impl Handler for RunningProxy {
    fn set_table(&self, table: &[u8]) -> io::Result<()> {
        self.proxy.set_table(serde_json::from_slice(table)?);
        Ok(())
    }

    fn listen(&self, listener: TcpListener, port: u16) -> io::Result<()> {
        let scheme = if port == HTTPS_PORT {
            Scheme::Https
        } else {
            Scheme::Http
        };
        self.proxy.listen(listener, scheme)
    }

    fn report(&self) -> io::Result<Vec<u8>> {
        let (_context, proxy) = (self.runtime.enter(), self.proxy.clone());
        let on_worker = berth_futures::spawn(async move {
            tokio::time::sleep(DRIVER_TICK).await;
            proxy.report()
        });
        Ok(serde_json::to_vec(&self.runtime.block_on(on_worker)?)?)
    }

    fn drain(&self) {
        self.runtime.block_on(self.proxy.drain());
    }
}
