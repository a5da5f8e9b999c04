//! The built-in HTTPS ingress, with pebble as its CA. Clients, the CA and DNS run in the namespace of the LAN's bridge.
//! `runtime/cluster/https/tests` covers malformed requests, slow clients and the limits.

mod availability;
mod caddy;
mod certificates;
mod deploys;
mod failing_requests;
mod labels;
mod load;
mod reasons;
mod retry;
mod serving;
mod site;
mod upgrade;
mod usage;

use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{Process, Project, run, short_or_full, until};
use serde_json::{Value, json};

use self::site::{Site, WebSocket};
use crate::TIMEOUT;
use crate::network::{assert_prints, expect_eq, expect_that};

/// The name of most tests' first route.
const SHOP: &str = "shop.example.com";

/// The exit codes of curl for a closed port and for a failed handshake.
const CURL_REFUSED: i32 = 7;
const CURL_HANDSHAKE_FAILED: i32 = 35;
