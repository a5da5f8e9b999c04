//! `berth cluster set --acme-…` and `--https-trust`. The cluster validates the values.

use std::fs::File;

use berth_sdk::EngineClient;
use berth_wire::https::HttpsSettingRequest;
use berth_wire::message::printable;
use berth_wire::text;

use crate::args::HttpsSettingFlags;
use crate::commands::documents;
use crate::commands::https;
use crate::plumbing::exit::{FAILED, Failure, new_route_failure};
use crate::plumbing::terminal::eprint_message;

/// More than the cluster accepts. A longer file is refused.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads the flags and their file, which is on this machine.
pub(super) fn read(flags: &HttpsSettingFlags) -> Result<HttpsSettingRequest, Failure> {
    let mut trust = flags.https_trust.clone();
    if let Some(subnets) = &mut trust {
        subnets.retain(|subnet| !subnet.is_empty());
    }
    Ok(HttpsSettingRequest {
        acme_directory: flags.acme_directory.clone(),
        acme_ca: flags.acme_ca.as_deref().map(read_certificates).transpose()?,
        acme_email: flags.acme_email.clone(),
        trust,
    })
}

fn read_certificates(path: &str) -> Result<String, Failure> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let error = match File::open(path).and_then(|file| text::read(file, MAX_FILE_BYTES)) {
        // The cluster would silently return to the default.
        Ok(text) if text.trim().is_empty() => anyhow::anyhow!("the file is empty"),
        Ok(text) => return Ok(text),
        Err(error) => error.into(),
    };
    Err(Failure::new(FAILED, error.context(format!("--acme-ca {path:?}"))))
}

/// Sends the request unless it changes nothing, and prints the setting in effect.
pub(super) async fn set(engine: &EngineClient, request: &HttpsSettingRequest) -> Result<(), Failure> {
    if *request == HttpsSettingRequest::default() {
        return Ok(());
    }
    let response = documents::submit(engine, https::PATH, request).await;
    response.map_err(new_route_failure)?;
    let setting = https::fetch(engine).await?.setting;
    if request.acme_directory.is_some() || request.acme_ca.is_some() || request.acme_email.is_some() {
        eprint_message(format!("new certificates come from {}", printable(setting.directory())));
    }
    if request.trust.is_some() {
        let peers = if setting.trust.is_empty() {
            "no peer".to_owned()
        } else {
            setting.trust.join(", ")
        };
        eprint_message(format!(
            "routes believe the X-Forwarded and PROXY headers of {}",
            printable(&peers)
        ));
    }
    Ok(())
}
