//! Requests to the stacks by published port and by name. Each response names the service that sent it.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use berth_harness::request_within;

use super::RandomClusterTest;
use super::projects::Project;
use super::settings::Setting;
use crate::network::expect_that;
use crate::network::sockets::Namespace;
use crate::processes::{SleepProcess, sleep_processes};

/// The port at which every task responds with its service's name.
const NAME_PORT: u16 = 8080;
/// How long a request waits under faults, where it may get no response.
const FAULT_TIMEOUT: Duration = Duration::from_millis(150);
/// The same once all faults are cleared.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(2);

/// A script that starts a task's server. It needs no disk space.
pub(super) fn serve(service: &str) -> String {
    format!("echo {service} > /dev/shm/index.html; httpd -p {NAME_PORT} -h /dev/shm")
}

fn fetch_name(address: SocketAddr, timeout: Duration) -> Option<String> {
    let response = request_within(address, "GET", "/", &[], b"", timeout).ok()?;
    Some(response.text().strip_suffix('\n')?.to_owned())
}

/// A way to a project's service `api`.
#[derive(Debug)]
enum Route {
    PublishedPort { host: u8 },
    Name { client: SleepProcess },
}

impl RandomClusterTest {
    fn send_request(&self, project: &Project, route: &Route, timeout: Duration) -> Option<String> {
        let lan = &self.hosts.lan;
        match route {
            // The routing mesh has only IPv4.
            Route::PublishedPort { host } if self.settings.has(Setting::Ipv6) => lan.on_host(*host, || {
                fetch_name((Ipv4Addr::LOCALHOST, project.port).into(), timeout)
            }),
            Route::PublishedPort { host } => {
                let address = (self.address(*host), project.port).into();
                lan.run_in_bridge_netns(|| fetch_name(address, timeout))
            }
            Route::Name { client } => {
                let namespace = Namespace::of_process(project.name, client.pid)?;
                let address = fastrand::choice(namespace.resolve_within("api", timeout))?;
                namespace.enter(|| fetch_name((address, NAME_PORT).into(), timeout))
            }
        }
    }

    /// Uses every route at once, and fails if another service responds. Returns the routes without a response.
    fn survey_routes(&self, timeout: Duration) -> Vec<String> {
        let processes = sleep_processes(&self.cgroups);
        let check = |project: &Project, route: Route| {
            let service = format!("{}_api", project.name);
            let Some(sender) = self.send_request(project, &route, timeout) else {
                return Some(format!("{service} by {route:?}"));
            };
            assert_eq!(sender, service, "{route:?} leads to another service");
            None
        };
        std::thread::scope(|scope| {
            let mut requests = Vec::new();
            for project in &self.projects {
                let hosts = (0..self.count).filter(|host| !self.powered_off.contains(host));
                let clients = processes.iter().filter(|process| project.has_task(process));
                let names = clients.cloned().map(|client| Route::Name { client });
                for route in hosts.map(|host| Route::PublishedPort { host }).chain(names) {
                    requests.push(scope.spawn(move || check(project, route)));
                }
            }
            let results = requests.into_iter();
            results.filter_map(|request| request.join().unwrap()).collect()
        })
    }

    pub(super) fn assert_no_request_is_misrouted(&self) {
        self.survey_routes(FAULT_TIMEOUT);
    }

    #[track_caller]
    pub(super) fn expect_all_routes(&self) {
        expect_that(|| self.survey_routes(HEALTHY_TIMEOUT), Vec::is_empty);
    }
}
