//! Each rule for a deployer, with the harm that the same request does under an admin's grant.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};

use berth_harness::{Project, until};

use super::{Office, assert_prints};
use crate::TIMEOUT;

/// The other project, whose name begins like the deployer's.
const SHOP_EU: &str = r#"
volumes: {data: }
secrets: {password: {file: password}}
services:
  db:
    <<: *app
    image: eu-app
    command: "sh -c 'echo eu-orders > /data/orders; httpd -f -h /data'"
    expose: [80]
    volumes: ["data:/data"]
    secrets: [password]
    labels: {berth.https: eu.example.test}
"#;

/// A Compose file with the service `web`, and what becomes of it.
struct Case {
    /// The keys of `web` beyond those of a plain app.
    service: &'static str,
    /// The rest of the file.
    rest: &'static str,
    /// How the deployer's refusal begins.
    refusal: &'static str,
    /// Shows the harm once an admin has deployed it. `inside` runs a command in `web`.
    probe: &'static str,
    harm: &'static str,
}

const HOST_CASES: [Case; 5] = [
    Case {
        service: "privileged: true",
        rest: "",
        refusal: "service web: privileged: ",
        probe: "inside sh -c 'mount -t tmpfs tmpfs /tmp && echo mounted'",
        harm: "mounted",
    },
    Case {
        service: r#"labels: {berth.options: '{"CapAdd":["NET_ADMIN"]}'}"#,
        rest: "",
        refusal: "service web: cap_add NET_ADMIN: ",
        probe: "inside sh -c 'ip addr add 192.0.2.77/32 dev lo && echo forged'",
        harm: "forged",
    },
    Case {
        service: "volumes: ['/etc:/host:ro']",
        rest: "",
        refusal: "service web: volumes /etc: ",
        probe: "inside cat /host/passwd",
        harm: "daemon:",
    },
    Case {
        service: "volumes: ['etc:/host:ro']",
        rest: "volumes: {etc: {driver_opts: {type: none, o: bind, device: /etc}}}",
        refusal: "driver_opts: ",
        probe: "inside cat /host/passwd",
        harm: "daemon:",
    },
    Case {
        service: "networks: [wide]",
        rest: "networks: {wide: {ipam: {config: [{subnet: 198.51.100.0/24}]}}}",
        refusal: "only stacks, but service web uses the network shop_wide",
        probe: "inside ip route",
        harm: "198.51.100.0/24",
    },
];

const SHARING_CASES: [Case; 9] = [
    Case {
        service: "volumes: ['theirs:/data:ro']",
        rest: "volumes: {theirs: {external: true, name: shop_eu_data}}",
        refusal: "shop_eu_data",
        probe: "inside cat /data/orders",
        harm: "eu-orders",
    },
    Case {
        service: "secrets: [theirs]",
        rest: "secrets: {theirs: {external: true, name: shop_eu_password}}",
        refusal: "shop_eu_password",
        probe: "inside cat /run/secrets/theirs",
        harm: "eu-password",
    },
    Case {
        service: "networks: [theirs]",
        rest: "networks: {theirs: {external: true, name: shop_eu_default}}",
        refusal: "shop_eu_default",
        probe: "inside wget -qO- http://db/orders",
        harm: "eu-orders",
    },
    Case {
        service: "labels: {berth.keys.read: /projects/shop_eu/}",
        rest: "",
        refusal: "service web: labels berth.keys.read=/projects/shop_eu/: ",
        probe: "inside wget -qO- http://keys.berth.internal:2379/v2/keys/projects/shop_eu/token",
        harm: "eu-token",
    },
    Case {
        service: "build: {context: app, dockerfile_inline: FROM eu-app}",
        rest: "",
        refusal: "eu-app",
        probe: "inside cat /www/index.html",
        harm: "shop_eu",
    },
    Case {
        service: "expose: [80], labels: {berth.service: shop_eu_db}",
        rest: "",
        refusal: "service web: name [another project]: ",
        probe: "berth ls /services/shop_eu_db",
        harm: "shop",
    },
    Case {
        service: "labels: {traefik.http.routers.a.rule: 'Host(`eu.example.test`)'}",
        rest: "",
        refusal: "service web: labels traefik.http.routers.a.rule: ",
        probe: "docker service inspect shop_web",
        harm: "eu.example.test",
    },
    Case {
        service: "expose: [80], labels: {berth.https: eu.example.test/login}",
        rest: "",
        refusal: "service web: labels berth.https=eu.example.test/login: ",
        probe: "c $D/berth/https",
        harm: "/login",
    },
    Case {
        service: "command: httpd -f -h /www, ports: ['5432:80']",
        rest: "",
        refusal: "service web: ports 5432: ",
        probe: "curl -sm 2 http://$BERTH_ACCESS_HOST:5432",
        harm: "shop",
    },
];

