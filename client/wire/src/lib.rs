//! Wire types shared by Berth and its clients. Contains only encoding and decoding.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod access;
#[doc(hidden)]
pub mod address_pool;
#[doc(hidden)]
pub mod alerts;
#[doc(hidden)]
pub mod backups;
#[doc(hidden)]
pub mod binds;
#[doc(hidden)]
pub mod build_context;
#[doc(hidden)]
pub mod causes;
pub mod clock;
pub mod clock_steps;
pub mod cluster;
pub mod crashes;
#[doc(hidden)]
pub mod data;
pub mod dependencies;
mod deploy_progress;
pub mod deploys;
pub mod docker;
pub mod duration;
pub mod etcd;
pub mod failure;
#[doc(hidden)]
pub mod forecast;
#[doc(hidden)]
pub mod glob;
#[doc(hidden)]
pub mod grants;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod hooks;
#[doc(hidden)]
pub mod host_paths;
#[doc(hidden)]
pub mod https;
#[doc(hidden)]
pub mod ids;
#[doc(hidden)]
pub mod jobs;
#[doc(hidden)]
pub mod json;
#[doc(hidden)]
pub mod keys_labels;
#[doc(hidden)]
pub mod labels;
#[doc(hidden)]
pub mod leftovers;
#[doc(hidden)]
pub mod log_options;
#[doc(hidden)]
pub mod log_search;
#[doc(hidden)]
pub mod logs;
#[doc(hidden)]
pub mod maps;
#[doc(hidden)]
pub mod message;
pub mod network;
pub mod oci;
#[doc(hidden)]
pub mod operations;
#[doc(hidden)]
pub mod order;
pub mod ports;
#[doc(hidden)]
pub mod problems;
#[doc(hidden)]
pub mod project_images;
pub mod prometheus;
#[doc(hidden)]
pub mod readiness;
pub mod reasons;
#[doc(hidden)]
pub mod recovery;
#[doc(hidden)]
pub mod reference;
pub mod registration;
#[doc(hidden)]
pub mod releases;
#[doc(hidden)]
pub mod remedy;
pub mod request_lines;
#[doc(hidden)]
pub mod restores;
pub mod signal;
pub mod size;
#[doc(hidden)]
pub mod stacks;
#[doc(hidden)]
pub mod task_commands;
pub mod tcp_table;
pub mod text;
pub mod transaction;
#[doc(hidden)]
pub mod usage;
#[doc(hidden)]
pub mod verbatim;
#[doc(hidden)]
pub mod volume_names;
pub mod web;
#[doc(hidden)]
pub mod writers;
