//! Gets one name its certificate. Each step is stored before the next, so that a successor can resume it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::services::https::renewal::{Name, Step, is_challenge_everywhere, write_account};
use berth_cluster_model::services::https::{self as stored, Certificate, Failure, FailureKind, NameRecord};
use berth_https::check_certificate;
use berth_volumes::pause::wait_at;
use berth_wire::https::HttpsSetting;
use berth_wire::message::printable;
use berth_wire::transaction::Transaction;
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Identifier, NewAccount,
    NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls_pki_types::CertificateDer;
use tokio::sync::Mutex;

use super::HttpsAgent;
use super::acme_client::AcmeClient;
use super::keys::SEAL_ID;
use super::name_check::check_name;
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::state::commit::CommitOutcome;

/// How often a name is checked while it needs a certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The pause while the store takes no writes. The CA is not asked then, since no record could limit the orders.
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long validation waits for all proxies to have the challenge. One broken host must not block it.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// An order that the CA works on for longer is resumed later.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));
/// The bounds of the CA's interval for its renewal information, as RFC 9773 advises.
const MIN_ADVICE_INTERVAL: Duration = Duration::from_secs(60);
const MAX_ADVICE_INTERVAL: Duration = Duration::from_secs(6 * 3_600);
/// The version under which the account is encrypted. No name has a space.
const ACCOUNT_VERSION: &str = "the account";

/// Why an attempt has ended without a certificate.
#[derive(Debug)]
enum OrderFailure {
    Ca(instant_acme::Error),
    /// The order has failed for good.
    Refused(String),
    /// Nothing can be ordered now.
    Unavailable(String),
    /// The store has not taken a write, or the name is no longer this host's to order.
    Interrupted,
}

impl From<instant_acme::Error> for OrderFailure {
    fn from(error: instant_acme::Error) -> Self {
        Self::Ca(error)
    }
}

