//! Walks every Docker route as `read-only`, as a deployer, and as a container.

use std::collections::BTreeSet;
use std::path::Path;

use berth_harness::{Hosts, base64, need_root, request};

use super::{Laptop, SECRET};
use crate::keys_socket::{App, SOCKET};

/// The paths that `read-only` may GET. Every other method is denied.
const READABLE: &str = "
    /_ping /version /info /events /metrics /plugins /system/df /exec/*/json
    /containers/json /containers/*/json /containers/*/logs /containers/*/stats /containers/*/top /containers/*/changes
    /images/json /images/*/json /images/*/history
    /networks /networks/* /networks/create /networks/prune /volumes /volumes/* /volumes/create /volumes/prune
    /nodes /nodes/* /services /services/* /services/*/logs /tasks /tasks/* /tasks/*/logs
    /secrets /secrets/* /configs /configs/* /berth/releases/* /berth/deploys/* /berth/deploys/*/*
    /berth/backups/status /berth/backups/snapshots /berth/backups/restores /berth/backups/policies/*
    /berth/crashed /berth/hosts /berth/placements /berth/placements/* /berth/moves /berth/authority /berth/drains/*
    /berth/network /berth/network/local /berth/network/path /berth/stacks /berth/stacks/* /berth/access/containers
    /berth/https /berth/https/local /berth/problems /berth/history /berth/history/local /berth/logs/*
    /berth/usage /berth/usage/local /berth/logs /berth/registrations";

/// `read-only` may GET this too, but the response is the whole program.
const PROGRAM: &str = "/berth/client";

/// The paths at which every method is denied.
const DENIED: &str = "
    /auth /build /build/prune /commit /grpc /session /distribution/*/json /exec/*/start /exec/*/resize
    /containers/create /containers/prune /containers/* /containers/*/* /containers/*/update /containers/*/start
    /containers/*/stop /containers/*/restart /containers/*/kill /containers/*/pause /containers/*/unpause
    /containers/*/maintenance /containers/*/tunnel/* /berth/ui
    /containers/*/rename /containers/*/wait /containers/*/attach /containers/*/attach/ws /containers/*/resize
    /containers/*/archive /containers/*/export /containers/*/exec
    /images/search /images/prune /images/create /images/load /images/get /images/* /images/*/get /images/*/tag
    /images/*/push /networks/*/connect /networks/*/disconnect
    /swarm /swarm/init /swarm/join /swarm/leave /swarm/update /swarm/unlock /swarm/unlockkey /berth/abandonments
    /berth/deploys/*/*/cancel /berth/deploys/*/*/promote
    /berth/copies/*/promote /berth/copies/*/steps /berth/copies/*/creatable /berth/stacks/*/forecast
    /nodes/*/update /services/*/update /secrets/*/update /configs/*/update
    /berth/services/*/stop /berth/services/*/start /berth/services/*/run /berth/quorum /berth/takeover
    /berth/hosts/* /berth/strategy /berth/logging /berth/machines /berth/machines/* /berth/owned/*
    /berth/backups/setting /berth/backups/probe /berth/backups/forget /berth/backups/plans /berth/backups/restores/*
    /berth/backups/jobs /berth/backups/jobs/* /berth/backups/jobs/*/* /berth/backups/recovery
    /berth/paths /berth/surveys /berth/binds/* /berth/binds/*/local /berth/abandonments/steps /berth/inspections
    /berth/projects/*/keys /berth/projects/*/names /berth/grants /berth/grants/* /berth/certificates/*/warnings
    /berth/images/* /berth/images/*/remove
    /berth/stacks/*/protection /berth/former/stacks
    /berth/order/numbers/*
    /berth/unreadable /berth/unreadable/document
    /berth/listeners/* /berth/listeners/*/local
    /berth/alerts /berth/alerts/outage /berth/access/exposure";

