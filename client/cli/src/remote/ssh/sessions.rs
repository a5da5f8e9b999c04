//! One ssh session for each connection, for a host whose `dial-stdio` does not take our streams, as Docker's does not.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use berth_futures::boxed;
use berth_wire::message;
use berth_wire::message::MessageError;
use tokio::io::{AsyncWriteExt as _, copy, sink, split};
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Request;
use super::login::{Login, SSH_ERROR, Settings};
use super::process::{ControlDirectory, Ssh, socket_pair};
use crate::commands::remedies;
use crate::remote::multiplex::{Api, OFFER};

/// sshd allows ten. One keeps the login open, and one may still be closing. Further connections wait.
const MAX_SESSIONS_PER_LOGIN: usize = 8;
/// If no session ends for this long, they are following logs or events, and another login adds more.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);
/// The engine closes a connection that is idle for 30 s, and the login would end with it.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Forwards to the host's store, which takes no session.
const STORE_OPTION: &str = "-W127.0.0.1:2379";

/// The right to one session, as the options that lead to its login.
type Slot = Vec<String>;

struct Pool {
    settings: Settings,
    /// See [`Login::mismatch`].
    mismatch: Option<String>,
    free: Mutex<UnboundedReceiver<Slot>>,
    returns: UnboundedSender<Slot>,
}

/// Serves requests until the link is lost.
pub(super) async fn serve(
    settings: Settings,
    login: Login,
    requests: &mut UnboundedReceiver<Request>,
) -> anyhow::Result<()> {
    let (returns, free) = unbounded_channel();
    let pool = Arc::new(Pool {
        settings,
        mismatch: login.mismatch.clone(),
        free: Mutex::new(free),
        returns,
    });
    let (first, mut tasks) = (pool.add_slots(&login), JoinSet::new());
    tasks.spawn(boxed(keep_open(login)));
    loop {
        tokio::select! {
            Some(result) = tasks.join_next() => result??,
            request = requests.recv() => {
                let (api, response) = request.context("the command has ended")?;
                let (ours, theirs) = socket_pair()?;
                match api {
                    Api::Engine => tasks.spawn(boxed(Arc::clone(&pool).run_session(theirs))),
                    Api::Store => tasks.spawn(boxed(Arc::clone(&pool).forward_to_store(first.clone(), theirs))),
                };
                drop(response.send(Ok(ours)));
            }
        }
    }
}

/// Fails if the link is lost. If only the daemon restarts, further sessions log in by themselves.
async fn keep_open(login: Login) -> anyhow::Result<()> {
    let (mut reader, mut writer) = split(login.socket);
    berth_futures::spawn(async move { copy(&mut reader, &mut sink()).await });
    berth_futures::spawn(async move {
        while writer.write_all(OFFER).await.is_ok() {
            sleep(PING_INTERVAL).await;
        }
    });
    let code = login.ssh.wait().await?.code();
    ensure!(code.is_some_and(|code| code != SSH_ERROR), "ssh has ended");
    // Slots still name the directory, so no other user may get its name.
    std::future::pending().await
}

impl Pool {
    fn add_slots(&self, login: &Login) -> Slot {
        let slot = login
            .control
            .as_ref()
            .map(|control| control.options(false))
            .unwrap_or_default();
        for _ in 0..MAX_SESSIONS_PER_LOGIN {
            drop(self.returns.send(slot.clone()));
        }
        slot
    }

    async fn take_slot(&self) -> anyhow::Result<Slot> {
        let mut free = self.free.lock().await;
        loop {
            if let Ok(Some(slot)) = timeout(SLOT_TIMEOUT, free.recv()).await {
                return Ok(slot);
            }
            let login = self.settings.log_in(Some(ControlDirectory::create()?)).await?;
            self.add_slots(&login);
            berth_futures::spawn(keep_open(login));
        }
    }

    async fn run_session(self: Arc<Self>, socket: OwnedFd) -> anyhow::Result<()> {
        let slot = self.take_slot().await?;
        Ssh::start(&self.settings.arguments(slot.clone()), socket)?
            .wait()
            .await?;
        drop(self.returns.send(slot));
        Ok(())
    }

    async fn forward_to_store(self: Arc<Self>, mut options: Slot, socket: OwnedFd) -> anyhow::Result<()> {
        options.push(STORE_OPTION.to_owned());
        // The socket stays open meanwhile, so that the command ends with this error instead of a broken connection.
        let status = Ssh::start(&self.settings.arguments(options), socket.try_clone()?)?
            .wait()
            .await?;
        if status.code() != Some(SSH_ERROR) {
            return Ok(());
        }

        if let Some(mismatch) = &self.mismatch {
            bail!("ssh cannot forward to its store: {mismatch}");
        }
        bail!(MessageError(message!(
            "ssh cannot forward to its store. Let the key run Berth's dial-stdio, or use a grant: {}",
            remedies::grant()
        )))
    }
}