impl From<ClusterError> for OrderFailure {
    fn from(error: ClusterError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<rcgen::Error> for OrderFailure {
    fn from(error: rcgen::Error) -> Self {
        Self::Refused(format!("cannot request a certificate: {error}"))
    }
}

fn has_type(problem: &Problem, name: &str) -> bool {
    let kind = problem.r#type.as_deref().unwrap_or_default();
    kind.strip_prefix("urn:ietf:params:acme:error:") == Some(name)
}

fn is_temporary(problem: &Problem) -> bool {
    let types = ["rateLimited", "serverInternal", "badNonce", "accountDoesNotExist"];
    problem.status.is_some_and(|status| status == 429 || status >= 500)
        || types.iter().any(|one| has_type(problem, one))
}

/// The CA's text, without the backticks that would mark a command in Berth's messages.
fn describe(problem: &Problem) -> String {
    let text = problem.detail.as_ref().or(problem.r#type.as_ref());
    printable(text.map_or("an unknown error", |text| text.trim_end_matches(['.', ' ']))).replace('`', "'")
}

/// One attempt for one name.
pub(super) struct Attempt {
    pub(super) agent: Arc<HttpsAgent>,
    pub(super) name: String,
    pub(super) setting: HttpsSetting,
    pub(super) client: Result<AcmeClient, String>,
    /// Held while the account is looked up or created, so that the names share one.
    pub(super) account_lock: Arc<Mutex<()>>,
}

impl Attempt {
    /// Continues or places an ACME order for the name, if one is due. Returns the pause before the next attempt.
    pub(super) async fn renew(&self) -> Duration {
        let check = check_name(&self.name, &self.setting, &self.agent.outbound).await;
        let addresses = check.addresses.as_ref();
        let checked = |name: Name<'_>| name.with_check(addresses, check.misdirection.as_deref());
        let has_news = checked(Name::new(&self.agent.store.snapshot(), &self.name)) != self.record();
        if has_news && self.change(checked).await.is_err() {
            return STORE_RETRY_INTERVAL;
        }

        let view = self.agent.store.snapshot();
        let name = Name::new(&view, &self.name);
        let has_open_order = name.step(now()) == Step::Resume;
        if !has_open_order && !name.may_order(now()) {
            let wait = u64::try_from(name.next_order(now()) - now()).unwrap_or(0);
            return CHECK_INTERVAL.min(Duration::from_secs(wait));
        }
        if !self.agent.store.is_writable_now().await {
            return STORE_RETRY_INTERVAL;
        }

        // For an open order, what counts is whether the name led here when it was placed, which `is_blind` records.
        let open_order = name.record().order;
        let is_misdirected = open_order.map_or(check.misdirection.is_some(), |order| order.is_blind);
        let Err(error) = Box::pin(self.obtain(addresses, is_misdirected)).await else {
            tracing::info!(name = self.name, "got a certificate");
            return Duration::ZERO;
        };

        // A stored failure sets its own backoff, so a pause is needed only if it could not be stored.
        match self.record_failure(error, is_misdirected).await {
            Ok(()) => Duration::ZERO,
            Err(_) => CHECK_INTERVAL,
        }
    }

    /// Moves the renewal into the window that the CA suggests (ARI, RFC 9773). Returns how long to wait before asking
    /// again.
    pub(super) async fn follow_advice(&self) -> Duration {
        let Some(mut certificate) = self.record().certificate else {
            return CHECK_INTERVAL;
        };
        if !self.agent.store.is_writable_now().await {
            return CHECK_INTERVAL;
        }

        let advice = async {
            let id = parse_identifier(&certificate.id)?;
            self.account().await.ok()?.renewal_info(&id).await.ok()
        };
        // Not every CA offers this, so a failure is not recorded.
        let Some((advice, interval)) = advice.await else {
            return MAX_ADVICE_INTERVAL;
        };

        let start = advice.suggested_window.start.unix_timestamp();
        let end = advice.suggested_window.end.unix_timestamp();
        let planned = certificate.renew_at;
        if !(start..=end).contains(&planned) {
            // The time of issue spreads the renewals over the window as well as a random number would.
            certificate.plan_renewal(start + certificate.issued.rem_euclid((end - start).max(1)));
        }

        if certificate.renew_at != planned {
            let certificate = Some(certificate);
            let moved = self.change(|name| NameRecord {
                certificate,
                ..name.record()
            });
            // If the write fails, the next call plans again.
            drop(moved.await);
        }
        interval.clamp(MIN_ADVICE_INTERVAL, MAX_ADVICE_INTERVAL)
    }

    fn record(&self) -> NameRecord {
        Name::new(&self.agent.store.snapshot(), &self.name).record()
    }

    async fn commit(&self, decide: impl FnOnce(&State) -> Transaction) -> Result<(), OrderFailure> {
        let view = self.agent.store.snapshot();
        let is_applied =
            self.agent.is_scheduling(&view) && self.agent.store.write(&decide(&view)).await == CommitOutcome::Applied;
        is_applied.then_some(()).ok_or(OrderFailure::Interrupted)
    }

    async fn change(&self, change: impl FnOnce(Name<'_>) -> NameRecord) -> Result<(), OrderFailure> {
        let decide = |state: &State| {
            let name = Name::new(state, &self.name);
            name.write(&change(name))
        };
        self.commit(decide).await
    }

    async fn open(&self, version: &str, sealed: &str) -> Result<Option<String>, OrderFailure> {
        let data = self.agent.secret_keys.open_one(SEAL_ID, version, sealed).await?;
        Ok(data.and_then(|data| String::from_utf8(data).ok()))
    }

    async fn seal(&self, version: &str, text: &str) -> Result<String, OrderFailure> {
        Ok(self.agent.secret_keys.seal(SEAL_ID, version, text.as_bytes()).await?)
    }

    /// Stores why an attempt has failed, which sets the backoff before the next order. `is_misdirected` says that the
    /// name did not lead to this cluster when it was ordered. Fails if nothing was stored.
    async fn record_failure(&self, error: OrderFailure, is_misdirected: bool) -> Result<(), OrderFailure> {
        let refusal_kind = if is_misdirected {
            FailureKind::Blind
        } else {
            FailureKind::Refused
        };

        let directory = self.setting.directory();
        let (kind, cause) = match error {
            OrderFailure::Interrupted => return Err(error),
            OrderFailure::Refused(cause) => (refusal_kind, cause),
            OrderFailure::Unavailable(cause) => (FailureKind::Unavailable, cause),
            OrderFailure::Ca(instant_acme::Error::Api(problem)) if is_temporary(&problem) => {
                // Forget an account that the CA does not know, so that the next attempt creates another.
                if has_type(&problem, "accountDoesNotExist") && self.agent.store.snapshot().https.account.is_some() {
                    drop(self.commit(|state| write_account(state, None)).await);
                }
                (FailureKind::Unavailable, format!("the CA said: {}", describe(&problem)))
            }
            OrderFailure::Ca(instant_acme::Error::Api(problem)) => (refusal_kind, describe(&problem)),
            OrderFailure::Ca(error) => (
                FailureKind::Unavailable,
                format!("the CA at {directory} has failed: {error}"),
            ),
        };

        tracing::warn!(name = self.name, reason = cause, "cannot get a certificate; will retry");
        let failure = Failure {
            kind,
            cause,
            time: now(),
            retry_after: self.client.as_ref().map_or(0, AcmeClient::retry_after),
            // Check again, since the proxies of a first route were not yet listening when the attempt began.
            misdirection: check_name(&self.name, &self.setting, &self.agent.outbound)
                .await
                .misdirection,
            // `with_failure` sets the count.
            count: 0,
        };
        self.change(|name| name.with_failure(failure)).await
    }

    /// The ACME account: the stored one, or a new one if the CA (`directory`) has changed. Its credentials
    /// are encrypted in the store, by `seal` and `open`.
    async fn account(&self) -> Result<Account, OrderFailure> {
        let client = self.client.clone().map_err(OrderFailure::Unavailable)?;
        let builder = || Account::builder_with_http(Box::new(client.clone()));
        let directory = self.setting.directory().to_owned();
        let email = self.setting.acme_email.clone();
        let contact = format!("mailto:{email}");
        let contacts: &[&str] = if email.is_empty() { &[] } else { &[&contact] };

        // The lock is held until a new account is stored, so that all names share it.
        let guard = self.account_lock.lock().await;
        let known = self.agent.store.snapshot().https.account.clone();
        if let Some(known) = known.filter(|known| known.directory == directory)
            && let Some(text) = self.open(ACCOUNT_VERSION, &known.sealed).await?
            && let Ok(credentials) = berth_wire::json::from_str(&text)
        {
            if known.email == email {
                drop(guard);
                return Ok(builder().from_credentials(credentials).await?);
            }

            let account = builder().from_credentials(credentials).await?;
            let updated = account.update_contacts(contacts).await;
            // A new address is also the operator's way out of an account that the CA has deactivated.
            let is_deactivated =
                matches!(&updated, Err(instant_acme::Error::Api(problem)) if has_type(problem, "unauthorized"));
            if !is_deactivated {
                updated.map_err(explain_account_error)?;
                let stored = stored::Account {
                    sealed: known.sealed.clone(),
                    directory,
                    email,
                };
                self.commit(|state| write_account(state, Some(&stored))).await?;
                return Ok(account);
            }
        }

        let request = NewAccount {
            contact: contacts,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let created = builder().create(&request, directory.clone(), None).await;
        let (account, credentials) = created.map_err(explain_account_error)?;

        let text = serde_json::to_string(&credentials).unwrap_or_default();
        let stored = stored::Account {
            sealed: self.seal(ACCOUNT_VERSION, &text).await?,
            directory,
            email,
        };
        self.commit(|state| write_account(state, Some(&stored))).await?;
        Ok(account)
    }

    /// Resumes the name's open order or places a new one, and takes it through the states of RFC 8555 to a stored
    /// certificate.
    async fn obtain(&self, addresses: Option<&BTreeSet<IpAddr>>, is_misdirected: bool) -> Result<(), OrderFailure> {
        let account = self.account().await?;
        let open = self.record().order.filter(|order| order.account == account.id());
        let (mut order, stored) = match open {
            Some(stored) => (account.order(stored.url.clone()).await?, stored),
            None => {
                self.reserve_order(addresses).await?;
                self.place(&account, is_misdirected).await?
            }
        };
        let key = self.open(&self.name, &stored.sealed_key).await?;
        let key = key.ok_or_else(|| OrderFailure::Refused("the order's key cannot be decrypted".to_owned()))?;

        if order.state().status == OrderStatus::Pending {
            self.validate(&mut order, &stored).await?;
        }
        if order.state().status == OrderStatus::Ready {
            let mut request = CertificateParams::new([self.name.clone()])?;
            request.distinguished_name = DistinguishedName::new();
            let request = request.serialize_request(&KeyPair::from_pem(&key)?)?;
            order.finalize_csr(request.der()).await?;
            wait_at("https-finalized").await;
        }
        if order.state().status == OrderStatus::Invalid {
            return Err(explain_invalid(&mut order).await);
        }

        let chain = order.poll_certificate(&POLLING).await?;
        wait_at("https-issued").await;
        self.store_certificate(&format!("{}\n{key}", chain.trim_end())).await
    }

    /// Counts a new order towards the CA's limits. `addresses` is the name's DNS answer, if there was one.
    async fn reserve_order(&self, addresses: Option<&BTreeSet<IpAddr>>) -> Result<(), OrderFailure> {
        // An order that is still open belongs to another account.
        if self.record().order.is_some() {
            self.change(|name| name.without_order(now())).await?;
        }

        // The names share the account's allowance, and would otherwise reject each other's writes.
        let _turn = self.account_lock.lock().await;
        let reservation = Name::new(&self.agent.store.snapshot(), &self.name).reserve_order(addresses, now());
        let reservation = reservation.ok_or(OrderFailure::Interrupted)?;
        self.commit(|_| reservation).await
    }

    /// Places a new order with the CA, and stores it with its challenge and key, so that every proxy can respond to the
    /// challenge and a later attempt can continue. `is_misdirected` says that the name does not lead to this cluster.
    async fn place(&self, account: &Account, is_misdirected: bool) -> Result<(Order, stored::Order), OrderFailure> {
        let names = [Identifier::Dns(self.name.clone())];
        let old = self.record().certificate;
        let old = old.filter(|old| old.directory == self.setting.directory());

        // Naming the old certificate exempts a renewal from rate limits, but a CA may not know or accept it.
        let renewal = match old.as_ref().and_then(|old| parse_identifier(&old.id)) {
            Some(id) => Some(account.new_order(&NewOrder::new(&names).replaces(id)).await),
            None => None,
        };
        let mut order = match renewal {
            Some(Ok(order)) => order,
            Some(Err(instant_acme::Error::Api(problem))) if is_temporary(&problem) => {
                return Err(OrderFailure::Ca(problem.into()));
            }
            // There is no old certificate, or the CA has not accepted it, so place an ordinary order.
            Some(Err(_)) | None => account.new_order(&NewOrder::new(&names)).await?,
        };

        let stored = stored::Order {
            challenge: find_challenge(&mut order).await?,
            url: order.url().to_owned(),
            account: account.id().to_owned(),
            sealed_key: self.seal(&self.name, &KeyPair::generate()?.serialize_pem()).await?,
            is_blind: is_misdirected,
        };
        wait_at("https-ordered").await;
        self.change(|name| name.with_order(stored.clone(), now())).await?;
        wait_at("https-stored").await;
        Ok((order, stored))
    }

    /// Returns once the order is ready or invalid.
    async fn validate(&self, order: &mut Order, stored: &stored::Order) -> Result<(), OrderFailure> {
        if let Some((token, _)) = &stored.challenge {
            let is_spread = |view: &crate::state::view::View| is_challenge_everywhere(view, token).then_some(());
            self.agent.store.wait_for_cached_state(SPREAD_TIMEOUT, is_spread).await;
            if let Some(mut authorization) = order.authorizations().next().await.transpose()?
                && let Some(mut challenge) = authorization.challenge(ChallengeType::Http01)
                && challenge.status == ChallengeStatus::Pending
            {
                challenge.set_ready().await?;
            }
        }
        wait_at("https-validating").await;
        match order.poll_ready(&POLLING).await {
            Err(error) if order.state().status != OrderStatus::Invalid => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn store_certificate(&self, pem: &str) -> Result<(), OrderFailure> {
        let unusable = |reason: &str| OrderFailure::Refused(format!("its certificate is unusable: {reason}"));
        let info = check_certificate(pem).map_err(|error| unusable(&error.to_string()))?;
        if !info.covers(&self.name) {
            return Err(unusable("it is for another name"));
        }
        if info.not_after <= now() {
            return Err(unusable("it has expired by the scheduling host's clock"));
        }
        let leaf = CertificateDer::from(info.leaf.as_slice());
        let certificate = Certificate {
            id: CertificateIdentifier::try_from(&leaf)
                .map(|id| id.to_string())
                .unwrap_or_default(),
            sealed: self.seal(&self.name, pem).await?,
            directory: self.setting.directory().to_owned(),
            issued: now(),
            not_after: info.not_after,
            ..Certificate::default()
        };
        self.change(|name| name.with_certificate(certificate, info.not_before))
            .await
    }
}

/// A refused account says nothing about the name, so it must not count as a refusal of the name.
fn explain_account_error(error: instant_acme::Error) -> OrderFailure {
    if let instant_acme::Error::Api(problem) = &error
        && !has_type(problem, "accountDoesNotExist")
    {
        return OrderFailure::Unavailable(format!("the CA refuses an account: {}", describe(problem)));
    }
    OrderFailure::Ca(error)
}

fn parse_identifier(text: &str) -> Option<CertificateIdentifier<'_>> {
    let (authority, serial) = text.split_once('.')?;
    Some(CertificateIdentifier {
        authority_key_identifier: authority.into(),
        serial: serial.into(),
    })
}

/// The token and response of the order's challenge, unless the CA remembers a validation.
async fn find_challenge(order: &mut Order) -> Result<Option<(String, String)>, OrderFailure> {
    let mut authorizations = order.authorizations();
    let first = authorizations.next().await.transpose()?;
    let Some(mut pending) = first.filter(|one| one.status == AuthorizationStatus::Pending) else {
        return Ok(None);
    };
    let challenge = pending.challenge(ChallengeType::Http01);
    let challenge = challenge.ok_or_else(|| OrderFailure::Refused("it offers no HTTP-01 challenge".to_owned()))?;
    Ok(Some((
        challenge.token.clone(),
        challenge.key_authorization().as_str().to_owned(),
    )))
}

/// The challenge usually says more than the order.
async fn explain_invalid(order: &mut Order) -> OrderFailure {
    let mut problem = order.state().error.clone();
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
    {
        problem = state.challenges.iter().find_map(|one| one.error.clone()).or(problem);
    }
    OrderFailure::Refused(
        problem
            .as_ref()
            .map_or_else(|| "the order has expired".to_owned(), describe),
    )
}
