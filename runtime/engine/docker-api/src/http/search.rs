//! `docker search`: searches a registry for repositories.

use std::sync::Arc;

use http::{HeaderMap, StatusCode};

use super::params::Params;
use super::registry::credentials;
use super::{Api, ApiResult, json};
use crate::error::Failure;
use crate::filters::{FilterError, Filters};

const FILTERS: [&str; 3] = ["is-automated", "is-official", "stars"];

/// Default number of search results.
const DEFAULT_LIMIT: u8 = 25;

/// Maximum number of results that registries return at once.
const MAX_LIMIT: u8 = 100;

pub(super) async fn search(api: &Arc<Api>, params: &Params, headers: &HeaderMap) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &FILTERS)?;
    for flag in ["is-automated", "is-official"] {
        filters.check_flag(flag)?;
    }
    let min_stars = parse_min_stars(&filters)?;
    let limit = parse_limit(params.get_or_empty("limit"))?;
    let term = params.get_or_empty("term");
    if term.contains("://") {
        return Err(Failure::SearchScheme(term.to_owned()));
    }
    let wants = |key: &str, is: bool| filters.any(key, |value| (value == "true" || value == "1") == is);
    let mut found = Vec::new();
    // `is_automated` is deprecated and always false, whatever the registry returns.
    if wants("is-automated", false) {
        let images = api.engine.images();
        found = images.search(term, limit, credentials(headers)).await?;
    }
    found.retain(|result| wants("is-official", result.is_official) && result.star_count >= min_stars);
    for result in &mut found {
        result.is_automated = false;
    }
    json(StatusCode::OK, &found)
}

/// The minimum star count: the highest `stars` filter value.
fn parse_min_stars(filters: &Filters) -> Result<i64, FilterError> {
    let values = filters.values("stars").into_iter().flatten();
    let mut numbers = values.map(|text| text.parse::<i64>().map_err(|_| FilterError::Stars(text.clone())));
    numbers.try_fold(0, |highest: i64, number| Ok(highest.max(number?)))
}

fn parse_limit(text: &str) -> Result<u8, Failure> {
    let invalid = |_| Failure::BadParameter {
        name: "limit",
        value: text.to_owned(),
    };
    match text {
        "" | "0" => Ok(DEFAULT_LIMIT),
        text => {
            let number: i64 = text.parse().map_err(invalid)?;
            let limit = u8::try_from(number)
                .ok()
                .filter(|limit| (1..=MAX_LIMIT).contains(limit));
            limit.ok_or(Failure::SearchLimit(number))
        }
    }
}
