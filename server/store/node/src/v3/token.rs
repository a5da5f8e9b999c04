//! Auth tokens: a user name and its HMAC, keyed with the user's password hash and a cluster secret.
//!
//! Tokens are valid on every member and across restarts, until the password changes. If their lifetime is limited,
//! they also have the time of the login. Exported snapshots and backups contain the hash but not the secret.

use super::call::Call;
use super::failure::RpcFailure;
use crate::token_expiry::TokenExpiry;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use berth_etcd3::Error;
use berth_store::{Auth, Caller, NO_PASSWORD, TokenKey, User, V3Write, View};
use ring::{hmac, rand};

fn new_secret() -> Option<V3Write> {
    Some(V3Write::SetTokenKey(TokenKey(
        rand::generate(&rand::SystemRandom::new()).ok()?.expose(),
    )))
}

pub(super) struct Signer<'a> {
    expiry: &'a TokenExpiry,
    cluster: u64,
    /// The cluster's token signing secret.
    secret: TokenKey,
}

impl<'a> Signer<'a> {
    /// Builds the token signer from the secret in the store. `None` if there is none yet; no token is valid then.
    pub(super) fn from_view(call: &'a Call, view: &View) -> Option<Self> {
        Some(Signer {
            expiry: &call.app.token_expiry,
            cluster: call.app.handle.identity.cluster,
            secret: *view.token_key()?,
        })
    }

    /// Returns the token signer for a login, first creating the cluster's signing secret if there is none.
    pub(super) async fn for_login(call: &'a Call) -> Result<Self, RpcFailure> {
        let current = || Signer::from_view(call, &call.app.handle.latest_state().view);
        if current().is_none() {
            call.write(Caller::Cluster, new_secret().ok_or(Error::Stopped)?).await?;
        }
        Ok(current().ok_or(Error::Timeout)?)
    }

    /// Issues a token for an authenticated user: `NAME.HMAC`, or `NAME.HMAC.TIME` if it expires.
    pub(super) fn issue(&self, user: &User) -> String {
        let issued = self.expiry.is_limited().then(unix_seconds);
        let (key, text) = self.key_and_message(user, issued);
        let token = format!(
            "{}.{}",
            BASE64.encode(&user.name),
            BASE64.encode(hmac::sign(&key, &text))
        );
        match issued {
            Some(issued) => format!("{token}.{issued}"),
            None => token,
        }
    }

    /// Verifies a token and returns its user.
    pub(super) fn verify<'u>(&self, token: &[u8], users: &'u Auth) -> Option<&'u User> {
        let (name, rest) = str::from_utf8(token).ok()?.split_once('.')?;
        let (mac, issued) = match rest.split_once('.') {
            Some((mac, issued)) => (mac, Some(issued.parse().ok()?)),
            None => (rest, None),
        };

        let user = users.user(&String::from_utf8(BASE64.decode(name).ok()?).ok()?)?;
        let (key, text) = self.key_and_message(user, issued);
        // Reject tokens of passwordless users: the signing key includes the password hash, which for them is
        // a public constant.
        let is_signed = user.hash != NO_PASSWORD && hmac::verify(&key, &text, &BASE64.decode(mac).ok()?).is_ok();
        (is_signed && self.expiry.admit(&user.name, issued, unix_seconds())).then_some(user)
    }

    fn key_and_message(&self, user: &User, issued: Option<u64>) -> (hmac::Key, Vec<u8>) {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &[&self.secret.0[..], user.hash.as_bytes()].concat());

        let mut message = [&self.cluster.to_be_bytes(), user.name.as_bytes()].concat();
        if let Some(issued) = issued {
            // No name has this byte, since it is not UTF-8.
            message.push(0xff);
            message.extend(issued.to_be_bytes());
        }
        (key, message)
    }
}

fn unix_seconds() -> u64 {
    u64::try_from(crate::clock::unix_time_ms() / 1_000).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{Signer, TokenExpiry, TokenKey};
    use crate::token_expiry::TokenLifetime;
    use berth_store::{NO_PASSWORD, Store, UserChange};

    #[test]
    fn token_is_bound_to_user_password_and_cluster() {
        let mut store = Store::new();
        for (name, hash) in [("ann", "$2b$a"), ("bob", "$2b$a"), ("cert", NO_PASSWORD)] {
            let (name, hash) = (name.to_owned(), hash.to_owned());
            store.change_users(&UserChange::AddUser { name, hash }).unwrap();
        }
        let expiry = &TokenExpiry::new(TokenLifetime::Unlimited);
        let signer = |cluster| Signer {
            expiry,
            cluster,
            secret: TokenKey([1; 32]),
        };
        let token = |name| signer(7).issue(store.auth().user(name).unwrap());
        let (ann, bob, cert) = (token("ann"), token("bob"), token("cert"));
        let is_valid =
            |store: &Store, token: &str, cluster| signer(cluster).verify(token.as_bytes(), store.auth()).is_some();
        assert!(is_valid(&store, &ann, 7));
        assert!(!is_valid(&store, &ann, 8));
        assert!(!is_valid(&store, &format!("{ann}.1"), 7), "the time is signed");
        let forger = Signer {
            expiry,
            cluster: 7,
            secret: TokenKey([2; 32]),
        };
        assert!(!is_valid(&store, &forger.issue(store.auth().user("ann").unwrap()), 7));
        assert!(!is_valid(&store, &format!("{}{}", &bob[..4], &ann[4..]), 7));
        assert!(!is_valid(&store, &cert, 7));
        let (name, hash) = ("ann".to_owned(), "$2b$b".to_owned());
        store.change_users(&UserChange::ChangePassword { name, hash }).unwrap();
        assert!(!is_valid(&store, &ann, 7) && is_valid(&store, &bob, 7));
    }
}
