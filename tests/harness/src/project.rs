//! Compose projects that are deployed through the first host's cluster socket.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::{Berth, CommandOutput, Hosts, import_postgres_image, run};

/// Timeout for a command, which may build images and copy them to all hosts.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The server drops its connections on SIGTERM, so only draining can save a request.
const WEB_DOCKERFILE: &str = "FROM app
COPY index.html /www/index.html
CMD test -s /www/index.html || { echo the page is empty; exit 7; }; trap 'exit 0' TERM; httpd -f -h /www & wait
";

/// A project's directory, which is removed with the hosts.
#[derive(Debug)]
pub struct Project {
    berth: Berth,
    socket_url: String,
    directory: PathBuf,
}

impl Project {
    /// Writes a project with this `compose.yaml`.
    #[must_use]
    pub fn new(hosts: &Hosts, name: &str, compose_file: &str) -> Self {
        let project = Self {
            berth: hosts.binary_of(0).clone(),
            socket_url: format!("unix://{}", hosts.path(0, "cluster.sock").display()),
            directory: hosts.path(0, "projects").join(name),
        };
        project.write("compose.yaml", compose_file);
        project
    }

    /// Writes the project `shop`, and imports its PostgreSQL.
    ///
    /// | service | does |
    /// |---|---|
    /// | `db` | serves the volume `data` at port 5432 |
    /// | `migration` | inserts `SCHEMA` from `.env`, at first 1, into the table `migrations` |
    /// | `worker` | adds a row to the table `heartbeats` every second |
    /// | `web` | three replicas serve `web/index.html`, at first `page`, at port 8080; they crash if it is empty |
    #[must_use]
    pub fn shop(hosts: &Hosts, page: &str) -> Self {
        import_postgres_image(hosts);
        let project = Self::new(hosts, "shop", include_str!("project/shop.yaml"));
        project.write(".env", "SCHEMA=1");
        project.write("web/Dockerfile", WEB_DOCKERFILE);
        project.write("web/index.html", page);
        project
    }

    /// The path of a file of the project.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Creates or replaces a file of the project.
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn write(&self, name: &str, content: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Builds a `berth compose` command in the project's directory. `line` is split at whitespace.
    #[must_use]
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.berth.command(&["--host", &self.socket_url, "compose"]);
        command
            .args(line.split_whitespace())
            .current_dir(&self.directory)
            .stdin(Stdio::null());
        command
    }

    /// Runs [`Self::command`] and waits for it to exit.
    pub fn compose(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), COMMAND_TIMEOUT)
    }
}
