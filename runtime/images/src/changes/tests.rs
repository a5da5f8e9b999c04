//! Tests for applying Dockerfile instructions to an image configuration.

use berth_wire::docker::ImageConfig;

use super::apply;

fn check(changes: &[&str], expected: &str) {
    let changes: Vec<String> = changes.iter().map(|&change| change.to_owned()).collect();
    let mut config = ImageConfig::default();
    let actual = match apply(&mut config, &changes) {
        Ok(()) => {
            let serde_json::Value::Object(actual) = serde_json::to_value(&config).unwrap() else {
                panic!("not an object");
            };
            let serde_json::Value::Object(defaults) = serde_json::to_value(ImageConfig::default()).unwrap() else {
                panic!("not an object");
            };
            let changed = actual
                .into_iter()
                .filter(|(key, value)| defaults.get(key) != Some(value));
            serde_json::Value::Object(changed.collect()).to_string()
        }
        Err(error) => error.to_string(),
    };
    assert_eq!(actual, expected, "{changes:?}");
}

#[test]
fn each_instruction_updates_its_config_field() {
    check(&[], "{}");
    check(&["CMD [\"/bin/app\", \"-v\"]"], r#"{"Cmd":["/bin/app","-v"]}"#);
    check(&["cmd echo $HOME"], r#"{"Cmd":["/bin/sh","-c","echo $HOME"]}"#);
    check(&["ENTRYPOINT [\"/a\"]"], r#"{"Entrypoint":["/a"]}"#);
    check(&["ENV A=1 B=\"x y\"", "ENV A 2 3"], r#"{"Env":["A=2 3","B=x y"]}"#);
    check(
        &["ENV A=/a", "ENV B=$A/b", "WORKDIR $B"],
        r#"{"Env":["A=/a","B=/a/b"],"WorkingDir":"/a/b"}"#,
    );
    check(
        &["EXPOSE 80 53/UDP 8000-8001"],
        r#"{"ExposedPorts":{"53/udp":{},"80/tcp":{},"8000/tcp":{},"8001/tcp":{}}}"#,
    );
    check(
        &["LABEL a.b=c \"d e\"=f", "LABEL g h"],
        r#"{"Labels":{"a.b":"c","d e":"f","g":"h"}}"#,
    );
    check(
        &["USER app:app", "WORKDIR /a", "WORKDIR b/../c"],
        r#"{"User":"app:app","WorkingDir":"/a/c"}"#,
    );
    check(&["WORKDIR ../../x"], r#"{"WorkingDir":"/x"}"#);
    check(
        &["WORKDIR /my app", "USER a b"],
        r#"{"User":"a b","WorkingDir":"/my app"}"#,
    );
    check(
        &["VOLUME /a /b", "VOLUME [\"/c d\"]"],
        r#"{"Volumes":{"/a":{},"/b":{},"/c d":{}}}"#,
    );
    check(
        &[
            "ENV D=/data P='80 443'",
            "VOLUME [\"$D\", \"${D}/x\"]",
            "EXPOSE 8080:81 $P",
        ],
        r#"{"Env":["D=/data","P=80 443"],"ExposedPorts":{"443/tcp":{},"80/tcp":{},"81/tcp":{}},"Volumes":{"/data":{},"/data/x":{}}}"#,
    );
    check(
        &["WORKDIR /a", "WORKDIR $NONE", "EXPOSE $NONE", "USER $NONE"],
        r#"{"WorkingDir":"/a"}"#,
    );
    check(&["STOPSIGNAL SIGQUIT"], r#"{"StopSignal":"SIGQUIT"}"#);
    check(&["ONBUILD RUN x", "# nothing", ""], r#"{"OnBuild":["RUN x"]}"#);
    check(
        &["HEALTHCHECK --interval=1m30s --retries=2 CMD curl -f x"],
        r#"{"Healthcheck":{"Interval":90000000000,"Retries":2,"Test":["CMD-SHELL","curl -f x"]}}"#,
    );
    check(
        &["HEALTHCHECK --interval=1.5s CMD [\"x\"] # why"],
        r#"{"Healthcheck":{"Interval":1500000000,"Test":["CMD","x"]}}"#,
    );
    check(&["USER a\nWORKDIR /b"], r#"{"User":"a","WorkingDir":"/b"}"#);
}

#[test]
fn invalid_changes_give_specific_errors() {
    check(&["bogus x"], "bogus is not a valid change command");
    check(&["RUN ls"], "run is not a valid change command");
    check(&["FROM scratch"], "from is not a valid change command");
    check(&["CMD"], "CMD: arguments are missing: \"\"");
    check(&["ENV A"], "ENV: KEY=VALUE is required: \"A\"");
    check(&["ENV A=1 B"], "ENV: KEY=VALUE is required: \"B\"");
    check(&["ENV =1"], "ENV: KEY=VALUE is required: \"=1\"");
    check(&["EXPOSE 0"], "EXPOSE: not a port: \"0\"");
    check(&["EXPOSE 90-80"], "EXPOSE: not a port: \"90-80\"");
    check(&["EXPOSE 80/icmp"], "EXPOSE: not a port: \"80/icmp\"");
    check(&["EXPOSE +80"], "EXPOSE: not a port: \"+80\"");
    check(&["USER"], "USER: arguments are missing: \"\"");
    check(&["WORKDIR --chown=a /x"], "WORKDIR: unknown flag: \"--chown=a /x\"");
    check(&["VOLUME []"], "VOLUME: arguments are missing: \"[]\"");
    check(&["STOPSIGNAL SIGNONE"], "STOPSIGNAL: not a signal: \"SIGNONE\"");
    check(&["STOPSIGNAL 65"], "STOPSIGNAL: not a signal: \"65\"");
    check(&["ONBUILD FROM x"], "ONBUILD: not allowed as a trigger: \"FROM x\"");
    check(
        &["HEALTHCHECK --interval=x CMD a"],
        "HEALTHCHECK: not an option: \"interval=x\"",
    );
    check(&["HEALTHCHECK"], "HEALTHCHECK: NONE or CMD is required: \"\"");
}
