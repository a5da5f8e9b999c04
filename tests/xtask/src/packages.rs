//! The Debian packages that the tests and benchmarks need, installed when they are missing.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};

/// A Debian package and a file whose presence shows that it is installed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Package {
    name: &'static str,
    marker_file: &'static str,
}

const fn package(name: &'static str, marker_file: &'static str) -> Package {
    Package { name, marker_file }
}

const BTRFS: Package = package("btrfs-progs", "/sbin/mkfs.btrfs");
const BUSYBOX: Package = package("busybox-static", "/bin/busybox");
const CHROMEDRIVER: Package = package("chromium-driver", "/usr/bin/chromedriver");
const CHROMIUM: Package = package("chromium", "/usr/bin/chromium");
const CURL: Package = package("curl", "/usr/bin/curl");
const DEBHELPER: Package = package("debhelper", "/usr/bin/dh");
const DIG: Package = package("bind9-dnsutils", "/usr/bin/dig");
const DOCKER: Package = package("docker.io", "/usr/bin/docker");
const DOCKER_COMPOSE: Package = package("docker-compose", "/usr/bin/docker-compose");
const ETCD: Package = package("etcd-server", "/usr/bin/etcd");
const ETCDCTL: Package = package("etcd-client", "/usr/bin/etcdctl");
const GO: Package = package("golang-go", "/usr/bin/go");
const HAPROXY: Package = package("haproxy", "/usr/sbin/haproxy");
const IPROUTE2: Package = package("iproute2", "/sbin/ip");
const IPTABLES: Package = package("iptables", "/usr/sbin/iptables");
const LIBKV: Package = package(
    "golang-github-docker-libkv-dev",
    "/usr/share/gocode/src/github.com/docker/libkv/store/etcd/etcd_test.go",
);
const NFT: Package = package("nftables", "/usr/sbin/nft");
const NODEJS: Package = package("nodejs", "/usr/bin/node");
const NPM: Package = package("npm", "/usr/bin/npm");
const PATRONI: Package = package("patroni", "/usr/bin/patroni");
pub(crate) const PIP: Package = package("python3-pip", "/usr/bin/pip3");
const POSTGRESQL: Package = package("postgresql", "/usr/lib/postgresql/15/bin/initdb");
const DOCKER_REGISTRY: Package = package("docker-registry", "/usr/bin/docker-registry");
const SKOPEO: Package = package("skopeo", "/usr/bin/skopeo");
const UMOCI: Package = package("umoci", "/usr/bin/umoci");
const PYTHON_DOCKER: Package = package("python3-docker", "/usr/lib/python3/dist-packages/docker/client.py");
const PYTHON_ETCD: Package = package("python3-etcd", "/usr/lib/python3/dist-packages/etcd/client.py");
const XFS: Package = package("xfsprogs", "/sbin/mkfs.xfs");

/// The tests of the first tier start these. They ship a system service, so [`crate::servers`] only unpacks them.
pub(crate) const FIRST_TIER_SERVERS: &[Package] = &[DOCKER, ETCD, package("openssh-server", "/usr/sbin/sshd")];

/// The same for the second tier.
pub(crate) const SECOND_TIER_SERVERS: &[Package] = &[
    HAPROXY,
    PATRONI,
    POSTGRESQL,
    DOCKER_REGISTRY,
    package("caddy", "/usr/bin/caddy"),
    package("prometheus", "/usr/bin/prometheus"),
];

/// The clients of the first tier, and the contents of its images. None enables a service.
pub(crate) const FIRST_TIER_PACKAGES: &[Package] = &[
    BUSYBOX,
    CHROMEDRIVER,
    CHROMIUM,
    CURL,
    DIG,
    ETCDCTL,
    IPROUTE2,
    IPTABLES,
    NFT,
    package("git", "/usr/bin/git"),
    package("openssh-client", "/usr/bin/ssh"),
    package("openssl", "/usr/bin/openssl"),
    package("procps", "/usr/bin/pgrep"),
];

/// The same for the second tier.
pub(crate) const SECOND_TIER_PACKAGES: &[Package] = &[
    BTRFS,
    DOCKER_COMPOSE,
    GO,
    LIBKV,
    NODEJS,
    NPM,
    PIP,
    PYTHON_DOCKER,
    PYTHON_ETCD,
    SKOPEO,
    UMOCI,
    XFS,
    package("bindfs", "/usr/bin/bindfs"),
    package("bzip2", "/bin/bzip2"),
    package("conntrack", "/usr/sbin/conntrack"),
    package("e2fsprogs", "/sbin/mke2fs"),
    package(
        "golang-etcd-server-dev",
        "/usr/share/gocode/src/go.etcd.io/etcd/tests/e2e",
    ),
    package(
        "golang-golang-x-net-dev",
        "/usr/share/gocode/src/golang.org/x/net/websocket",
    ),
    package("gunicorn", "/usr/bin/gunicorn"),
    package("libnss3-tools", "/usr/bin/pk12util"),
    package("pebble", "/usr/bin/pebble"),
    package("python3-etcd3", "/usr/lib/python3/dist-packages/etcd3"),
    package("python3-flask", "/usr/lib/python3/dist-packages/flask"),
    package("python3-jsonschema", "/usr/lib/python3/dist-packages/jsonschema"),
    package("python3-yaml", "/usr/lib/python3/dist-packages/yaml"),
    package("rsync", "/usr/bin/rsync"),
    package("sudo", "/usr/bin/sudo"),
    package("xz-utils", "/usr/bin/xz"),
];