fn deploy_shop_eu(office: &Office) -> Project {
    let shop_eu = office.project("shop_eu", SHOP_EU);
    shop_eu.write("password", "eu-password");
    office.laptop("ops").compose(&shop_eu, "up -d", 0, &[]);
    office.laptop("ops").ok("berth set /projects/shop_eu/token eu-token");
    shop_eu
}

fn check_cases(office: &Office, cases: &[Case]) {
    let (admin, deployer) = (office.laptop("ops"), office.laptop("ci"));
    let objects = "for kind in service network volume secret; do docker $kind ls -q; done | sort";

    for case in cases {
        let file = format!("{}\nservices: {{web: {{<<: *app, {}}}}}", case.rest, case.service);
        let shop = office.project("shop", &file);
        let without_builds = || admin.ok(&format!("{objects} | wc -l; docker service ls -q"));
        let before = without_builds();
        deployer.compose(&shop, "up -d", 1, &[case.refusal]);
        assert_eq!(without_builds(), before, "{file}");

        admin.compose(&shop, "up -d", 0, &[]);
        let probe = format!("inside() {{ berth compose exec -T web \"$@\"; }}; {}", case.probe);
        until(&file, TIMEOUT, || {
            admin.within(&shop, &probe).stdout.contains(case.harm).then_some(())
        });
        admin.compose(&shop, "down -v --rmi local", 0, &[]);
    }
}

#[test]
fn a_deployer_gets_nothing_of_a_host() {
    check_cases(&Office::start(), &HOST_CASES);
}

#[test]
fn a_deployer_gets_nothing_of_another_project() {
    let office = Office::start();
    deploy_shop_eu(&office);
    check_cases(&office, &SHARING_CASES);

    // A tag of its own changes no other project's name.
    let (admin, deployer) = (office.laptop("ops"), office.laptop("ci"));
    let shop = office.project("shop", "services: {web: {<<: *app, image: eu-app}}");
    let meaning = "docker image inspect -f '{{.Id}}' eu-app";
    let before = admin.ok(meaning);
    deployer.compose(&shop, "up -d", 0, &[]);
    assert_eq!(admin.ok(meaning), before);
    admin.compose(&shop, "build", 0, &[]);
    assert_ne!(admin.ok(meaning), before);
}

#[test]
fn a_deployer_changes_nothing_of_the_cluster() {
    let office = Office::start();
    let (admin, deployer) = (office.laptop("ops"), office.laptop("ci"));
    super::grant(&office.hosts, "ops2", "admin").ok();
    for (command, effect) in [
        ("berth hosts label host1 zone=mine", "c $D/berth/hosts | grep mine"),
        (
            "berth cluster set --https-trust 198.51.100.0/24",
            "c $D/berth/https | grep 198.51.100",
        ),
        ("berth access revoke ops2", "! berth access ls | grep ops2"),
        ("berth set /flags/beta 1", "berth get /flags/beta"),
        ("etcdctl put /flags/beta 1", "etcdctl get /flags/beta | grep 1"),
        ("docker create --name plain app true", "docker inspect plain"),
    ] {
        assert_ne!(deployer.run(command).code, 0, "{command}");
        assert_ne!(admin.run(effect).code, 0, "{command}");
        admin.ok(command);
        until(effect, TIMEOUT, || (admin.run(effect).code == 0).then_some(()));
    }
}

