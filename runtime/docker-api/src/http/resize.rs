//! Resizes a container's TTY.

use std::sync::Arc;

use http::StatusCode;

use super::params::Params;
use super::{Api, ApiResult, empty};
use crate::error::Failure;

pub(crate) async fn resize(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let (rows, columns) = size(params)?;
    api.engine.containers().resize(id, rows, columns).await?;
    Ok(empty(StatusCode::OK))
}

/// Parses the terminal size as (rows, columns).
pub(super) fn size(params: &Params) -> Result<(u16, u16), Failure> {
    let number = |name| {
        let text = params.text(name);
        text.parse().map_err(|_| Failure::BadParameter {
            name,
            value: text.to_owned(),
        })
    };
    Ok((number("h")?, number("w")?))
}
