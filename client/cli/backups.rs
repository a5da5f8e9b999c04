//! The commands that back up and restore volumes and the cluster.
