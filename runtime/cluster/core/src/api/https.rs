//! API handlers for `berth https` and its setting, and the checks of a route that need an engine or a key.

use axum::body::Bytes;
use axum::extract::Query;
use berth_cluster_model::deployers::project_of_service;
use berth_cluster_model::services::https::{certificate_users, put_setting};
use berth_cluster_model::services::parse::ParsedSpec;
use berth_cluster_model::{CommandError, State};
use berth_https::CertificateInfo;
use berth_wire::grants::Projects;
use berth_wire::https::{CERTIFICATE_LABEL, HttpsReport, HttpsSetting, HttpsSettingRequest};
use berth_wire::ids::ServiceId;
use berth_wire::message::texts_and_remedies;
use berth_wire::text::decode_lossy;

use super::https_reasons::{ReportQuery, add_reasons};
use super::{ApiResult, InCluster, json_response, parse};
use crate::caller::Limit;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::https::{check_url, parse_cas};
use crate::identity::machine::now;

/// Every host holds the setting. A larger one is refused.
const MAX_SETTING_BYTES: usize = 64 << 10;
/// A certificate whose validity begins more seconds from now is refused.
const MAX_CLOCK_SKEW: i64 = 300;

pub(super) async fn report(InCluster(joined): InCluster, limit: Limit, Query(query): Query<ReportQuery>) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    let mut report = joined.https.report(&view);
    if query.reasons {
        add_reasons(&joined, &view, &mut report).await;
    }
    if let Some(projects) = limit.projects() {
        narrow_report(&view, projects, &mut report);
    }
    json_response(&report)
}

/// Keeps only the routes of the projects' services.
pub(super) fn narrow_report(state: &State, projects: &Projects, report: &mut HttpsReport) {
    let project_of = |name: &str| project_of_service(state.services.named(name)?);
    report.routes.retain(|route| projects.owns(project_of(&route.service)));
    let own = Vec::from_iter(report.routes.iter().map(|route| &route.route));
    report
        .reasons
        .retain(|reason| reason.route.as_ref().is_some_and(|route| own.contains(&route)));

    let texts = report
        .routes
        .iter()
        .flat_map(|route| route.problem.iter().chain([&route.certificate]));
    let (_, remedies) = texts_and_remedies(texts.map(|text| report.remedies.message(text)));
    report.remedies = remedies;
    report.problems.clear();
    report.setting = HttpsSetting::default();
}

pub(super) async fn change_setting(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    if body.len() > MAX_SETTING_BYTES {
        let message = format!("the HTTPS setting exceeds the limit of {} KiB", MAX_SETTING_BYTES >> 10);
        return Err(ClusterError::bad_request(message));
    }
    let request = normalize(parse(&body)?).map_err(ClusterError::bad_request)?;
    let decide = |state: &State| -> Result<_, CommandError> {
        let request = request.clone();
        let old = state.https.setting();
        let setting = HttpsSetting {
            acme_directory: request.acme_directory.unwrap_or(old.acme_directory),
            acme_ca: request.acme_ca.unwrap_or(old.acme_ca),
            acme_email: request.acme_email.unwrap_or(old.acme_email),
            trust: request.trust.unwrap_or(old.trust),
        };
        Ok::<_, berth_cluster_model::CommandError>(put_setting(state, &setting))
    };
    joined.store.commit_guarded(&decide).await?;
    json_response(&())
}

/// Checks the fields that a request sets, and writes its subnets in canonical form. An empty field resets its setting,
/// and needs no check. The error is a message for the client.
fn normalize(mut request: HttpsSettingRequest) -> Result<HttpsSettingRequest, String> {
    let given = |field: &Option<String>| field.clone().filter(|text| !text.is_empty());
    if let Some(url) = given(&request.acme_directory) {
        let uri = url.parse().unwrap_or_default();
        check_url(&uri).map_err(|reason| format!("--acme-directory {url:?}: {reason}"))?;
    }

    if let Some(pem) = given(&request.acme_ca) {
        parse_cas(&pem)?;
        // Every host can read the setting, so it must not hold a private key.
        if pem.contains("PRIVATE KEY-----") {
            return Err("--acme-ca: the file has a private key, but only certificates belong there".to_owned());
        }
    }

    if let Some(email) = given(&request.acme_email) {
        let is_valid_part =
            |part: &str| !part.is_empty() && part.chars().all(|ch| ch.is_ascii_graphic() && !"@,?".contains(ch));
        let is_single_address = email
            .split_once('@')
            .is_some_and(|(user, domain)| is_valid_part(user) && is_valid_part(domain));
        if !is_single_address {
            return Err(format!(
                "--acme-email {email:?}: expected one address, such as ops@example.com"
            ));
        }
    }

    // A bare address stands for a subnet of that address alone.
    for subnet in request.trust.iter_mut().flatten() {
        let single = subnet.trim().parse::<std::net::IpAddr>().map(ipnet::IpNet::from);
        let parsed = single.or_else(|_| subnet.trim().parse());
        let parsed = parsed.map_err(|_| format!("--https-trust {subnet:?}: expected a subnet, such as 10.0.0.0/8"))?;
        *subnet = parsed.trunc().to_string();
    }
    Ok(request)
}

