//! Tables of what a deployer may deploy, on a cluster where `shop_eu` is another's project.

mod fields;

use std::collections::BTreeMap;

use berth_wire::docker::VolumeResource;
use berth_wire::grants::{GrantScope, Projects};
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, OWNER_LABEL, STACK_LABEL};
use serde_json::{Value, json};

use super::claims::may_be_same_volume;
use super::{Admitted, Deployer, check_unclaimed, conceal};
use crate::schema::{State, keys};
use crate::services::parse::parse_spec;
use crate::services::parse::tests::{cluster, deploy, put, set};

const CONTAINER: &str = "TaskTemplate.ContainerSpec";

fn scope() -> GrantScope {
    GrantScope {
        projects: Projects(vec!["shop".to_owned()]),
        https: vec!["*.shop.example.com".to_owned()],
        publish: vec!["8080".to_owned()],
    }
}

/// The cluster of the parser's tests, with a default network for each project.
fn state() -> State {
    let mut state = cluster();
    for (project, prefix) in [("shop", "10.58.3"), ("shop_eu", "10.58.4")] {
        let overlay = json!({
            "id": project, "name": format!("{project}_default"), "created": 0, "subnet": format!("{prefix}.0/24"),
            "gateway": format!("{prefix}.1"), "auxiliary": {}, "has_chosen_subnet": false, "internal": false,
            "options": {}, "labels": { COMPOSE_PROJECT_LABEL: project },
        });
        put(&mut state, &keys::overlay(project), &overlay);
    }
    state
}

/// The smallest spec that `berth compose` sends for a service.
fn spec_of(project: &str, service: &str) -> Value {
    let labels = json!({ COMPOSE_PROJECT_LABEL: project, STACK_LABEL: project, COMPOSE_SERVICE_LABEL: service });
    json!({
        "Name": format!("{project}_{service}"),
        "Labels": labels,
        "TaskTemplate": {
            "ContainerSpec": { "Image": format!("berth.internal/{project}/app"), "Labels": labels },
            "Networks": [{ "Target": format!("{project}_default") }],
        },
    })
}

/// Sets a field, where `C` stands for the container's spec. An object is merged into one that is there.
fn changed(mut spec: Value, path: &str, value: &Value) -> Value {
    let path = match path.strip_prefix("C.") {
        Some(rest) => format!("{CONTAINER}.{rest}"),
        None => path.to_owned(),
    };
    match (spec.pointer_mut(&format!("/{}", path.replace('.', "/"))), value) {
        (Some(Value::Object(had)), Value::Object(more)) => had.extend(more.clone()),
        _ => set(&mut spec, &path, value.clone()),
    }
    spec
}

fn web_with(path: &str, value: &Value) -> Value {
    changed(spec_of("shop", "web"), path, value)
}

fn mounting(name: &str) -> Value {
    json!([{ "Type": "volume", "Source": name, "Target": "/data" }])
}

fn admit(state: &State, name: &str, spec: Value) -> Result<Admitted, String> {
    let volume = |name: &str, project: Option<&str>| VolumeResource {
        name: name.to_owned(),
        labels: project.map(|project| [(COMPOSE_PROJECT_LABEL.to_owned(), project.to_owned())].into()),
        ..VolumeResource::default()
    };
    let deployer = Deployer {
        state,
        scope: &scope(),
        project: "shop",
        volumes: &[
            volume("shop_data", Some("shop")),
            volume("shop_eu_data", Some("shop_eu")),
            volume("shop_old", None),
        ],
    };
    let is_forced = false;
    let admitted = deployer.admit_service(name, spec, is_forced, 0);
    admitted.map_err(|error| error.to_string())
}

/// Each case has a path, its value, and the key that the refusal begins with, or null if the spec passes.
#[track_caller]
fn assert_decisions(state: &State, cases: &Value) {
    for case in cases.as_array().unwrap() {
        let result = admit(state, "web", web_with(case[0].as_str().unwrap(), &case[1]));
        match (case[2].as_str(), result) {
            (None, Ok(_)) => {}
            (Some(key), Err(error)) if error.starts_with(&format!("{key}: ")) => {}
            (_, result) => panic!("{case}: {result:?}"),
        }
    }
}

