//! Table tests for parsing health checks from labels and variables.

use super::*;

fn parse_key_values(pairs: &[&str]) -> BTreeMap<String, String> {
    let pairs = pairs.iter().filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Formats checks on one line, such as `tcp 80, retries 3`.
fn format_checks(checks: &LabelChecks) -> String {
    let probe = |probe: &Probe| match probe {
        Probe::Run { command, port } => format!("run {} {port:?}", command.join("|")),
        Probe::Connect(port) => format!("tcp {port}"),
        Probe::Get { port, path } => format!("http {port} {path}"),
        Probe::Grpc { port, service } => format!("grpc {port} {service}"),
        Probe::HeartbeatFile { within, path } => format!("ttl {} {path}", within / 1_000_000_000),
    };
    let mut parts: Vec<String> = checks.probes.iter().map(probe).collect();
    for (name, value) in [
        ("interval", checks.interval),
        ("timeout", checks.timeout),
        ("retries", checks.retries),
    ] {
        parts.extend(value.map(|value| format!("{name} {value}")));
    }
    parts.join(", ")
}

#[test]
fn parses_check_labels() {
    for (labels, expected) in [
        (&["other=1", "berth.service=web"][..], ""),
        (&["berth.check.tcp=80"], "tcp 80"),
        (&["berth.check.http=80/health?a=b"], "http 80 /health?a=b"),
        (&["berth.check.http=8080"], "http 8080 /"),
        (&["berth.check.grpc=9090/orders"], "grpc 9090 orders"),
        (&["berth.check.script=test -e /a b"], "run /bin/sh|-c|test -e /a b None"),
        (&["berth.check.ttl=30s"], "ttl 30 /tmp/alive"),
        (&["berth.check.ttl=1m/run/a"], "ttl 60 /run/a"),
        (
            &[
                "berth.check.http=80",
                "berth.check.tcp=81",
                "berth.check.interval=1ms",
                "berth.check.timeout=2ms",
                "berth.check.retries=3",
            ],
            "http 80 /, tcp 81, interval 1000000, timeout 2000000, retries 3",
        ),
    ] {
        let checks = LabelChecks::from_labels(&parse_key_values(labels), None).expect("checks");
        assert_eq!(format_checks(&checks), expected, "{labels:?}");
    }
}

#[test]
fn invalid_label_error_names_the_label() {
    let long = format!("berth.check.http=80/{}", "x".repeat(1024));
    for (label, reason) in [
        ("berth.check.tcp=http", INVALID_PORT),
        ("berth.check.tcp=0", INVALID_PORT),
        ("berth.check.tcp=65536", INVALID_PORT),
        ("berth.check.tcp=", INVALID_PORT),
        ("berth.check.http=/health", INVALID_PORT),
        ("berth.check.http=http://a.example/", INVALID_PORT),
        ("berth.check.http=80/a b", INVALID_PATH),
        ("berth.check.http=80/a\r\nHost: b", INVALID_PATH),
        (&long, INVALID_PATH),
        ("berth.check.script= ", "there is nothing to run"),
        ("berth.check.ttl=30", INVALID_DURATION),
        ("berth.check.interval=0", INVALID_DURATION),
        ("berth.check.timeout=25h", INVALID_DURATION),
        ("berth.check.retries=0", "expected a number from 1 to 1000"),
        (
            "berth.check.https=443",
            "the checks are tcp, http, grpc, script and ttl, with interval, timeout and retries",
        ),
    ] {
        let (name, value) = label.split_once('=').expect("a label");
        let error = LabelChecks::from_labels(&parse_key_values(&[label]), None).expect_err(label);
        assert_eq!(error.to_string(), format!("invalid {name}: {value:?}: {reason}"));
    }
}

#[test]
fn parses_registrator_variables() {
    for (variables, first_port, expected) in [
        (&["SERVICE_NAME=web", "SERVICE_80_TAGS=a"][..], Some(80), ""),
        (&["SERVICE_CHECK_HTTP=/health"], Some(80), "http 80 /health"),
        (&["SERVICE_81_CHECK_HTTP=/b"], Some(80), "http 81 /b"),
        (
            &[
                "SERVICE_CHECK_HTTP=/a",
                "SERVICE_80_CHECK_HTTP=/b",
                "SERVICE_443_CHECK_TCP=true",
            ],
            Some(80),
            "http 80 /b, tcp 443",
        ),
        (
            &["SERVICE_CHECK_TCP=true", "SERVICE_CHECK_HTTP=/a"],
            Some(80),
            "http 80 /a",
        ),
        (&["SERVICE_443_CHECK_HTTPS=/a"], Some(80), "tcp 443"),
        (
            &["SERVICE_CHECK_SCRIPT=nc $SERVICE_IP $SERVICE_PORT"],
            Some(80),
            "run /bin/sh|-c|nc $SERVICE_IP $SERVICE_PORT Some(80)",
        ),
        (
            &[
                "SERVICE_CHECK_TTL=30s",
                "SERVICE_CHECK_INTERVAL=15s",
                "SERVICE_CHECK_TIMEOUT=1s",
            ],
            Some(80),
            "ttl 30 /tmp/alive, interval 15000000000, timeout 1000000000",
        ),
        (
            &["SERVICE_CHECK_TCP=", "SERVICE_CHECK_INITIAL_STATUS=passing"],
            Some(80),
            "",
        ),
    ] {
        let (checks, errors) = LabelChecks::from_service_settings(&parse_key_values(variables), first_port, None);
        assert_eq!(format_checks(&checks), expected, "{variables:?}");
        assert!(errors.is_empty(), "{errors:?}");
    }
    for (variables, first_port, expected, reason) in [
        (&["SERVICE_CHECK_HTTP=health"][..], Some(80), "", INVALID_PATH),
        (&["SERVICE_CHECK_TCP=true"], None, "", "the container has no TCP port"),
        (
            &["SERVICE_CHECK_TCP=true", "SERVICE_CHECK_INTERVAL=often"],
            Some(80),
            "tcp 80",
            INVALID_DURATION,
        ),
    ] {
        let (checks, errors) = LabelChecks::from_service_settings(&parse_key_values(variables), first_port, None);
        assert_eq!(format_checks(&checks), expected, "{variables:?}");
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert!(matches!(&messages[..], [one] if one.ends_with(reason)), "{messages:?}");
    }
}