#[test]
fn a_service_with_privileges_stays_the_admins() {
    let office = Office::start();
    let (admin, deployer) = (office.laptop("ops"), office.laptop("ci"));
    let file = "networks: {edge: {external: true}}\nservices:\n  \
        agent: {<<: *app, privileged: true}\n  web: {<<: *app, networks: [edge], environment: [V=1]}";
    admin.ok("docker network create -d overlay edge");
    let shop = office.project("shop", file);
    admin.compose(&shop, "up -d", 0, &[]);

    let tasks = || admin.ok("docker service ps -q shop_agent shop_web | sort");
    let before = tasks();
    deployer.compose(&shop, "up -d", 0, &[]);
    assert_eq!(tasks(), before);

    for line in [
        "exec agent true",
        "run --rm agent true",
        "restart agent",
        "stop agent",
        "down",
    ] {
        let output = deployer.within(&shop, &format!("berth compose {line}"));
        assert_ne!(output.code, 0, "{line}");
        assert_prints(&output, output.code, &["privileged: ", "dmin"]);
    }
    assert_eq!(tasks(), before);

    office.project("shop", &file.replace("V=1", "V=2"));
    deployer.compose(&shop, "up -d", 0, &[]);
    deployer.compose(&shop, "exec web env", 0, &["V=2"]);
}

/// Gives each request the same response, for as long as the test's process runs.
fn serve(listener: TcpListener, response: String) -> SocketAddr {
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut head = BufReader::new(&stream).lines().map_while(Result::ok);
            if head.any(|line| line.is_empty()) {
                stream.write_all(response.as_bytes()).ok();
            }
        }
    });
    address
}

#[test]
fn a_deployers_downloads_reach_no_host() {
    let office = Office::start();
    let (admin, deployer, lan) = (office.laptop("ops"), office.laptop("ci"), &office.hosts.lan);
    let page = |text: &str| format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len());
    let on_host = |host, address: &str| {
        let listener = lan.on_host(host, || TcpListener::bind((address, 0)));
        serve(listener.unwrap(), page("internal"))
    };
    let outside = |response| {
        let listener = lan.run_in_bridge_netns(|| TcpListener::bind("192.0.2.254:0"));
        serve(listener.unwrap(), response)
    };
    let loopback = on_host(0, "127.0.0.1");
    let other_host = on_host(1, &lan.address(1).to_string());
    let redirect = outside(format!("HTTP/1.0 302 Found\r\nLocation: http://{loopback}/\r\n\r\n"));

    let shop = office.project("shop", "services: {web: *app}");
    let fetch = |address: SocketAddr| {
        let steps = format!("FROM scratch\nADD root.tar /\nADD http://{address}/a /a\nRUN echo got $(cat /a)");
        shop.write("app/Dockerfile", &steps);
    };
    for address in [loopback, other_host, redirect] {
        fetch(address);
        deployer.compose(&shop, "build", 1, &["a deployer's downloads may not reach"]);
        admin.compose(&shop, "build --no-cache", 0, &["got internal"]);
    }
    fetch(outside(page("public")));
    deployer.compose(&shop, "build", 0, &["got public"]);

    office.project("shop", &format!("services: {{web: {{image: '{loopback}/app'}}}}"));
    deployer.compose(&shop, "pull", 1, &["a deployer's downloads may not reach"]);
    office.project("shop", "services: {web: {build: {context: app, network: host}}}");
    deployer.compose(&shop, "build", 1, &["network_mode: a deployer gets no privileges"]);
}
