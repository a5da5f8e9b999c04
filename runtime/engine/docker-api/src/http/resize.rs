//! Resizes a container's TTY.

use std::sync::Arc;

use http::StatusCode;

use super::params::Params;
use super::{Api, ApiResult, empty_response};
use crate::error::Failure;

pub(crate) async fn resize(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let (rows, columns) = parse_terminal_size(params)?;
    api.engine.containers().resize_tty(id, rows, columns).await?;
    Ok(empty_response(StatusCode::OK))
}

/// Parses the terminal size as (rows, columns).
pub(super) fn parse_terminal_size(params: &Params) -> Result<(u16, u16), Failure> {
    let number = |name| {
        let text = params.get_or_empty(name);
        text.parse().map_err(|_| Failure::BadParameter {
            name,
            value: text.to_owned(),
        })
    };
    Ok((number("h")?, number("w")?))
}
