//! Tests for applying Dockerfile instructions to an image configuration.

use berth_wire::docker::ImageConfig;

use super::apply_instructions;

fn assert_changes_produce(changes: &[&str], expected: &str) {
    let changes: Vec<String> = changes.iter().map(|&change| change.to_owned()).collect();
    let mut config = ImageConfig::default();
    let actual = match apply_instructions(&mut config, &changes) {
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
    assert_changes_produce(&[], "{}");
    assert_changes_produce(&["CMD [\"/bin/app\", \"-v\"]"], r#"{"Cmd":["/bin/app","-v"]}"#);
    assert_changes_produce(&["cmd echo $HOME"], r#"{"Cmd":["/bin/sh","-c","echo $HOME"]}"#);
    assert_changes_produce(&["ENTRYPOINT [\"/a\"]"], r#"{"Entrypoint":["/a"]}"#);
    assert_changes_produce(&["ENV A=1 B=\"x y\"", "ENV A 2 3"], r#"{"Env":["A=2 3","B=x y"]}"#);
    assert_changes_produce(
        &["ENV A=/a", "ENV B=$A/b", "WORKDIR $B"],
        r#"{"Env":["A=/a","B=/a/b"],"WorkingDir":"/a/b"}"#,
    );
    assert_changes_produce(
        &["EXPOSE 80 53/UDP 8000-8001"],
        r#"{"ExposedPorts":{"53/udp":{},"80/tcp":{},"8000/tcp":{},"8001/tcp":{}}}"#,
    );
    assert_changes_produce(
        &["LABEL a.b=c \"d e\"=f", "LABEL g h"],
        r#"{"Labels":{"a.b":"c","d e":"f","g":"h"}}"#,
    );
    assert_changes_produce(
        &["USER app:app", "WORKDIR /a", "WORKDIR b/../c"],
        r#"{"User":"app:app","WorkingDir":"/a/c"}"#,
    );
    assert_changes_produce(&["WORKDIR ../../x"], r#"{"WorkingDir":"/x"}"#);
    assert_changes_produce(
        &["WORKDIR /my app", "USER a b"],
        r#"{"User":"a b","WorkingDir":"/my app"}"#,
    );
    assert_changes_produce(
        &["VOLUME /a /b", "VOLUME [\"/c d\"]"],
        r#"{"Volumes":{"/a":{},"/b":{},"/c d":{}}}"#,
    );
    assert_changes_produce(
        &[
            "ENV D=/data P='80 443'",
            "VOLUME [\"$D\", \"${D}/x\"]",
            "EXPOSE 8080:81 $P",
        ],
        r#"{"Env":["D=/data","P=80 443"],"ExposedPorts":{"443/tcp":{},"80/tcp":{},"81/tcp":{}},"Volumes":{"/data":{},"/data/x":{}}}"#,
    );
    assert_changes_produce(
        &["WORKDIR /a", "WORKDIR $NONE", "EXPOSE $NONE", "USER $NONE"],
        r#"{"WorkingDir":"/a"}"#,
    );
    assert_changes_produce(&["STOPSIGNAL SIGQUIT"], r#"{"StopSignal":"SIGQUIT"}"#);
    assert_changes_produce(&["ONBUILD RUN x", "# nothing", ""], r#"{"OnBuild":["RUN x"]}"#);
    assert_changes_produce(
        &["HEALTHCHECK --interval=1m30s --retries=2 CMD curl -f x"],
        r#"{"Healthcheck":{"Interval":90000000000,"Retries":2,"Test":["CMD-SHELL","curl -f x"]}}"#,
    );
    assert_changes_produce(
        &["HEALTHCHECK --interval=1.5s CMD [\"x\"] # why"],
        r#"{"Healthcheck":{"Interval":1500000000,"Test":["CMD","x"]}}"#,
    );
    assert_changes_produce(&["USER a\nWORKDIR /b"], r#"{"User":"a","WorkingDir":"/b"}"#);
}

#[test]
fn invalid_changes_give_specific_errors() {
    assert_changes_produce(&["bogus x"], "bogus is not a valid change command");
    assert_changes_produce(&["RUN ls"], "run is not a valid change command");
    assert_changes_produce(&["FROM scratch"], "from is not a valid change command");
    assert_changes_produce(&["CMD"], "CMD: arguments are missing: \"\"");
    assert_changes_produce(&["ENV A"], "ENV: KEY=VALUE is required: \"A\"");
    assert_changes_produce(&["ENV A=1 B"], "ENV: KEY=VALUE is required: \"B\"");
    assert_changes_produce(&["ENV =1"], "ENV: KEY=VALUE is required: \"=1\"");
    assert_changes_produce(&["EXPOSE 0"], "EXPOSE: not a port: \"0\"");
    assert_changes_produce(&["EXPOSE 90-80"], "EXPOSE: not a port: \"90-80\"");
    assert_changes_produce(&["EXPOSE 80/icmp"], "EXPOSE: not a port: \"80/icmp\"");
    assert_changes_produce(&["EXPOSE +80"], "EXPOSE: not a port: \"+80\"");
    assert_changes_produce(&["USER"], "USER: arguments are missing: \"\"");
    assert_changes_produce(&["WORKDIR --chown=a /x"], "WORKDIR: unknown flag: \"--chown=a /x\"");
    assert_changes_produce(&["VOLUME []"], "VOLUME: arguments are missing: \"[]\"");
    assert_changes_produce(&["STOPSIGNAL SIGNONE"], "STOPSIGNAL: not a signal: \"SIGNONE\"");
    assert_changes_produce(&["STOPSIGNAL 65"], "STOPSIGNAL: not a signal: \"65\"");
    assert_changes_produce(&["ONBUILD FROM x"], "ONBUILD: not allowed as a trigger: \"FROM x\"");
    assert_changes_produce(
        &["HEALTHCHECK --interval=x CMD a"],
        "HEALTHCHECK: not an option: \"interval=x\"",
    );
    assert_changes_produce(&["HEALTHCHECK"], "HEALTHCHECK: NONE or CMD is required: \"\"");
}
