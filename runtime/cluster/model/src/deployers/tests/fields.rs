//! The decision on each field of a container's request, and on each `berth.` label. A new one fails here until it is
//! listed.

use std::collections::BTreeSet;

use berth_wire::docker::CreateRequest;
use berth_wire::labels::known;
use serde_json::{Value, json};

use super::{scope, state};
use crate::deployers::{Deployer, check_privileges};

/// These only limit a container, or concern nothing outside it.
const FREE_FIELDS: &str = "
    Hostname Domainname User AttachStdin AttachStdout AttachStderr ExposedPorts Tty OpenStdin StdinOnce Cmd Healthcheck
    ArgsEscaped Volumes WorkingDir Entrypoint NetworkDisabled OnBuild StopSignal StopTimeout Shell
    ContainerIDFile RestartPolicy AutoRemove ConsoleSize CapDrop Dns DnsOptions DnsSearch ExtraHosts GroupAdd
    PublishAllPorts ReadonlyRootfs ShmSize Isolation Init CpuShares Memory NanoCpus BlkioWeight CpuPeriod CpuQuota
    CpusetCpus CpusetMems KernelMemory KernelMemoryTCP MemoryReservation MemorySwap MemorySwappiness PidsLimit CpuCount
    CpuPercent IOMaximumIOps IOMaximumBandwidth";

/// Their values are compared with what the project has. The parent module has their tables.
const SHARED_FIELDS: &str = "Image Env Labels PortBindings";

/// Each other field, with a value that needs an admin.
#[rustfmt::skip]
fn admins_fields() -> Value {
    let disk = json!([{ "Path": "/dev/sda", "Rate": 1 }]);
    json!([
        ["MacAddress", "02:00:00:00:00:01"], ["Binds", ["/:/host"]], ["LogConfig", { "Type": "syslog" }],
        ["NetworkMode", "host"], ["NetworkMode", "container:db"], ["VolumeDriver", "nfs"], ["VolumesFrom", ["db"]],
        ["Annotations", { "a": "b" }], ["CapAdd", ["ALL"]], ["CapAdd", ["NET_ADMIN"]], ["CgroupnsMode", "host"],
        ["IpcMode", "host"], ["Cgroup", "container:db"], ["Links", ["db:db"]], ["OomScoreAdj", -1], ["PidMode", "host"],
        ["Privileged", true], ["SecurityOpt", ["seccomp=unconfined"]], ["SecurityOpt", ["apparmor:unconfined"]],
        ["StorageOpt", { "size": "1g" }], ["Tmpfs", { "/tmp": "rbind" }], ["UTSMode", "host"], ["UsernsMode", "host"],
        ["Sysctls", { "kernel.msgmax": "1" }], ["Runtime", "nvidia"], ["CgroupParent", "/"],
        ["BlkioWeightDevice", [{ "Path": "/dev/sda", "Weight": 10 }]], ["BlkioDeviceReadBps", disk],
        ["BlkioDeviceWriteBps", disk], ["BlkioDeviceReadIOps", disk], ["BlkioDeviceWriteIOps", disk],
        ["CpuRealtimePeriod", 1], ["CpuRealtimeRuntime", 1], ["Devices", [{ "PathOnHost": "/dev/sda" }]],
        ["DeviceCgroupRules", ["a *:* rwm"]], ["DeviceRequests", [{ "Count": -1 }]], ["OomKillDisable", true],
        ["Ulimits", [{ "Name": "nice", "Soft": 1, "Hard": 1 }]], ["MaskedPaths", []], ["ReadonlyPaths", []],
        ["Mounts", [{ "Type": "bind", "Source": "/", "Target": "/host" }]],
    ])
}

#[test]
fn every_field_of_a_request_has_a_decision() {
    let plain = CreateRequest::default();
    check_privileges(&plain).unwrap();

    let admins = admins_fields();
    let mut decided = BTreeSet::from_iter(FREE_FIELDS.split_whitespace().chain(SHARED_FIELDS.split_whitespace()));
    for case in admins.as_array().unwrap() {
        let (name, value) = (case[0].as_str().unwrap(), &case[1]);
        let request = serde_json::from_value(json!({ name: value, "HostConfig": { name: value } })).unwrap();
        assert!(check_privileges(&request).is_err(), "{case}");
        decided.insert(name);
    }

    for part in [json!(plain.config), json!(plain.host_config)] {
        let mut fields = part.as_object().unwrap().keys();
        assert_eq!(fields.find(|name| !decided.contains(name.as_str())), None);
    }
}

#[test]
fn every_label_has_a_decision() {
    let deployer = Deployer {
        state: &state(),
        scope: &scope(),
        project: "shop",
        volumes: &[],
    };
    let is_refused = |name: &String| {
        let labels = [(name.clone(), "shop_eu".to_owned())].into();
        deployer.check_label_values(&labels, None).is_err()
    };

    let refused = Vec::from_iter(known::names().filter(is_refused)).join(" ");
    assert_eq!(
        refused.replace("berth.", ""),
        "socket awaits-registration build.step host inherited-volumes origin owner"
    );
}