/// The paths of both lists that a deployer may call with some method. Every other is denied.
const DEPLOYERS: &str = "
    /_ping /version /info /events /plugins /auth /build /nodes /nodes/* /exec/*/json /exec/*/start /exec/*/resize
    /containers/json /containers/create /containers/prune /containers/* /containers/*/json /containers/*/logs
    /containers/*/stats /containers/*/top /containers/*/changes /containers/*/start /containers/*/stop
    /containers/*/restart /containers/*/kill /containers/*/pause /containers/*/unpause /containers/*/tunnel/*
    /containers/*/wait /containers/*/attach /containers/*/resize /containers/*/archive /containers/*/export
    /containers/*/exec /images/json /images/create /images/load /images/*/json /images/*/history /images/*/tag
    /images/* /images/search /images/prune /images/get /images/*/get /images/*/push
    /networks /networks/* /networks/create /networks/prune /volumes /volumes/* /volumes/create /volumes/prune
    /services /services/* /services/*/logs /tasks /tasks/* /tasks/*/logs /secrets /secrets/* /configs /configs/*
    /berth/hosts /berth/network /berth/access/containers /berth/placements/* /berth/stacks /berth/https
    /berth/problems /berth/history /berth/usage /berth/logs /berth/logs/* /berth/registrations /berth/surveys
    /berth/listeners/* /berth/services/*/stop /berth/services/*/start /berth/services/*/run";

/// Other spellings of denied paths.
const DISGUISED: &str = "
    //swarm /%73warm /v1.41/swarm /nodes/../swarm /nodes/%2e%2e%2fswarm /containers/web%2Fexport
    /containers/web%2Fexport%3F/json /containers/web%252Fexport/json /images/app/get%3F/json /images/get%23/json";

/// The paths in the engine's `match` arms and in the cluster's Axum routers.
fn paths_in_source() -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("runtime");
    let read = |file: &Path| std::fs::read_to_string(root.join(file)).unwrap();
    let mut paths = BTreeSet::new();
    for (file, prefix) in [
        ("http", ""),
        ("http/image_routes", "/images"),
        ("http/networks", "/networks"),
    ] {
        let text = read(format!("engine/docker-api/src/{file}.rs").as_ref());
        let function = text
            .split("async fn route(")
            .nth(1)
            .unwrap()
            .split("\n}")
            .next()
            .unwrap();
        for arm in function.lines().filter(|line| line.trim_start().starts_with("(\"")) {
            let pattern = arm
                .split("=>")
                .next()
                .unwrap()
                .split(['[', ']'])
                .nth(1)
                .unwrap_or("name");
            let segments = pattern.split_terminator(", ").map(|part| match part.strip_prefix('"') {
                Some(literal) => format!("/{}", literal.trim_end_matches('"')),
                None => "/*".to_owned(),
            });
            paths.insert(prefix.to_owned() + &segments.collect::<String>());
        }
    }
    let files = ["cluster/core/src/api", "cluster/core/src/api/backups"]
        .into_iter()
        .flat_map(|directory| std::fs::read_dir(root.join(directory)).unwrap());
    let files = files.map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    // That is the router of --metrics-addr.
    let files = files.filter(|path| !path.ends_with("metrics.rs"));
    for text in files.chain(["cluster/core/src/api.rs".into()]).map(|file| read(&file)) {
        for call in text.replace("(&base,", "(\"{base}\",").split(".route(").skip(1) {
            for base in ["/secrets", "/configs"] {
                let path = call.split('"').nth(1).unwrap().replace("{base}", base);
                let segments = path
                    .split('/')
                    .map(|part| if part.starts_with('{') { "*" } else { part });
                paths.insert(segments.collect::<Vec<_>>().join("/"));
            }
        }
    }
    paths
}

#[test]
fn every_route_is_classified() {
    let listed = READABLE
        .split_whitespace()
        .chain(DENIED.split_whitespace())
        .chain([PROGRAM]);
    let (listed, found): (BTreeSet<String>, _) = (listed.map(str::to_owned).collect(), paths_in_source());
    let difference: Vec<_> = listed.symmetric_difference(&found).collect();
    assert!(
        difference.is_empty(),
        "in only one of the source and READABLE or DENIED: {difference:?}"
    );
}

#[test]
fn keys_socket_serves_no_docker_route() {
    need_root();
    let hosts = Hosts::start(&crate::berth(), 1);
    let app = App::run(&hosts.docker(0)[0], "web", "");
    for path in paths_in_source().iter().map(|path| path.replace('*', "web")) {
        for method in ["GET", "POST", "PUT", "DELETE"] {
            let response = app.inside(|| request(SOCKET, method, &path, &[], b"")).unwrap();
            if (method, path.as_str()) == ("GET", "/version") {
                assert!(response.text().contains("etcdserver"));
            } else {
                assert!(
                    [401, 404, 405].contains(&response.status),
                    "{method} {path}: {}",
                    response.text()
                );
            }
        }
    }
}

