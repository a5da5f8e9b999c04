//! As `etcd`, the binary starts with the flags of kubeadm 1.34's static pod and passes its probes.

use std::process::Command;

use berth_harness::{Process, Scratch, request, until};

use crate::berth;
use crate::member::{TIMEOUT, curl, free_address};
use crate::test_ca::TestCa;

#[test]
fn starts_from_the_kubeadm_manifest() {
    let scratch = Scratch::new();
    let authority = TestCa::new(scratch.path(), "ca");
    let pair = authority.issue_valid("server", "node1");
    let (ca, cert, key) = (authority.pem.display(), pair.cert.display(), pair.key.display());
    let [local, client, peer, metrics] = [(); 4].map(|()| free_address());
    let flags = format!(
        "--advertise-client-urls=https://{client} --cert-file={cert} --client-cert-auth=true --data-dir=data \
         --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls=https://{peer} \
         --initial-cluster=node1=https://{peer} --key-file={key} \
         --listen-client-urls=https://{local},https://{client} --listen-metrics-urls=http://{metrics} \
         --listen-peer-urls=https://{peer} --name=node1 --peer-cert-file={cert} --peer-client-cert-auth=true \
         --peer-key-file={key} --peer-trusted-ca-file={ca} --snapshot-count=10000 --trusted-ca-file={ca} \
         --watch-progress-notify-interval=5s"
    );
    std::os::unix::fs::symlink(berth().program(), scratch.join("etcd")).unwrap();
    let mut command = Command::new(scratch.join("etcd"));
    command.current_dir(scratch.path()).args(flags.split(' '));
    let mut member = Process::start(&mut command, &scratch.join("log"));
    for path in ["/readyz", "/livez"] {
        until(path, TIMEOUT, || {
            assert_eq!(member.exit_status(), None, "{}", member.output());
            (request(metrics, "GET", path, &[], b"").ok()?.status == 200).then_some(())
        });
        let output = curl(&authority.pem, Some(&pair), &[&format!("https://{client}{path}")]);
        assert_eq!(output.stdout, "ok\n\n200");
    }
    assert!(!member.output().contains("no effect"), "{}", member.output());
}