#[test]
#[rustfmt::skip]
fn a_spec_gets_nothing_of_a_host() {
    let volume = |options: Value| json!([{
        "Type": "volume", "Source": "shop_new", "Target": "/data", "VolumeOptions": { "DriverConfig": { "Options": options } },
    }]);
    assert_decisions(&state(), &json!([
        ["C.CapabilityAdd", ["CAP_NET_BIND_SERVICE", "chown"], null],
        ["C.CapabilityAdd", ["CAP_SYS_ADMIN"], "cap_add CAP_SYS_ADMIN"],
        ["C.Sysctls", { "net.core.somaxconn": "1024" }, null],
        ["C.Sysctls", { "net.ipv4.ip_forward": "1" }, "sysctls net.ipv4.ip_forward"],
        ["C.Ulimits", [{ "Name": "nofile", "Soft": 9, "Hard": 9 }], null],
        ["C.Ulimits", [{ "Name": "rtprio", "Soft": 9, "Hard": 9 }], "ulimits rtprio"],
        ["C.Privileges", { "NoNewPrivileges": true }, null],
        ["C.Labels", { "berth.options": r#"{"Privileged":true}"# }, "privileged"],
        ["C.Labels", { "berth.options": r#"{"Binds":["/etc:/etc"]}"# }, "volumes /etc"],
        ["C.Labels", { "berth.options": r#"{"ShmSize":1000000}"# }, null],
        ["C.Mounts", [{ "Type": "bind", "Source": "/etc", "Target": "/etc" }], "volumes /etc"],
        ["C.Mounts", [{ "Type": "tmpfs", "Target": "/tmp" }], null],
        ["C.Mounts", volume(json!({ "type": "none", "o": "bind", "device": "/" })), "volumes shop_new driver_opts"],
        ["C.Mounts", volume(json!({ "type": "tmpfs", "o": "size=1m", "device": "tmpfs" })), null],
    ]));
}

#[test]
#[rustfmt::skip]
fn a_spec_uses_only_what_its_projects_own() {
    let mut state = state();
    deploy(&mut state, &changed(spec_of("shop_eu", "db"), "C.Mounts", &mounting("shop_eu_planned")));
    let file = json!({ "Name": "key", "UID": "0", "GID": "0", "Mode": 292 });

    assert_decisions(&state, &json!([
        ["C.Mounts", mounting("shop_data"), null],
        ["C.Mounts", mounting("shop_new"), null],
        ["C.Mounts", mounting("shop_data{{.Task.Slot}}"), null],
        ["C.Mounts", mounting("shop_{{.Node.Hostname}}"), "volumes shop_{{.Node.Hostname}}"],
        ["C.Mounts", mounting("shop_eu_data"), "volumes shop_eu_data"],
        ["C.Mounts", mounting("shop_eu_planned"), "volumes shop_eu_planned"],
        ["C.Mounts", mounting("shop_eu_later"), "volumes shop_eu_later"],
        ["C.Mounts", mounting("shop_eu_l{{.Task.Slot}}"), "volumes shop_eu_l{{.Task.Slot}}"],
        ["C.Mounts", mounting("shop_old"), "volumes shop_old"],
        ["C.Secrets", [{ "SecretID": "id-key", "SecretName": "key", "File": file }], "secrets key"],
        ["TaskTemplate.Networks", [{ "Target": "shop_eu_default" }], "networks shop_eu_default"],
        ["TaskTemplate.Networks", [{ "Target": "front" }], "networks front"],
        ["TaskTemplate.Networks", [], "networks bridge"],
        ["C.Image", "app", "image app"],
        ["C.Image", "berth.internal/shop_eu/app", "image berth.internal/shop_eu/app"],
        ["C.Labels", { "berth.keys.write": "/projects/shop/a/" }, null],
        ["C.Labels", { "berth.keys.read": "/projects/shop_eu/" }, "labels berth.keys.read=/projects/shop_eu/"],
        ["C.Labels", { "berth.service": "api" }, null],
        ["C.Labels", { "berth.service": "eu_db" }, "name shop_eu_db"],
        ["C.Labels", { "berth.keys.register": "shop_eu_db" }, "name shop_eu_db"],
        ["C.Env", ["SERVICE_NAME=shop_eu_db"], "name shop_eu_db"],
        ["C.Env", ["SERVICE_NAME=shop_eu_pay"], "name shop_eu_pay"],
        ["C.Env", ["SERVICE_NAME=EU_later"], "name shop_eu_later"],
        ["C.Env", ["VIRTUAL_HOST=eu.example.com"], "environment VIRTUAL_HOST"],
        ["Labels", { "traefik.enable": "true" }, "labels traefik.enable"],
        ["Labels", { "traefik.enable": "false" }, null],
        ["Labels", { "berth.https": "a.shop.example.com", "berth.https.port": "80" }, null],
        ["Labels", { "berth.https": "eu.example.com", "berth.https.port": "80" }, "labels berth.https=eu.example.com"],
        ["EndpointSpec.Ports", [{ "TargetPort": 80, "PublishedPort": 8080 }], null],
        ["EndpointSpec.Ports", [{ "TargetPort": 80 }], null],
        ["EndpointSpec.Ports", [{ "TargetPort": 80, "PublishedPort": 22 }], "ports 22"],
        ["EndpointSpec.Ports", [{ "TargetPort": 80, "PublishedPort": 22, "PublishMode": "host" }], "ports 22"],
    ]));
}

#[test]
fn a_connection_that_an_admin_has_made_is_kept_but_not_copied() {
    for (path, value) in [
        ("C.Mounts", mounting("shop_eu_data")),
        ("TaskTemplate.Networks", json!([{ "Target": "front" }])),
        ("C.Labels", json!({ "berth.keys.read": "/flags/" })),
        ("Labels", json!({ "traefik.enable": "true" })),
    ] {
        let mut state = state();
        deploy(&mut state, &web_with(path, &value));

        let update = changed(web_with(path, &value), "C.Env", &json!(["VERSION=2"]));
        admit(&state, "web", update).unwrap();
        let copy = changed(spec_of("shop", "copy"), path, &value);
        assert!(admit(&state, "copy", copy).is_err(), "{path}");
    }
}

#[test]
fn a_port_that_an_admin_has_published_is_kept_but_not_widened() {
    let bound = |target: &str, address: &str| {
        let options = json!({ "PortBindings": { target: [{ "HostIp": address, "HostPort": "5432" }] } });
        web_with("C.Labels", &json!({ "berth.options": options.to_string() }))
    };
    let of_spec = |mode: &str| {
        let ports = json!([{ "TargetPort": 80, "PublishedPort": 5432, "PublishMode": mode }]);
        web_with("EndpointSpec.Ports", &ports)
    };

    let local = bound("80/tcp", "127.0.0.1");
    for (deployed, wanted, is_allowed) in [
        (&local, &local, true),
        (&local, &bound("80/tcp", ""), false),
        (&local, &bound("80/udp", "127.0.0.1"), false),
        (&local, &of_spec("ingress"), false),
        (&of_spec("ingress"), &of_spec("ingress"), true),
        (&of_spec("ingress"), &local, true),
        (&of_spec("host"), &of_spec("host"), true),
    ] {
        let mut state = state();
        deploy(&mut state, deployed);
        let result = admit(&state, "web", wanted.clone());
        assert_eq!(result.is_ok(), is_allowed, "{deployed} {wanted}: {result:?}");
    }
}

#[test]
fn a_service_with_privileges_stays_the_admins_with_its_volumes() {
    let mut state = state();
    let privileged = web_with("C.CapabilityAdd", &json!(["CAP_SYS_ADMIN"]));
    let privileged = changed(privileged, "C.Mounts", &mounting("shop_data"));
    deploy(&mut state, &privileged);

    assert_eq!(admit(&state, "web", privileged.clone()).unwrap().spec, privileged);
    for spec in [
        changed(privileged.clone(), "C.Args", &json!(["sh"])),
        changed(privileged, "Mode.Replicated.Replicas", &json!(2)),
        spec_of("shop", "web"),
    ] {
        assert!(admit(&state, "web", spec).unwrap_err().contains("Only an admin can"));
    }

    admit(&state, "other", spec_of("shop", "other")).unwrap();
    let writer = changed(spec_of("shop", "other"), "C.Mounts", &mounting("shop_data"));
    let refusal = admit(&state, "other", writer).unwrap_err();
    assert!(refusal.starts_with("volumes shop_data: a service with privileges"));
}

#[test]
fn the_owner_is_recorded_once_the_tasks_or_their_image_can_change() {
    for (image, variables, expected) in [
        ("app", json!([]), Value::Null),
        ("app", json!(["VERSION=2"]), json!("shop")),
        ("berth.internal/shop/app:1", json!([]), json!("shop")),
    ] {
        let (mut state, spec) = (state(), web_with("C.Image", &json!(image)));
        deploy(&mut state, &spec);

        let admitted = admit(&state, "web", changed(spec, "C.Env", &variables)).unwrap();
        let labels = &admitted.spec["TaskTemplate"]["ContainerSpec"]["Labels"];
        assert_eq!(labels[OWNER_LABEL], expected, "{image} {variables}");
    }
}

#[test]
fn a_new_name_is_for_the_project_that_it_begins_with() {
    let mut state = state();
    deploy(&mut state, &spec_of("shop_eu", "db"));
    for (project, name, is_free) in [
        ("shop", "shop_default", true),
        ("shop", "uploads", true),
        ("shop", "shop_eu_default", false),
        ("blog", "shop_eu_default", false),
        ("shop_eu_west", "shop_eu_west_default", true),
    ] {
        let deployer = Deployer {
            state: &state,
            scope: &scope(),
            project,
            volumes: &[],
        };
        assert_eq!(
            deployer.check_new_name(name, "name").is_ok(),
            is_free,
            "{project} {name}"
        );
    }
}

#[test]
fn no_other_project_adopts_a_volume_that_a_deployer_has_claimed() {
    let mut state = state();
    let claim = admit(&state, "web", web_with("C.Mounts", &mounting("shop_eu_uploads")));
    deploy(&mut state, &claim.unwrap().spec);

    let spec = changed(spec_of("shop_eu", "web"), "C.Mounts", &mounting("shop_eu_uploads"));
    let spec = parse_spec(&state, &spec, &BTreeMap::new()).unwrap().spec;
    assert!(check_unclaimed(&state, &spec, &[].into()).is_err());
    check_unclaimed(&state, &spec, &["shop_eu_uploads".to_owned()].into()).unwrap();
}

#[test]
fn templates_mean_each_volume_that_they_could_become() {
    for (one, other, may_be_same) in [
        ("shop_data", "shop_data2", false),
        ("shop_data{{.Task.Slot}}", "shop_data2", true),
        ("shop_data{{.Task.Slot}}", "shop_eu_data2", false),
        ("shop_{{.Node.Hostname}}", "shop_eu_data", true),
        ("shop_{{.Task.Slot}}", "shop_eu_{{.Task.Slot}}", true),
        ("shop_{{.Task.Slot}}_a", "shop_{{.Task.Slot}}_b", false),
    ] {
        assert_eq!(may_be_same_volume(one, other), may_be_same, "{one} {other}");
        assert_eq!(may_be_same_volume(other, one), may_be_same, "{other} {one}");
    }
}

#[test]
fn a_text_names_no_service_of_another_project() {
    let mut state = state();
    deploy(&mut state, &spec_of("shop_eu", "db"));
    let mut document = json!({ "message": "shop_web: port 80 is published by \"shop_eu_db\"." });

    conceal(&state, &scope().projects, &mut document);
    assert_eq!(
        document["message"],
        "shop_web: port 80 is published by \"[another project]\"."
    );
}
