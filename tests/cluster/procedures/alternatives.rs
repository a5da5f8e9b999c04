//! What a refused command offers instead.

use super::*;

const WEB_SERVICE: &str = "services:
  web:
    image: postgres
    command: [busybox, sleep, '86400']
    stop_signal: SIGKILL
    depends_on: [db]
    deploy: {update_config: {monitor: 500ms}}";

#[test]
fn no_row_is_lost_by_advised_alternatives() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let mut site = Site::deploy_at(Hosts::start(&berth(), 2), 2, 1);
    site.perform(constrain_the_host_after_adding_a_bind);
    site.perform(keep_or_rename_a_changed_network);
    site.perform(mount_the_volume_read_only);
    site.perform(deploy_another_service_alone);
    site.perform(drain_a_placed_container_and_leave);
}

#[test]
fn no_row_is_lost_by_matching_another_host() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let mut site = Site::deploy_at(Hosts::start(&berth(), 2), 2, 0);
    site.perform(match_the_prefix_and_keep_the_keys);
}

fn match_the_prefix_and_keep_the_keys(site: &mut Site) {
    let restart = |site: &mut Site, prefix: &str| {
        site.stop(1);
        site.resume(1, &["--prefix", prefix]);
    };
    site.ok(0, "berth drain --volumes host0");
    site.insist(1, "berth leave");
    restart(site, "/apps");
    assert_mentions(&site.fails(1, "berth join"), "restart it with --prefix /services");
    restart(site, "/services");
    site.ok(1, "berth set /own kept");
    assert_mentions(&site.fails(1, "berth join"), "--keep-keys");
    site.ok(1, "berth join --keep-keys");
    assert_eq!(site.ok(0, "berth get --quorum /own"), "kept\n");
}

/// The bind would tie the service to `host0`, where Compose runs.
fn constrain_the_host_after_adding_a_bind(site: &mut Site) {
    fs::write(site.file("settings"), "bound").unwrap();
    let bind = (r#""data:/data""#, r#""data:/data", "./settings:/settings:ro""#);
    site.edit(&[bind]);
    assert_mentions(&site.fails(0, UP), "the constraint node.hostname==host1");
    site.edit(&[bind, ("constraints: []", "constraints: [node.hostname==host1]")]);
    site.replace_task(UP);
    assert_eq!(site.query(0, "select pg_read_file('/settings')"), ["bound"]);
    site.edit(&[]);
    site.ok(0, UP);
}

fn keep_or_rename_a_changed_network(site: &mut Site) {
    let define = |site: &Site, keys: &str| {
        let text = format!("networks: {{default: {{{keys}}}}}\nservices:");
        site.edit(&[("services:", text.as_str())]);
    };
    define(site, "internal: true");
    assert_mentions(&site.fails(0, UP), "another name, declare it external");
    for (name, key) in [("shop_default", "external"), ("shop_inner", "internal")] {
        define(site, &format!("name: {name}, {key}: true"));
        site.ok(0, UP);
        site.check();
        let networks = site.list(0, "/networks");
        let network = networks.iter().find(|network| network["Name"] == name).unwrap();
        assert_eq!(network["Internal"], key == "internal");
        site.expect_message(0, "docker service inspect shop_db", network["Id"].as_str().unwrap());
    }
    site.edit(&[]);
    site.replace_task(UP);
}

/// Two replicas of another service read the files of the running server.
fn mount_the_volume_read_only(site: &mut Site) {
    let create = |option: &str| {
        format!(
            "docker service create -q --no-resolve-image --name reader --replicas 2 --stop-signal SIGKILL \
             --update-order start-first --update-monitor 500ms --constraint node.hostname==host1 \
             --mount src={VOLUME},dst=/data{option} postgres busybox sleep 86400"
        )
    };
    let server = site.server_start();
    assert_mentions(&site.fails(0, &create("")), "mount it read-only");
    let message = site.ok(0, &create(",readonly"));
    assert!(!message.contains("berth.overlap"), "{message}");
    for slot in [1, 2] {
        let exec = |program: &str| format!("docker exec reader.{slot} busybox {program} /data/postmaster.pid");
        assert_mentions(&site.repeat(0, &exec("cat")), "5432");
        assert_mentions(&site.fails(0, &exec("rm -f")), "Read-only");
    }
    site.check();
    site.ok(0, "docker service rm reader");
    assert_eq!(site.server_start(), server);
}

fn deploy_another_service_alone(site: &mut Site) {
    site.lose(1);
    site.expect_waiting("start host1 again", &[1]);
    site.edit(&[("services:", WEB_SERVICE), ("RELEASE: first", "RELEASE: later")]);
    assert_mentions(&site.fails(0, UP), "up -d --no-deps SERVICE");
    site.ok(0, &format!("{UP} --no-deps web"));
    site.repeat(0, "docker exec shop_web.1 busybox true");
    assert!(!site.ok(0, "docker service inspect shop_db").contains("RELEASE=later"));
    site.expect_waiting("start host1 again", &[1]);
    site.boot(1);
    site.expect_ready();
    site.check();
    site.edit(&[]);
    site.ok(0, &format!("{UP} --remove-orphans"));
}

/// The password is an inline config, since the bind of a secret's file would pin the container.
fn drain_a_placed_container_and_leave(site: &mut Site) {
    site.down();
    site.edit(&[
        ("secrets:", "configs:"),
        ("file: ./password", "content: first password"),
        ("[password]", "[{source: password, target: /run/secrets/password}]"),
    ]);
    site.ok(0, &format!("{UP} --no-stack"));
    site.check_at(1);
    assert_mentions(&site.fails(0, "berth drain host1"), VOLUME);
    site.ok(0, "berth drain --volumes host1");
    site.check_at(0);
    let server = site.server_start();
    site.ok(1, "berth leave");
    site.count = 1;
    site.check();
    assert_eq!(site.server_start(), server);
    site.down();
    site.edit(&[]);
    site.ok(0, UP);
}
