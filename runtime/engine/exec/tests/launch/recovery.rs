//! Tests recovery after the keeper's socket, a bridge or the nftables table is deleted while containers run.

use std::fs;
use std::io::Read;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::DirBuilderExt;
use std::process::Command;
use std::time::Duration;

use crate::fixture::{LaunchFixture, wait_for};

fn run_command(program: &str, line: &str) {
    let output = Command::new(program).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{program} {line}: {output:?}");
}

fn port_responds(port: u16) -> bool {
    let fetch = || {
        let mut text = String::new();
        let address = ([127, 0, 0, 1], port).into();
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        stream.shutdown(Shutdown::Write).ok()?;
        stream.read_to_string(&mut text).ok()?;
        Some(text)
    };
    fetch().as_deref() == Some("served\n")
}

pub(crate) fn reconnects_after_keeper_socket_is_deleted(world: &LaunchFixture) {
    let plan = world.plan("runs", &["sleep", "100"]);
    let started = world.start(&plan).unwrap();
    let run_dir = world.directory.join("run");
    for _ in 0..2 {
        world.simulate_daemon_crash();
        fs::remove_dir_all(&run_dir).unwrap();
        fs::DirBuilder::new().mode(0o700).create(&run_dir).unwrap();
        let adopted = world.open_launcher();
        assert_eq!(adopted.len(), 1);
        assert_eq!((adopted[0].pid, &adopted[0].exit), (started.pid, &None));
    }
    world.with_launcher(|launcher| launcher.signal("runs", 9)).unwrap();
    assert_eq!(world.wait_for_exit("runs").code, 137);
    world.clean_up_container(&plan);
}

pub(crate) fn deleted_network_is_restored(world: &LaunchFixture) {
    let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let serve = ["sh", "-c", "while true; do echo served | nc -l -p 80; done"];
    let mut plans = Vec::new();
    for (name, last) in [("one", 3), ("two", 4)] {
        let (mut plan, port) = (world.plan(name, &serve), free());
        world.add_bridge_endpoint(&mut plan, last, Some((port, 80)));
        plans.push((plan, port));
    }
    let (one, port) = &plans[0];
    world.start(one).unwrap();
    wait_for("a response", || port_responds(*port));
    assert!(
        !world.with_launcher(|launcher| launcher.repair_networks()),
        "nothing is missing"
    );
    let tag = &world.tag;
    let table = format!("delete table inet {tag}");
    let bridge = format!("link delete {tag}");
    let pair = format!("link delete {tag}v3");
    for lost in [
        &[("nft", &table)][..],
        &[("ip", &bridge)],
        &[("ip", &bridge), ("ip", &pair), ("nft", &table)],
    ] {
        for (program, line) in lost {
            run_command(program, line);
        }
        assert!(!port_responds(*port), "{lost:?}");
        assert!(world.with_launcher(|launcher| launcher.repair_networks()), "{lost:?}");
        wait_for("a response", || port_responds(*port));
        assert!(
            !world.with_launcher(|launcher| launcher.repair_networks()),
            "nothing is left to repair"
        );
    }
    // Starting a container restores the deleted bridge and nftables table, even without an explicit repair.
    run_command("nft", &table);
    run_command("ip", &bridge);
    let (two, other) = &plans[1];
    world.start(two).unwrap();
    wait_for("both responses", || port_responds(*port) && port_responds(*other));
    // The port of a removed container is not restored.
    world.clean_up_container(two);
    assert_eq!(world.wait_for_exit("two").code, 137);
    run_command("nft", &table);
    assert!(world.with_launcher(|launcher| launcher.repair_networks()));
    assert!(port_responds(*port) && !port_responds(*other));
    assert_eq!(berth_exec::nft::list_published(tag).unwrap().len(), 1);
    world.clean_up_container(one);
    assert_eq!(world.wait_for_exit("one").code, 137);
}
