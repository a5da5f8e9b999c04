//! A repository's location, key and credentials, and which of them are accepted.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The variable with the private key for `sftp:`.
pub const SSH_KEY: &str = "BERTH_SSH_KEY";
/// The variable with the host keys for `sftp:`.
pub const SSH_KNOWN_HOSTS: &str = "BERTH_SSH_KNOWN_HOSTS";
/// The variables that name a file. [`Access::env`] has its contents, so that no host needs a copy.
pub const FILE_VARIABLES: [&str; 4] = ["RESTIC_CACERT", "RESTIC_TLS_CLIENT_CERT", SSH_KEY, SSH_KNOWN_HOSTS];
/// Without both, restic would ask the cloud's metadata address.
const S3_VARIABLES: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const SECRET_VARIABLES: [&str; 4] = ["AWS_SESSION_TOKEN", "RESTIC_REST_PASSWORD", "HTTP_PROXY", "HTTPS_PROXY"];
const PLAIN_VARIABLES: [&str; 7] = [
    "AWS_DEFAULT_REGION",
    "AWS_REGION",
    "RESTIC_REST_USERNAME",
    "RESTIC_COMPRESSION",
    "RESTIC_PACK_SIZE",
    "NO_PROXY",
    "GOMAXPROCS",
];
/// All of it is one document in the store. More is refused.
const MAX_BYTES: usize = 64 << 10;
/// A shorter secret stays in messages: it would match ordinary words.
const MIN_REDACTED_BYTES: usize = 4;

/// All that is needed to open a repository.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// `s3:…`, `sftp:…`, `rest:…` or an absolute path. A valid one is not secret.
    pub location: String,
    /// restic's password.
    pub key: String,
    /// Credentials and options.
    pub env: BTreeMap<String, String>,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

/// Why an [`Access`] is not accepted. It quotes no value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidAccess(pub String);

impl fmt::Display for InvalidAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidAccess {}

impl Access {
    /// The repository's directory, unless it is on a server.
    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        Some(Path::new(&self.location)).filter(|path| path.is_absolute())
    }

    /// Accepts only what cannot make restic run another program, or search for credentials.
    ///
    /// # Errors
    /// If the location, the key or a variable is not acceptable.
    pub fn validate(&self) -> Result<(), InvalidAccess> {
        let allowed = [
            &S3_VARIABLES[..],
            &SECRET_VARIABLES[..],
            &PLAIN_VARIABLES[..],
            &FILE_VARIABLES[..],
        ]
        .concat();
        let names = self.env.keys().map(String::as_str);
        let others: Vec<&str> = names.filter(|name| !allowed.contains(name)).collect();
        if !others.is_empty() {
            let (others, allowed) = (others.join(", "), allowed.join(", "));
            return Err(InvalidAccess(format!(
                "--backup-env cannot set {others}: the repository is an argument, and --backup-key names the file \
                 with its password. It can set {allowed}"
            )));
        }
        let values = || self.env.values().chain([&self.key, &self.location]);
        let problem = if self.key.is_empty() {
            Some("the repository needs a key: pass --backup-key FILE, which is created if it does not exist")
        } else if values().any(|value| value.contains('\0')) || values().map(String::len).sum::<usize>() > MAX_BYTES {
            Some("the key, the variables and their files must be text of at most 64 KiB in all")
        } else {
            self.location_problem()
        };
        problem.map_or(Ok(()), |problem| Err(InvalidAccess(problem.to_owned())))
    }

    fn location_problem(&self) -> Option<&'static str> {
        let (scheme, rest) = self.location.split_once(':').unwrap_or_default();
        let rest = rest.trim_start_matches("//");
        let user = rest.rsplit_once('@').map(|(user, _)| user);
        let is_set = |name: &&str| self.env.get(*name).is_some_and(|value| !value.is_empty());
        match scheme {
            _ if self.directory().is_some() => None,
            "s3" | "rest" if user.is_some() => Some(
                "the repository's address is shown to all users, so it cannot contain credentials: put them into the \
                 file of --backup-env, for rest: as RESTIC_REST_USERNAME and RESTIC_REST_PASSWORD",
            ),
            "s3" if !S3_VARIABLES.iter().all(is_set) => {
                Some("s3: needs --backup-env FILE, with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
            }
            // restic passes the host to ssh as its first argument.
            "sftp"
                if rest
                    .split('@')
                    .any(|part| part.trim_start_matches('[').starts_with('-')) =>
            {
                Some("sftp: a host or user cannot start with a dash")
            }
            "sftp" if user.is_some_and(|user| user.contains(':')) => {
                Some("sftp: takes no password: name a key as BERTH_SSH_KEY in the file of --backup-env")
            }
            "s3" | "rest" | "sftp" => None,
            _ => Some("the repository must be s3:URL, sftp:USER@HOST:PATH, rest:URL or an absolute path"),
        }
    }

    /// Removes the secrets from a message, since a server may echo them.
    #[must_use]
    pub fn redact(&self, message: &str) -> String {
        let names = S3_VARIABLES.iter().chain(&SECRET_VARIABLES);
        let mut secrets: Vec<&String> = names
            .filter_map(|name| self.env.get(*name))
            .chain([&self.key])
            .collect();
        secrets.retain(|secret| secret.len() >= MIN_REDACTED_BYTES);
        // One may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        secrets
            .iter()
            .fold(message.to_owned(), |text, secret| text.replace(secret.as_str(), "***"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(location: &str, names: &[&str]) -> Access {
        Access {
            location: location.to_owned(),
            key: "hidden".to_owned(),
            env: names
                .iter()
                .map(|&name| (name.to_owned(), "hidden-too".to_owned()))
                .collect(),
        }
    }

    #[test]
    fn only_known_locations_and_variables_are_accepted() {
        for location in [
            "/mnt/a:b",
            "s3:https://s3.test/b",
            "rest:http://h:8/",
            "sftp:u@h:/r",
            "sftp://u@h:22//r",
        ] {
            assert_eq!(access(location, &S3_VARIABLES).validate(), Ok(()), "{location}");
        }
        let locations = [
            "",
            "dir",
            "rclone:x",
            "s3:s3.test/b",
            "rest:http://u:hidden@h/",
            "sftp://u:hidden@h/r",
            "sftp:u@-v:r",
        ];
        let names = ["PATH", "LD_PRELOAD", "RESTIC_PASSWORD_COMMAND", "RESTIC_REPOSITORY"];
        let invalid = locations
            .map(|location| access(location, &S3_VARIABLES[..1]))
            .into_iter();
        for one in invalid.chain(names.map(|name| access("/r", &[name]))) {
            assert!(!one.validate().expect_err(&one.location).to_string().contains("hidden"));
        }
    }

    #[test]
    fn secrets_are_never_shown() {
        let access = access("/r", &S3_VARIABLES);
        assert_eq!(access.redact("a hidden-too b hidden"), "a *** b ***");
        assert!(!format!("{access:?}").contains("hidden"));
    }
}