/// What the full run also installs, to build the Debian package and to boot systems in namespaces.
pub(crate) const FULL_RUN_PACKAGES: &[Package] = &[
    DEBHELPER,
    package("dbus", "/lib/systemd/system/dbus.service"),
    package("systemd", "/lib/systemd/systemd"),
];

/// Packages required by `cargo xtask bench` in addition to [`crate::baselines`]: load generators and DNS servers.
pub(crate) const BENCHMARK_PACKAGES: &[Package] = &[
    BUSYBOX,
    CURL,
    IPROUTE2,
    NFT,
    SKOPEO,
    UMOCI,
    package("dnsmasq-base", "/usr/sbin/dnsmasq"),
    package("nghttp2-client", "/usr/bin/h2load"),
    package("openssh-client", "/usr/bin/ssh"),
    package("openssl", "/usr/bin/openssl"),
    package("rsync", "/usr/bin/rsync"),
    package("sudo", "/usr/bin/sudo"),
    package("unbound", "/usr/sbin/unbound"),
    package("valgrind", "/usr/bin/valgrind"),
    package("vde2", "/usr/bin/wirefilter"),
    package("wireguard-go", "/usr/bin/wireguard-go"),
    package("wireguard-tools", "/usr/bin/wg"),
    package("wrk", "/usr/bin/wrk"),
    XFS,
];

/// The benchmarks' own servers. They are unpacked, since nginx's service would take port 80.
pub(crate) const BENCHMARK_SERVERS: &[Package] = &[package("nginx", "/usr/sbin/nginx")];

/// Packages required by `cargo xtask package`.
pub(crate) const PACKAGING_PACKAGES: &[Package] = &[PIP, package("binutils", "/usr/bin/readelf"), DEBHELPER];

/// What runs a binary for arm64 here, to ask it for its manual, its libraries and its version.
pub(crate) const CROSS_PACKAGING_PACKAGES: &[Package] = &[
    package("libc6-arm64-cross", "/usr/aarch64-linux-gnu/lib/libc.so.6"),
    package("qemu-user", "/usr/bin/qemu-aarch64"),
];

/// The C compilers for the isolation tests' probe program, in 64 and 32 bits.
pub(crate) const ARM_COMPILERS: &[Package] = &[
    package("gcc-aarch64-linux-gnu", "/usr/bin/aarch64-linux-gnu-gcc"),
    package("gcc-arm-linux-gnueabihf", "/usr/bin/arm-linux-gnueabihf-gcc"),
    package("libc6-dev-arm64-cross", "/usr/aarch64-linux-gnu/lib/libc.a"),
    package("libc6-dev-armhf-cross", "/usr/arm-linux-gnueabihf/lib/libc.a"),
];

/// Packages required by `cargo xtask arm`. They are unpacked, since the static emulator would register itself for
/// every foreign program of this machine.
pub(crate) const ARM_VM_PACKAGES: &[Package] = &[
    BUSYBOX,
    CURL,
    DOCKER,
    IPROUTE2,
    package("e2fsprogs", "/sbin/mke2fs"),
    package("mmdebstrap", "/usr/bin/mmdebstrap"),
    package("qemu-system-arm", "/usr/bin/qemu-system-aarch64"),
    package("qemu-user-static", "/usr/bin/qemu-aarch64-static"),
];

/// Packages required by `cargo xtask demos`.
pub(crate) const DEMO_PACKAGES: &[Package] = &[IPROUTE2];

/// Packages required by `cargo xtask hosts`. They are unpacked, since installing Docker would enable its service.
pub(crate) const VM_TEST_PACKAGES: &[Package] = &[
    BUSYBOX,
    CURL,
    DOCKER,
    IPROUTE2,
    package("mmdebstrap", "/usr/bin/mmdebstrap"),
    package("e2fsprogs", "/sbin/mke2fs"),
    package("syslinux", "/usr/bin/syslinux"),
    package("fdisk", "/sbin/sfdisk"),
    package("openssh-client", "/usr/bin/ssh"),
    package("qemu-utils", "/usr/bin/qemu-img"),
    package("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
];

/// The names of those packages that are not installed.
pub(crate) fn missing_packages(required: &[Package]) -> Vec<&'static str> {
    let missing = required
        .iter()
        .filter(|package| !Path::new(package.marker_file).exists());
    missing.map(|package| package.name).collect()
}

/// Installs any missing `required` packages with apt-get.
pub(crate) fn install(required: &[Package]) -> anyhow::Result<()> {
    let missing = missing_packages(required);
    if missing.is_empty() {
        return Ok(());
    }
    println!("== installing {}", missing.join(", "));
    apt_get(&["update", "-qq"])?;
    let mut arguments = vec!["install", "-y", "-qq", "--no-install-recommends"];
    arguments.extend(&missing);
    apt_get(&arguments)
}

/// Runs apt-get, and shows its output only if it fails, since a build may be printing meanwhile.
pub(crate) fn apt_get(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("apt-get")
        .args(arguments)
        .env("DEBIAN_FRONTEND", "noninteractive")
        // Keep Debian from starting newly installed services; the tests start their own servers.
        .env("RUNLEVEL", "1")
        .output()
        .context("the tests need apt-get to install packages")?;
    if !output.status.success() {
        bail!(
            "apt-get {} failed: the tests need these packages (run as root on Debian)\n{}{}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}
