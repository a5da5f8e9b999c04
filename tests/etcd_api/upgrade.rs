//! Upgrade test: a data directory from an older version loads without loss. `data/store-1.tar.gz` was written
//! at commit c8a7093.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{Berth, Scratch, Store, request, run};

#[test]
fn data_dir_from_older_version_loads_completely() {
    let scratch = Scratch::new();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd_api/data/store-1.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).arg("-C").arg(scratch.path());
    run(&mut tar, Duration::from_secs(60)).ok();
    let mut store = Store::start_in(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch.join("store"), &[]);
    for _ in 0..2 {
        let get = |key: &str| {
            let target = format!("/v2/keys{key}?recursive=true&sorted=true");
            request(store.address(), "GET", &target, &[], b"").unwrap().json()
        };
        let node = &get("/a/dir/key")["node"];
        assert_eq!((&node["value"], &node["createdIndex"]), (&"two".into(), &305.into()));
        let queue = get("/queue");
        let queue = queue["node"]["nodes"].as_array().unwrap();
        let values: Vec<_> = queue.iter().map(|node| node["value"].as_str().unwrap()).collect();
        assert_eq!(values, ["first", "second"]);
        assert_eq!(get("/many")["node"]["nodes"].as_array().unwrap().len(), 40);
        assert_eq!(get("/many/19")["node"]["value"], "v299");
        assert_eq!(get("/text")["node"]["value"], "ü and \"quotes\"");
        assert!(get("/long")["node"]["ttl"].as_i64().unwrap() > 900_000_000);
        assert_eq!(get("/gone")["errorCode"], 100);
        store.stop();
        store.restart();
    }
}
