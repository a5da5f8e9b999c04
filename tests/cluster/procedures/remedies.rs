//! Runs the kinds of remedy that the other procedures do not need, as messages print them.

use super::*;

#[test]
fn advice_about_grants_releases_and_backups_works() {
    need_root();
    let site = Site::deploy_at(Hosts::start(&berth(), 1), 1, 0);
    site.follow(0, &site.fails(0, "berth access revoke nobody"), "berth access ls");
    site.ok(0, "berth access grant ann --role read-only --dir 'Ann Lee'");
    let grant = "berth access grant ann --role admin --dir admin";
    site.follow(0, &site.fails(0, grant), "berth access revoke");
    site.ok(0, grant);

    let unknown = site.fails(0, "berth -H cluster compose rollback 99");
    site.follow(0, &unknown, "berth compose releases");

    let labels = "-l com.docker.compose.project=shop -l com.docker.compose.service=db";
    let copy = site.fails(0, &format!("berth run --rm {labels} -v {VOLUME}:/data app true"));
    site.follow(0, &copy, "berth compose up");

    let saved = site.ok(0, &format!("berth backup {VOLUME}"));
    assert_mentions(&saved, "no volume");
    let refusal = site.fails(0, &command_in(&saved, "berth volume backup"));
    assert_mentions(&refusal, "backups are off");
    command_in(&refusal, "berth cluster set --backup-to");
}
