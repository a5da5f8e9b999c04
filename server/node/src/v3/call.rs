//! One call: who makes it, and the ways to the state that all handlers share.

use super::failure::Failure;
use super::inbound::Wire;
use super::outbound::{Encoding, Reply};
use super::token;
use crate::budget::{Account, Charge, Class, Permit, Reservation, StatePin, Upload};
use crate::requests::{Published, Shared};
use crate::v2::{App, auth};
use crate::v3_shared::Condition;
use berth_etcd3::{Done, Error, ResponseHeader};
use berth_mvcc::{Keyspace, Outcome};
use berth_store::{Caller, Kind, Rights, V3_LEVEL, V3Command, V3Write};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, header};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often, and how long each time, a call waits for members that have not said yet which version they are. Members that start
/// together meet within that time.
const MEETING_LOOKS: usize = 100;
const MEETING_LOOK: Duration = Duration::from_millis(20);

/// What a field of the metadata takes beside its name and value.
const FIELD_BYTES: usize = 128;

/// A call of any method.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) app: Arc<App>,
    pub(super) encoding: Encoding,
    pub(super) headers: HeaderMap,
    /// The common name of the client's certificate.
    certified: Option<Arc<str>>,
    charge: Charge,
    upload: Mutex<Option<Upload>>,
}

/// Whether a read has to see every write that was answered before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    Linearizable,
    /// What this member has will do.
    Serializable,
}

/// A write that was carried out.
pub(super) struct Written {
    pub(super) header: ResponseHeader,
    /// Of a transaction.
    pub(super) outcome: Option<Outcome>,
}

impl Written {
    pub(super) fn done(self) -> Done {
        Done {
            header: Some(self.header),
        }
    }
}

/// Lets those pass who may do everything.
pub(super) fn root(rights: &Rights<'_>, _: &Keyspace) -> Result<(), Error> {
    rights.check_root()
}

/// Lets all users pass, and everybody while credentials do not count.
pub(super) fn any_user(_: &Rights<'_>, _: &Keyspace) -> Result<(), Error> {
    Ok(())
}

impl Call {
    pub(super) fn new(
        app: &Arc<App>,
        account: &Arc<Account>,
        encoding: Encoding,
        headers: HeaderMap,
        certified: Option<Arc<str>>,
    ) -> Call {
        let fields = headers
            .iter()
            .map(|(name, value)| FIELD_BYTES + name.as_str().len() + value.len());
        let charge = account.charge(fields.sum());
        Call {
            app: Arc::clone(app),
            encoding,
            headers,
            certified,
            charge,
            upload: Mutex::default(),
        }
    }

    pub(super) fn account(&self) -> &Arc<Account> {
        &self.charge.account
    }

