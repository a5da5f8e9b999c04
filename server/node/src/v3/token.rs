//! Tokens: a user's name, and a MAC of it whose key is the hash of the user's password.
//!
//! That hash has a random salt and never leaves the store. So a token is good on every member and after every restart, until the
//! password changes, and no member has to remember it.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use berth_store::{Auth, NO_PASSWORD, User};
use ring::hmac;

/// The token of a user who has proved its password.
pub(super) fn issue(user: &User, cluster: u64) -> String {
    let (key, text) = signed(user, cluster);
    format!(
        "{}.{}",
        BASE64.encode(&user.name),
        BASE64.encode(hmac::sign(&key, &text))
    )
}

/// The user whose token this is.
pub(super) fn owner<'a>(token: &[u8], users: &'a Auth, cluster: u64) -> Option<&'a User> {
    let (name, mac) = str::from_utf8(token).ok()?.split_once('.')?;
    let user = users.user(&String::from_utf8(BASE64.decode(name).ok()?).ok()?)?;
    let (key, text) = signed(user, cluster);
    // Everybody knows the hash of a user without a password.
    let is_right = user.hash != NO_PASSWORD && hmac::verify(&key, &text, &BASE64.decode(mac).ok()?).is_ok();
    is_right.then_some(user)
}

fn signed(user: &User, cluster: u64) -> (hmac::Key, Vec<u8>) {
    let key = hmac::Key::new(hmac::HMAC_SHA256, user.hash.as_bytes());
    (key, [&cluster.to_be_bytes(), user.name.as_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::{issue, owner};
    use berth_store::{NO_PASSWORD, Store, UserChange};

    #[test]
    fn a_token_is_good_for_one_password_of_one_user_in_one_cluster() {
        let mut store = Store::new();
        for (name, hash) in [("ann", "$2b$a"), ("bob", "$2b$a"), ("cert", NO_PASSWORD)] {
            let (name, hash) = (name.to_owned(), hash.to_owned());
            store.change_users(&UserChange::AddUser { name, hash }).unwrap();
        }
        let token = |name| issue(store.auth().user(name).unwrap(), 7);
        let (ann, bob, cert) = (token("ann"), token("bob"), token("cert"));
        let is_good =
            |store: &Store, token: &str, cluster| owner(token.as_bytes(), store.auth(), cluster).is_some();
        assert!(is_good(&store, &ann, 7));
        assert!(!is_good(&store, &ann, 8));
        assert!(!is_good(&store, &format!("{}{}", &bob[..4], &ann[4..]), 7));
        assert!(!is_good(&store, &cert, 7));
        let (name, hash) = ("ann".to_owned(), "$2b$b".to_owned());
        store
            .change_users(&UserChange::ChangePassword { name, hash })
            .unwrap();
        assert!(!is_good(&store, &ann, 7) && is_good(&store, &bob, 7));
    }
}
