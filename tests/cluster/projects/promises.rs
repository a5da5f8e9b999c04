//! Scripts that were right with 0.1.0. They use only its commands and flags.

use super::*;

#[test]
fn a_laptops_local_data_does_not_keep_a_deploy_from_starting_empty() {
    let cluster = Fixture::start_berth();
    let file = "name: shop\nservices: {db: {image: app, command: sleep 10000, stop_signal: SIGKILL, \
                volumes: ['./data:/data'], deploy: {update_config: {monitor: 500ms}}}}";
    let shop = Project::new(cluster.hosts(), "shop", file);
    shop.write("data/PG_VERSION", "16");
    let up = || super::binds::from_laptop(&cluster, &shop, "cluster.sock", "up -d");
    assert_prints(&up(), 0, &["gets an empty directory"]);
    let db = cluster.expect_running("shop_db", 1);
    assert_eq!(std::fs::read_dir(db[0].path("/data")).unwrap().count(), 0);
    let again = up();
    assert!(
        again.code == 0 && !again.stderr.contains("empty directory"),
        "{again:?}"
    );
}

#[test]
fn a_changed_subnet_that_no_address_needs_is_only_a_warning() {
    let cluster = Fixture::start_berth();
    let file = "services: {web: {image: app, command: sleep 10000, stop_signal: SIGKILL}}\n\
                networks: {default: {ipam: {config: [{subnet: 10.81.0.0/24}]}}}";
    let shop = Project::new(cluster.hosts(), "shop", file);
    assert_up(&shop, 0, &[]);
    shop.write("compose.yaml", &file.replace("10.81", "10.82"));
    assert_up(&shop, 0, &["differs from the files in ipam"]);
}

#[test]
fn a_new_git_tag_causes_a_build() {
    let cluster = Fixture::start_berth();
    let file = "services: {web: {build: ., command: sleep 10000, stop_signal: SIGKILL, \
                deploy: {update_config: {monitor: 500ms}}}}";
    let shop = Project::new(cluster.hosts(), "shop", file);
    shop.write("Dockerfile", "FROM app\nCOPY . /src");
    let git = |line: &str| {
        let mut git = std::process::Command::new("git");
        git.args(["-c", "user.name=Ann", "-c", "user.email=ann@example.org"]);
        berth_harness::run(git.args(line.split(' ')).current_dir(shop.path("")), TIMEOUT).ok();
    };
    git("init -q");
    git("commit -q --allow-empty -m first");
    assert_up(&shop, 0, &["Building web"]);
    let web = cluster.expect_running("shop_web", 1);
    git("tag -m release v1");
    assert_up(&shop, 0, &["Building web"]);
    let web = cluster.expect_replaced("shop_web", &web);
    assert!(std::fs::exists(web[0].path("/src/.git/refs/tags/v1")).unwrap());
    git("gc -q");
    assert_up(&shop, 0, &["Service shop_web Unchanged"]);
}
