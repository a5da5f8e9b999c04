//! The store as seen by clients that nobody here wrote: etcdctl, python-etcd, node-etcd, the etcd crate of Rust,
//! libkv's own suite, etcd members that find each other through it, and Patroni with PostgreSQL. On the v3 API:
//! etcdctl, python-etcd3, Go's clientv3, Patroni, Kubernetes' apiserver and etcd's own end-to-end tests.
//!
//! The server under test is `berth store`; with `REFERENCE` set in the environment it is Debian's etcd 3.4, which
//! must pass every case too. Every test has a network of its own with nothing but loopback in it, so the clients'
//! fixed ports never clash and nothing can leave the machine.
#![allow(clippy::print_stdout, reason = "a test says what it saw")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod buildx;
mod clientv3;
mod compose_files;
mod debian13;
mod discovery;
mod docker_py;
mod etcd_e2e;
mod etcdctl;
mod etcdctl3;
mod etcdctl3_checks;
mod etcdctl_more;
mod hosts;
mod kubernetes;
mod libkv;
mod members;
mod migration;
mod network;
mod node;
mod patroni;
mod patroni3;
mod programs;
mod projects;
mod python;
mod rust_crate;
mod server;
mod setup;
