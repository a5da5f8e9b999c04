//! Tests that `docker-compose` and `berth compose` can manage each other's projects.

use crate::compose::ComposeFixture;

const COMPOSE_FILE: &str = "version: '3.8'\nservices:\n  web:\n    image: app\n    command: sleep 1000\n    stop_signal: SIGKILL\n    \
                    depends_on: [db]\n    volumes: ['data:/data']\n  db:\n    image: app\n    command: sleep 1000\n    \
                    stop_signal: SIGKILL\nvolumes: {data: {}}\n";

#[test]
fn docker_compose_lists_and_removes_a_berth_project() {
    let fixture = ComposeFixture::new();
    fixture.write_project_file("docker-compose.yml", COMPOSE_FILE);
    fixture.compose(&["up", "-d"]).ok();
    let ps = fixture.docker_compose(&["ps"]);
    assert!(ps.ok().contains("shop-web-1") && ps.stdout.contains("Up"), "{ps:?}");
    assert_eq!(
        fixture
            .docker_compose(&["ps", "--services", "--filter", "status=running"])
            .ok(),
        "db\nweb"
    );
    fixture.docker_compose(&["stop", "-t", "1", "web"]).ok();
    assert_eq!(fixture.compose(&["ps", "--services"]).ok(), "db");
    fixture.docker_compose(&["down", "-v"]).ok();
    fixture.assert_cleaned_up();
    fixture.teardown();
}

#[test]
fn berth_lists_adopts_and_removes_a_docker_compose_project() {
    let fixture = ComposeFixture::new();
    fixture.write_project_file("docker-compose.yml", COMPOSE_FILE);
    fixture.docker_compose(&["up", "-d"]).ok();
    assert_eq!(fixture.container_names(), ["shop_db_1", "shop_web_1"]);
    assert!(fixture.compose(&["logs"]).code == 0);
    fixture.compose(&["exec", "-T", "web", "touch", "/data/kept"]).ok();
    // The first `berth compose up` recreates docker-compose's containers, because the two tools detect
    // configuration changes differently. Volumes are kept.
    fixture.compose(&["up", "-d"]).ok();
    assert_eq!(fixture.container_names(), ["shop-db-1", "shop-web-1"]);
    assert_eq!(fixture.compose(&["exec", "-T", "web", "ls", "/data"]).ok(), "kept");
    let again = fixture.compose(&["up", "-d"]);
    assert_eq!((again.ok(), again.stderr.as_str()), ("", ""));
    fixture.docker_compose(&["up", "-d"]).ok();
    fixture.compose(&["down", "-v"]).ok();
    fixture.assert_cleaned_up();
    fixture.teardown();
}
