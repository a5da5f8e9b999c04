//! `berth why` for the services of a stack, by each name that a user may try.

use super::*;

#[test]
fn why_finds_the_cause_by_any_name_of_a_service() {
    let cluster = Fixture::start_berth();
    cluster.docker("network create -d overlay shop").ok();
    for (name, arguments) in [
        ("web", "-p 8080:80 -e SERVICE_NAME=web app httpd -f"),
        ("deaf", "-p 8081:80 app httpd -f -p 127.0.0.1:80"),
        ("db", "app sleep 10000"),
        ("crash", "--restart-condition none app false"),
    ] {
        let common = "-l com.docker.stack.namespace=shop --network shop --stop-signal KILL";
        cluster
            .create(&format!("shop_{name}"), &format!("{common} {arguments}"))
            .ok();
    }
    let engine = cluster.hosts().docker(0).remove(0);
    engine.ok(&["run", "-d", "--name", "looping", "--restart", "always", "app", "false"]);
    let why = |host: u8, line: &str| {
        let words = Vec::from_iter(["why"].into_iter().chain(line.split(' ')));
        cluster.hosts().run_berth(host, &words)
    };
    for (line, code, expected) in [
        ("web", 0, "shop_web publishes 80/tcp as port 8080 of every host"),
        ("crash", 1, "non-zero exit (1)"),
        ("crash", 1, "not found: shop_crash runs 0/1"),
        ("db", 1, "\nshop_db runs 1/1; a .berth name needs"),
        ("looping", 1, "it is restarting, with exit code 1"),
        ("shop", 1, "try shop_crash, shop_db, shop_deaf, shop_web"),
        ("db --from shop_web", 0, "shop_web.1 reaches shop_db.1"),
        ("crash --from web", 1, "no replica of shop_crash runs"),
    ] {
        expect_that(
            || why(0, line),
            |output| output.code == code && output.stdout.contains(expected),
        );
    }
    for host in 0..3 {
        expect_that(
            || why(host, "shop_deaf").stdout,
            |text| text.contains("port 80 refuses connections"),
        );
        expect_that(
            || why(host, "shop_web.1").stdout,
            |text| {
                text.matches("found at").count() == 1 && text.contains("\nshop_web.1 on ") && !text.contains("refuses")
            },
        );
    }
}
