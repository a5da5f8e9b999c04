//! Grants for some projects. `ci` deploys `shop` and its previews, and `ops` is an admin.

mod guards;
mod sight;
mod week;

use berth_harness::{CommandOutput, Hosts, Project};

use super::{Laptop, MEMBER, expect_ports, grant};
use crate::network::{assert_prints, start_encrypted};

const RIGHTS: &str = "deployer --project shop --project pr-* --publish 8080 --https *.shop.example.test";

/// What each Compose file begins with.
const ANCHORS: &str = "
x-quick: &quick {update_config: {monitor: 200ms}}
x-app: &app {build: app, command: sleep 10000, stop_signal: SIGKILL, deploy: *quick}
";

/// Three hosts with both grants.
struct Office {
    hosts: Hosts,
}

impl Office {
    fn start() -> Self {
        let hosts = start_encrypted();
        // Nothing listens there, so no route orders a certificate anywhere.
        let setting = ["cluster", "set", "--acme-directory", "https://192.0.2.254:1/directory"];
        hosts.run_berth(MEMBER, &setting).ok();
        grant(&hosts, "ops", "admin").ok();
        grant(&hosts, "ci", RIGHTS).ok();
        expect_ports(&hosts, MEMBER, true);

        let office = Self { hosts };
        let archive = office.hosts.path(0, "root.tar");
        office.laptop("ops").ok(&format!(
            "docker create --name files app true; docker export files > '{}'; docker rm files",
            archive.display()
        ));
        office
    }

    fn laptop<'a>(&'a self, name: &'a str) -> Laptop<'a> {
        Laptop {
            hosts: &self.hosts,
            name,
            host: MEMBER,
        }
    }

    /// Writes a project, whose directory `app` builds the hosts' image of that name without any download.
    fn project(&self, name: &str, compose_file: &str) -> Project {
        let project = Project::new(&self.hosts, name, &format!("{ANCHORS}{compose_file}"));
        project.write(
            "app/Dockerfile",
            "FROM scratch\nADD root.tar /\nCOPY version /www/index.html\n",
        );
        project.write("app/version", name);
        std::fs::copy(self.hosts.path(0, "root.tar"), project.path("app/root.tar")).unwrap();
        project
    }
}

impl Laptop<'_> {
    /// Runs a script in a project's directory.
    fn within(&self, project: &Project, script: &str) -> CommandOutput {
        self.run(&format!(
            "cd '{}'; exec </dev/null; {script}",
            project.path("").display()
        ))
    }

    /// Checks the exit code and the output of `berth compose`.
    #[track_caller]
    fn compose(&self, project: &Project, line: &str, code: i32, fragments: &[&str]) {
        assert_prints(&self.within(project, &format!("berth compose {line}")), code, fragments);
    }
}
