//! A restic repository in a directory or behind a real S3 server, and stock restic as its client.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use serde_json::Value;

use crate::{CommandOutput, Lan, Process, Scratch, report_skip, run, until};

/// Where `cargo xtask` provides restic. It is outside `PATH`, so that a host can lack it.
pub const RESTIC: &str = "/usr/lib/berth-tests/restic";
const RCLONE: &str = "/usr/lib/berth-tests/rclone";

/// Timeout for restic, which stores gigabytes in benchmarks, and for the S3 server's start.
const TIMEOUT: Duration = Duration::from_secs(480);
const S3_PORT: u16 = 9000;
const S3_CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "test-access-key"),
    ("AWS_SECRET_ACCESS_KEY", Repository::S3_SECRET),
];
/// The SHA-256 of `key.json`, by which restic names it.
const KEY_ID: &str = "60f9c593e3cb715ebf6a76fee33a1cc56dca8c86ad49b7a4330e18d50974466e";

/// A repository with the files for `--backup-key` and `--backup-env`. All is removed on drop.
#[derive(Debug)]
pub struct Repository {
    server: Option<Process>,
    location: String,
    scratch: Scratch,
}

impl Repository {
    /// The password of [`Self::empty`].
    pub const KEY: &str = "key-of-the-test-repository-0123456789";
    /// The secret key of the S3 server.
    pub const S3_SECRET: &str = "test-secret-of-the-s3-server";

    /// An empty directory. The key file does not exist yet.
    #[must_use]
    pub fn uninitialized() -> Self {
        let scratch = Scratch::new();
        let directory = scratch.join("buckets/shop");
        fs::create_dir_all(&directory).unwrap();
        Self {
            server: None,
            location: directory.display().to_string(),
            scratch,
        }
    }

    /// A directory as after `restic init`, but with scrypt parameters that save half a second in each call.
    /// All of these have the same ID, so one restic cache must see only one.
    #[must_use]
    pub fn empty() -> Self {
        let repository = Self::uninitialized();
        let directory = repository.directory();
        for name in ["data", "index", "keys", "locks", "snapshots"] {
            fs::create_dir(directory.join(name)).unwrap();
        }
        let config = base64::engine::general_purpose::STANDARD.decode(include_str!("repository/config.base64").trim());
        fs::write(directory.join("config"), config.unwrap()).unwrap();
        fs::write(directory.join("keys").join(KEY_ID), include_str!("repository/key.json")).unwrap();
        fs::write(repository.key_file(), format!("{}\n", Self::KEY)).unwrap();
        repository
    }

    /// Serves the directory by S3 at the LAN's bridge. Without rclone it stays a directory, and a skip is reported.
    #[must_use]
    pub fn served_by_s3(mut self, lan: &Lan) -> Self {
        if !Path::new(RCLONE).exists() {
            report_skip("S3, whose server comes from conda-forge, without micromamba");
            return self;
        }
        let address = SocketAddr::new(lan.bridge_address(), S3_PORT);
        let mut command = Command::new(RCLONE);
        command
            .env_clear()
            .env("HOME", self.scratch.path())
            .args(["serve", "s3", "--etag-hash", "", "--addr", &address.to_string()])
            .args(["--auth-key", &S3_CREDENTIALS.map(|(_, value)| value).join(",")])
            .arg(self.scratch.join("buckets"));
        let log = self.scratch.join("s3.log");
        self.server = Some(lan.run_in_bridge_netns(|| Process::start(&mut command, &log)));
        lan.run_in_bridge_netns(|| until("the S3 server", TIMEOUT, || TcpStream::connect(address).ok()));
        let lines = S3_CREDENTIALS.map(|(name, value)| format!("{name}={value}\n"));
        fs::write(self.scratch.join("s3.env"), lines.concat()).unwrap();
        self.location = format!("s3:http://{address}/shop");
        self
    }

    /// The S3 server, if there is one.
    #[must_use]
    pub fn server(&self) -> Option<&Process> {
        self.server.as_ref()
    }

    /// The value of `--backup-to`.
    #[must_use]
    pub fn location(&self) -> &str {
        &self.location
    }

    /// The repository's files, also behind S3.
    #[must_use]
    pub fn directory(&self) -> PathBuf {
        self.scratch.join("buckets/shop")
    }

    /// The value of `--backup-key`.
    #[must_use]
    pub fn key_file(&self) -> PathBuf {
        self.scratch.join("shop.key")
    }

    /// What follows `berth cluster set --backup-to` or `berth recover`, separated by spaces.
    #[must_use]
    pub fn arguments(&self) -> String {
        let arguments = format!("{} --backup-key {}", self.location, self.key_file().display());
        if self.server.is_some() {
            format!("{arguments} --backup-env {}", self.scratch.join("s3.env").display())
        } else {
            arguments
        }
    }

    /// Builds a command of stock restic, which has only the location, the key and the credentials.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("/usr/bin/nsenter");
        let pid = self.server.as_ref().map_or_else(std::process::id, Process::id);
        command
            .arg(format!("--net=/proc/{pid}/ns/net"))
            .args([RESTIC, "--no-cache"])
            .args(arguments)
            .env_clear()
            .envs(S3_CREDENTIALS)
            .env("TMPDIR", self.scratch.path())
            .env("RESTIC_REPOSITORY", &self.location)
            .env("RESTIC_PASSWORD_FILE", self.key_file())
            .stdin(Stdio::null());
        command
    }

    /// Runs [`Self::command`].
    pub fn restic(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments), TIMEOUT)
    }

    /// All snapshots as restic lists them, oldest first.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Value> {
        serde_json::from_str(self.restic(&["snapshots", "--no-lock", "--json"]).ok()).unwrap()
    }

    /// Restores a snapshot, or `ID:DIRECTORY`, with stock restic.
    pub fn restore(&self, snapshot: &str, target: &Path) {
        self.restic(&[
            "restore",
            "--no-lock",
            "--sparse",
            snapshot,
            "--target",
            target.to_str().unwrap(),
        ])
        .ok();
    }
}