    /// The charge of its request.
    pub(super) fn upload(&self) -> MutexGuard<'_, Option<Upload>> {
        self.upload.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the memory of a response. That depends on this client, so other clients' requests do not wait with it.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        if let Some(reservation) = self.account().try_reserve(bytes) {
            return reservation;
        }
        self.leave_pools();
        self.account().reserve(bytes).await
    }

    fn leave_pools(&self) {
        self.upload().iter_mut().for_each(Upload::leave_pools);
    }

    /// Checks the credentials before a long request is read, so that it gets its sender's share of the memory.
    pub(super) async fn classify(&self) {
        if self.account().class() == Class::Unauthenticated {
            // Wrong ones are refused by the handler.
            drop(Box::pin(self.judge(&any_user)).await);
        }
    }

    /// For a reader that keeps the present state while it waits for a turn, or for its client.
    pub(super) fn pin_state(&self) -> StatePin {
        self.account().pin(self.shared().published.load().view.bytes())
    }

    /// Whether all members know the commands of a level.
    pub(super) fn all_know(&self, level: u16) -> bool {
        self.app
            .handle
            .cluster
            .without_level(level, self.shared().published.load().level)
            .is_none()
    }

    /// Waits for memory, and then encodes a response whose values are shared with the state.
    pub(super) async fn respond(&self, message: &impl Wire) -> Reply {
        let reservation = self.reserve(self.encoding.estimate(message.encoded_len())).await;
        Reply::Whole(reservation.attach(self.encoding.whole(message)))
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.app.handle.shared
    }

    /// The header of an answer at a revision.
    pub(super) fn header_at(&self, revision: i64) -> ResponseHeader {
        let identity = self.app.handle.identity;
        ResponseHeader {
            cluster_id: identity.cluster,
            member_id: identity.member,
            revision,
            raft_term: self.shared().published.load().status.term,
        }
    }

    /// The header of an answer at the newest revision.
    pub(super) fn header(&self) -> Option<ResponseHeader> {
        Some(self.header_at(self.shared().published.load().view.v3().revision()))
    }

    /// Whether the client would rather go to another member than stay with one that has no leader.
    fn needs_leader(&self) -> bool {
        // JSON's clients write metadata with this in front.
        let names = ["hasleader", "grpc-metadata-hasleader"];
        names
            .iter()
            .any(|name| self.headers.get(*name).is_some_and(|value| value == "true"))
    }

    /// Lets the call begin. With `uses_keyspace`, only if all members know v3: one that does not would end at its first entry.
    pub(super) async fn admit(&self, uses_keyspace: bool) -> Result<(), Failure> {
        let handle = &self.app.handle;
        handle.admit()?;
        // Not during an election: the watches of a leader that has died come here just then, and Go's client gives them up
        // when it hears this. Kubernetes would list everything anew.
        if self.needs_leader() {
            self.check_led()?;
        }
        for _ in 0..MEETING_LOOKS {
            let proved = self.shared().published.load().level;
            if !uses_keyspace
                || proved >= V3_LEVEL
                || handle.cluster.without_level(V3_LEVEL, proved).is_none()
            {
                return Ok(());
            }
            if handle.cluster.without_level(V3_LEVEL, V3_LEVEL).is_some() {
                break;
            }
            Box::pin(tokio::time::sleep(MEETING_LOOK)).await;
        }
        Err(Error::NotCapable.into())
    }

    /// A member that is cut off says so at once, so that its client goes on to another.
    pub(super) fn check_led(&self) -> Result<(), Error> {
        let is_lost = self.shared().published.load().status.leader == 0
            && *self.shared().v3.condition.borrow() == Condition::Leaderless;
        if is_lost { Err(Error::NoLeader) } else { Ok(()) }
    }

    /// Waits until the published state has every write that was answered before.
    pub(super) async fn catch_up(&self) -> Result<(), Failure> {
        self.check_led()?;
        Ok(self.app.handle.quorum_read().await??)
    }

    /// Who calls, by the users of this state.
    async fn caller(&self, published: &Published) -> Result<Caller, Failure> {
        let users = published.view.auth();
        if self
            .app
            .hosts_key
            .as_ref()
            .is_some_and(|key| key.is_shown(&self.headers))
        {
            return Ok(Caller::Cluster);
        }
        let shown = self
            .headers
            .get("token")
            .or_else(|| self.headers.get(header::AUTHORIZATION));
        match shown
            .map(|shown| shown.as_bytes())
            .filter(|shown| !shown.is_empty())
        {
            Some(shown)
                if shown
                    .get(..6)
                    .is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic ")) =>
            {
                let user = Box::pin(auth::by_password(&self.app, &self.headers)).await?;
                Ok(user.map_or(Caller::Anonymous, |user| Caller::logged_in(&user)))
            }
            Some(shown) => {
                let token = shown.strip_prefix(b"Bearer ").unwrap_or(shown);
                let user =
                    token::Signer::of(self, &published.view).and_then(|signer| signer.owner(token, users));
                Ok(Caller::logged_in(user.ok_or(Error::InvalidAuthToken)?))
            }
            None => Ok(self
                .certified
                .as_deref()
                .map_or(Caller::Anonymous, |name| Caller::Certified(name.to_owned()))),
        }
    }

    async fn judge(&self, check: &impl Check) -> Result<(Caller, Arc<Published>), Failure> {
        let published = self.app.handle.published();
        let caller = self.caller(&published).await?;
        match caller {
            Caller::Anonymous => {}
            Caller::Cluster => self.account().promote(Class::Host),
            Caller::Certified(_) | Caller::LoggedIn { .. } => self.account().promote(Class::User),
        }
        check(&published.view.auth().rights(&caller)?, published.view.v3())?;
        Ok((caller, published))
    }

    /// Lets the caller pass by what this member knows of users. It may not have heard of a new right yet, so it catches up before
    /// it refuses.
    pub(super) async fn permit(&self, check: impl Check) -> Result<(Caller, Arc<Published>), Failure> {
        match self.judge(&check).await {
            Err(refusal) => Box::pin(self.judge_again(&check, refusal)).await,
            permitted => permitted,
        }
    }

    async fn judge_again(
        &self,
        check: &impl Check,
        refusal: Failure,
    ) -> Result<(Caller, Arc<Published>), Failure> {
        self.catch_up().await.map_err(|_| refusal)?;
        self.judge(check).await
    }

    /// The state for a read, and who may read it.
    pub(super) async fn read(
        &self,
        freshness: Freshness,
        check: impl Check,
    ) -> Result<(Caller, Arc<Published>), Failure> {
        if freshness == Freshness::Serializable {
            return self.permit(check).await;
        }
        self.catch_up().await?;
        self.judge(&check).await
    }

    /// Carries out a write. Its rights are checked again where it is applied; the check of [`Call::permit`] only keeps strangers
    /// out of the log.
    pub(super) async fn write(&self, caller: Caller, write: V3Write) -> Result<Written, Failure> {
        self.write_in_turn(caller, write, Permit::default()).await
    }

    /// The same with a turn, which is held until the write is applied.
    pub(super) async fn write_in_turn(
        &self,
        caller: Caller,
        write: V3Write,
        turn: Permit,
    ) -> Result<Written, Failure> {
        self.check_led()?;
        let kind = Kind::V3(V3Command { caller, write });
        let reply = self
            .app
            .handle
            .propose_as(self.account().class(), kind, turn)
            .await?;
        let applied = reply.outcome?.v3.ok_or(Error::Timeout)?;
        Ok(Written {
            outcome: applied.outcome?,
            header: self.header_at(applied.revision),
        })
    }

    /// Carries out a write that is for root alone.
    pub(super) async fn administer(&self, write: V3Write) -> Result<Done, Failure> {
        let caller = self.permit(root).await?.0;
        Ok(self.write(caller, write).await?.done())
    }

    /// Does work that would hold up other requests on a thread of its own, when it is its turn.
    pub(super) async fn aside<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let _state = self.pin_state();
        let turn = Arc::clone(&self.app.long_listings).acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || (work(), turn)).await;
        Ok(done.map_err(|_| Error::Stopped)?.0)
    }

    /// Waits until a call that stays open has to end, and tells why.
    pub(super) fn interrupted(&self) -> impl Future<Output = Failure> + use<> {
        let mut condition = self.shared().v3.condition.subscribe();
        let needs_leader = self.needs_leader();
        async move {
            let ends =
                |now: &Condition| *now == Condition::Ended || needs_leader && *now == Condition::Leaderless;
            match condition.wait_for(ends).await.as_deref() {
                Ok(Condition::Leaderless) => Error::NoLeader.into(),
                Ok(Condition::Serving | Condition::Ended) | Err(_) => Error::Stopped.into(),
            }
        }
    }

    /// An answer that stays open until its stream ends, or until the member ends it.
    pub(super) fn open(&self, pieces: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Reply {
        self.leave_pools();
        let (mut pieces, mut interrupted) = (pieces.boxed(), Box::pin(self.interrupted()));
        let guarded = stream::poll_fn(move |context| match interrupted.as_mut().poll(context) {
            std::task::Poll::Ready(failure) => std::task::Poll::Ready(Some(Err(failure))),
            std::task::Poll::Pending => pieces.poll_next_unpin(context),
        });
        Reply::Pieces(guarded.boxed())
    }
}

/// Says whether some rights suffice for a call, at a state.
pub(super) trait Check: Fn(&Rights<'_>, &Keyspace) -> Result<(), Error> + Sync {}

impl<F: Fn(&Rights<'_>, &Keyspace) -> Result<(), Error> + Sync> Check for F {}
