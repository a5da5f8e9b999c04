//! Auth tokens: a user name and its HMAC, keyed with the user's password hash and a cluster secret.
//!
//! Tokens are stateless and valid on every member and across restarts, until the password changes. Exported
//! snapshots and backups contain the hash but not the secret.

use super::call::Call;
use super::failure::RpcFailure;
use crate::handle::Handle;
use crate::published::PublishedState;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use berth_etcd3::Error;
use berth_store::{
    Auth, Caller, Kind, NO_PASSWORD, TXN_LIMITS_FEATURE_LEVEL, TokenKey, User, V3_FEATURE_LEVEL, V3Command, V3Write,
    View,
};
use ring::{hmac, rand};

fn new_secret() -> Option<V3Write> {
    Some(V3Write::SetTokenKey(TokenKey(
        rand::generate(&rand::SystemRandom::new()).ok()?.expose(),
    )))
}

/// On the leader, creates the token signing secret as soon as possible rather than at the first login.
/// Without the secret, a restarted member that does not know all members' versions yet would accept legacy
/// tokens, signed with the password hash alone.
pub(super) async fn create_secret_if_due(handle: &Handle) {
    let is_due = {
        let PublishedState {
            view, status, level, ..
        } = &*handle.latest_state();
        let is_needed = view.auth().is_enabled() && view.token_key().is_none() && *level >= V3_FEATURE_LEVEL;
        is_needed
            && status.leader == status.id
            && handle
                .cluster
                .member_below_feature_level(TXN_LIMITS_FEATURE_LEVEL, *level)
                .is_none()
    };
    if is_due && let Some(write) = new_secret() {
        // Ignore a failed proposal: the next periodic check tries to create the secret again.
        drop(
            handle
                .propose(Kind::V3(V3Command {
                    caller: Caller::Cluster,
                    write,
                }))
                .await,
        );
    }
}

pub(super) struct Signer {
    cluster: u64,
    /// The cluster's token signing secret. `None` while some member may run an older version, which signs
    /// with the password hash alone.
    secret: Option<TokenKey>,
}

impl Signer {
    /// Builds the token signer from the secret in the store. `None` if all members support a signing secret
    /// but none has been created yet; no token is valid then.
    pub(super) fn from_view(call: &Call, view: &View) -> Option<Signer> {
        let (cluster, secret) = (call.app.handle.identity.cluster, view.token_key().copied());
        (secret.is_some() || !call.cluster_supports(TXN_LIMITS_FEATURE_LEVEL)).then_some(Signer { cluster, secret })
    }

    /// Returns the token signer for a login, first creating the cluster's signing secret if there is none.
    pub(super) async fn for_login(call: &Call) -> Result<Signer, RpcFailure> {
        let current = || Signer::from_view(call, &call.app.handle.latest_state().view);
        if current().is_none() {
            call.write(Caller::Cluster, new_secret().ok_or(Error::Stopped)?).await?;
        }
        Ok(current().ok_or(Error::Timeout)?)
    }

    /// Issues a token for an authenticated user.
    pub(super) fn issue(&self, user: &User) -> String {
        let (key, text) = self.key_and_message(user);
        format!(
            "{}.{}",
            BASE64.encode(&user.name),
            BASE64.encode(hmac::sign(&key, &text))
        )
    }

    /// Verifies a token and returns its user.
    pub(super) fn verify<'a>(&self, token: &[u8], users: &'a Auth) -> Option<&'a User> {
        let (name, mac) = str::from_utf8(token).ok()?.split_once('.')?;
        let user = users.user(&String::from_utf8(BASE64.decode(name).ok()?).ok()?)?;
        let (key, text) = self.key_and_message(user);
        // Reject tokens of passwordless users: the signing key includes the password hash, which for them is
        // a public constant.
        let is_valid = user.hash != NO_PASSWORD && hmac::verify(&key, &text, &BASE64.decode(mac).ok()?).is_ok();
        is_valid.then_some(user)
    }

    fn key_and_message(&self, user: &User) -> (hmac::Key, Vec<u8>) {
        let secret = self.secret.as_ref().map_or(&[][..], |secret| &secret.0);
        let key = hmac::Key::new(hmac::HMAC_SHA256, &[secret, user.hash.as_bytes()].concat());
        (key, [&self.cluster.to_be_bytes(), user.name.as_bytes()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::{Signer, TokenKey};
    use berth_store::{NO_PASSWORD, Store, UserChange};

    #[test]
    fn token_is_bound_to_user_password_and_cluster() {
        let mut store = Store::new();
        for (name, hash) in [("ann", "$2b$a"), ("bob", "$2b$a"), ("cert", NO_PASSWORD)] {
            let (name, hash) = (name.to_owned(), hash.to_owned());
            store.change_users(&UserChange::AddUser { name, hash }).unwrap();
        }
        let signer = |cluster| Signer {
            cluster,
            secret: Some(TokenKey([1; 32])),
        };
        let token = |name| signer(7).issue(store.auth().user(name).unwrap());
        let (ann, bob, cert) = (token("ann"), token("bob"), token("cert"));
        let is_valid =
            |store: &Store, token: &str, cluster| signer(cluster).verify(token.as_bytes(), store.auth()).is_some();
        assert!(is_valid(&store, &ann, 7));
        assert!(!is_valid(&store, &ann, 8));
        let by_hash = Signer {
            cluster: 7,
            secret: None,
        };
        assert!(!is_valid(&store, &by_hash.issue(store.auth().user("ann").unwrap()), 7));
        assert!(!is_valid(&store, &format!("{}{}", &bob[..4], &ann[4..]), 7));
        assert!(!is_valid(&store, &cert, 7));
        let (name, hash) = ("ann".to_owned(), "$2b$b".to_owned());
        store.change_users(&UserChange::ChangePassword { name, hash }).unwrap();
        assert!(!is_valid(&store, &ann, 7) && is_valid(&store, &bob, 7));
    }
}
