//! A data directory from an older engine loads intact: `data/engine-1.tar.gz` was written at commit c8a7093.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{DockerCli, Scratch, Store, installed_docker_clis, run, until};

use crate::reference::Daemon;
use crate::skip_on_reference;

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn data_directory_of_older_engine_loads_intact() {
    if skip_on_reference("Berth's data directory") {
        return;
    }
    let scratch = Scratch::new();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/docker_api/data/engine-1.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--xattrs", "--xattrs-include=*", "--numeric-owner", "-xzpf"]);
    run(tar.arg(archive).arg("-C").arg(scratch.path()), TIMEOUT).ok();
    let store_scratch = Scratch::new();
    let store = Store::start(&crate::berth(), &store_scratch);
    let mut engine = Daemon::start(&scratch, &["--store", &store.url(), "--container-keys"]);
    let docker = installed_docker_clis(&engine.socket(), &scratch.join("docker-config")).remove(0);
    let format = "{{.Names}} {{.Image}} {{.Status}} {{.Labels}}";
    let listed = docker.ok(&["ps", "-a", "--format", format]);
    assert!(
        listed.contains("kept old:2 Created a=b") && listed.contains("ended old:1 Exited (3)"),
        "{listed}"
    );
    let inspected =
        "{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}} {{.HostConfig.PortBindings}} {{.Config.Env}}";
    assert_eq!(
        docker.ok(&["inspect", "--format", inspected, "kept"]),
        "67108864 on-failure map[80/tcp:[{ 18123}]] [A=1]"
    );
    let out = scratch.join("new");
    docker.ok(&["cp", "kept:/data/new", &out.to_string_lossy()]);
    assert_eq!(std::fs::read_to_string(out).unwrap(), "two\n");
    docker.ok(&["cp", "kept:/etc/app/new", &scratch.join("same").to_string_lossy()]);
    assert_eq!(
        docker.ok(&["network", "inspect", "-f", "{{(index .IPAM.Config 0).Subnet}}", "net1"]),
        "10.98.9.0/24"
    );
    assert_eq!(
        docker.ok(&["volume", "inspect", "-f", "{{.Labels}}", "vol1"]),
        "map[v:1]"
    );
    assert_eq!(docker.ok(&["logs", "ended"]), "said");
    let again = docker.run(&["start", "-a", "ended"]);
    assert_eq!((again.code, again.stdout.as_str()), (3, "said\n"));
    expect_only_lookups(&docker, "kept");
    docker.ok(&["rm", "-f", "kept", "ended"]);
    docker.ok(&["network", "rm", "net1"]);
    docker.ok(&["rmi", "old:1", "old:2"]);
    engine.finish();
}

/// An older record does not say which labels came from the image, so its container has no identity.
fn expect_only_lookups(docker: &DockerCli, name: &str) {
    // The archive has only a placeholder for the program.
    docker.ok(&["cp", "-L", "/bin/busybox", &format!("{name}:/bin/busybox")]);
    docker.ok(&["start", name]);
    let pid = docker.ok(&["inspect", "-f", "{{.State.Pid}}", name]);
    let curl = |request: &str| {
        let line = format!("-n -t {pid} curl -sS --noproxy * http://127.0.0.12:2379/v2/keys/services/{name}/{request}");
        run(Command::new("nsenter").args(line.split(' ')), TIMEOUT)
            .ok()
            .to_owned()
    };
    until("the lookup", TIMEOUT, || {
        curl("80-tcp").contains(r#""value":"#).then_some(())
    });
    let denied = curl("81-tcp -XPUT -d ttl=30");
    assert!(denied.contains(r#""errorCode":110"#), "{denied}");
}