/// Sends all requests of a method on one connection. `web` names a container, a service, a secret and a config.
pub(super) fn walk(hosts: &Hosts, reader: &Laptop<'_>) {
    let token = hosts.join_command(0).ok().split_whitespace().last().unwrap().to_owned();
    let paths: Vec<&str> = [READABLE, DENIED, DISGUISED]
        .into_iter()
        .flat_map(str::split_whitespace)
        .collect();
    let url = |path: &&str| format!(" \"$D/v1.41{}?stdout=1&stream=0&until=1\"", path.replace('*', "web"));
    let urls: String = paths.iter().map(url).collect();
    for method in ["-XGET", "--head", "-XPOST", "-XPUT", "-XDELETE"] {
        let output = reader.ok(&format!("c --path-as-is {method} -w '%{{http_code}}<end>' {urls}"));
        let responses: Vec<&str> = output.split_terminator("<end>").collect();
        assert_eq!(responses.len(), paths.len());
        for (path, response) in paths.iter().zip(responses) {
            let is_readable = READABLE.split_whitespace().any(|known| known == *path);
            let is_allowed = is_readable && method == "-XGET" || (method, *path) == ("--head", "/_ping");
            let statuses: &[&str] = match (is_allowed, path.starts_with("/berth/backups/")) {
                (true, false) => &["200", "400", "404"],
                // There 404 stands for an engine without a store.
                (true, true) => &["200", "400", "409"],
                (false, _) => &["403"],
            };
            assert!(
                statuses.iter().any(|status| response.ends_with(status)),
                "{method} {path}: {response}"
            );
            for hidden in [&token, SECRET, &base64(SECRET), "page not found"] {
                assert!(!response.contains(hidden), "{method} {path}: {response}");
            }
        }
    }
    let config = reader.ok("c $D/configs/web?berth-omit-data=0 $D/%63onfigs; docker config inspect web");
    assert!(!config.contains("Data"), "{config}");

    // The router proxies an upgrade as raw bytes, so the next request would pass unchecked.
    let requests = "GET /version HTTP/1.1\\r\\nHost: a\\r\\nConnection: Upgrade\\r\\nUpgrade: tcp\\r\\n\\r\\n\
        GET /swarm HTTP/1.1\\r\\nHost: a\\r\\nConnection: close\\r\\n\\r\\n";
    let client = "openssl s_client -quiet -cert \"$ETCDCTL_CERT\" -key \"$ETCDCTL_KEY\" $BERTH_ACCESS_HOST:3377";
    let output = reader.ok(&format!("printf '{requests}' | {client}"));
    assert!(
        output.contains("ApiVersion") && output.contains("cannot GET /swarm"),
        "{output}"
    );
}

/// Calls every route with every method for each of another project's objects. Only its lists may succeed, and no
/// response has `hidden`.
pub(super) fn walk_as_stranger(deployer: &Laptop<'_>, objects: &[&str], hidden: &str) {
    let paths = [READABLE, DENIED, DISGUISED].map(str::split_whitespace);
    let mut requests = Vec::new();
    for path in paths.into_iter().flatten() {
        let objects = if path.contains('*') { objects } else { &[""] };
        requests.extend(objects.iter().map(|object| (path, path.replace('*', object))));
    }
    let url = |(_, target): &(_, String)| format!(" \"$D/v1.41{target}?stdout=1&stream=0&all=1&since=1&until=2\"");
    let urls: String = requests.iter().map(url).collect();

    for method in ["-XGET", "--head", "-XPOST", "-XPUT", "-XDELETE"] {
        let script = deployer.hosts.path(0, "walk.sh");
        std::fs::write(
            &script,
            format!("c --path-as-is {method} -w '%{{http_code}}<end>' {urls}"),
        )
        .unwrap();
        let output = deployer.ok(&format!(". '{}'", script.display()));
        let responses = Vec::from_iter(output.split_terminator("<end>"));
        assert_eq!(responses.len(), requests.len());

        for ((path, target), response) in requests.iter().zip(responses) {
            let is_listed = DEPLOYERS.split_whitespace().any(|known| known == *path);
            let statuses: &[&str] = match (is_listed, path.contains('*')) {
                // It is decoded before it is checked, and so may mean a listed path.
                _ if DISGUISED.split_whitespace().any(|known| known == *path) => &["403", "404"],
                (false, _) => &["403"],
                (true, true) => &["403", "404"],
                (true, false) => &["200", "400", "403", "404", "500"],
            };
            assert!(
                statuses.iter().any(|status| response.ends_with(status)) && !response.contains(hidden),
                "{method} {target}: {response}"
            );
        }
    }
}