/// Checks the TLS certificate that the spec of service `id` supplies as a secret, if it does. Refuses the spec if the
/// certificate is unusable, or does not cover the domain names of all its routes.
///
/// A service that already uses that secret for those names can still be updated and scaled.
pub(super) async fn check_certificate(
    joined: &JoinedHost,
    state: &State,
    id: &ServiceId,
    parsed: &ParsedSpec,
) -> Result<(), ClusterError> {
    let Some(https) = &parsed.settings.https else {
        return Ok(());
    };
    let Some(secret) = state.secret_named_by(https, &parsed.spec.labels) else {
        return Ok(());
    };

    // Skip the check if nothing is new, so that an expired certificate does not block other changes.
    if let Some((_, deployed)) = certificate_users(state, &secret.id).find(|(service, _)| service.id == *id) {
        let is_deployed = |name: &String| deployed.claims().any(|route| route.name == *name);
        if https.claims().all(|route| is_deployed(&route.name)) {
            return Ok(());
        }
    } else if https.claims().next().is_none() {
        return Ok(());
    }

    let opened = joined.secret_keys.open(state, &[(&secret.id, &secret.version)]).await?;
    let pem = opened.into_iter().flatten().next().unwrap_or_default();
    let refuse = |reason: String| ClusterError::bad_request(format!("{CERTIFICATE_LABEL}: {reason}"));
    let info = read_current_certificate(&pem).map_err(|reason| refuse(format!("secret {}: {reason}", secret.name)))?;

    match https.claims().find(|route| !info.covers(&route.name)) {
        Some(route) => Err(refuse(format!(
            "secret {} is not for {}, but for: {}",
            secret.name,
            route.name,
            berth_wire::message::printable(&info.names.join(", "))
        ))),
        None => Ok(()),
    }
}

/// Refuses unusable data for a secret that is a route's certificate. Its names may differ, since a deploy that changes
/// both replaces the secret first.
pub(super) fn check_replacement(state: &State, secret_id: &str, data: &[u8]) -> Result<(), ClusterError> {
    let Some((service, _)) = certificate_users(state, secret_id).next() else {
        return Ok(());
    };
    read_current_certificate(data).map(drop).map_err(|reason| {
        ClusterError::bad_request(format!(
            "{reason}. The secret is the {CERTIFICATE_LABEL} of service {}",
            service.name
        ))
    })
}

fn read_current_certificate(data: &[u8]) -> Result<CertificateInfo, String> {
    match berth_https::check_certificate(&decode_lossy(data)).map_err(|error| error.to_string())? {
        info if info.not_after <= now() => Err("the certificate has expired".to_owned()),
        info if info.not_before > now() + MAX_CLOCK_SKEW => Err("the certificate is not valid yet".to_owned()),
        info => Ok(info),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn settings_are_checked_and_subnets_get_one_spelling() {
        let check = |request: Value| normalize(serde_json::from_value(request).unwrap());
        let accepted = check(json!({ "acme_email": "", "trust": ["10.1.2.3/8", " ::1", "192.0.2.1"] }));
        assert_eq!(
            accepted.unwrap().trust.unwrap(),
            ["10.0.0.0/8", "::1/128", "192.0.2.1/32"]
        );
        for (request, flag) in [
            (json!({ "acme_directory": "ca.example/dir" }), "--acme-directory"),
            (json!({ "acme_ca": "text" }), "--acme-ca"),
            (json!({ "acme_email": "a@b,c@d" }), "--acme-email"),
            (json!({ "trust": ["10.0.0.0/33"] }), "--https-trust"),
        ] {
            assert!(check(request).unwrap_err().contains(flag), "{flag}");
        }
    }
}
