//! The default log options of a host or a cluster.

use std::collections::BTreeMap;

/// The attribute of the hosts that apply their cluster's options.
pub const ATTRIBUTE: &str = "log-options";

/// Values by name, and the request of `/berth/logging`.
pub type LogOptions = BTreeMap<String, String>;

/// Parses the values of `--log-opt`, each a list of `NAME=VALUE` with commas. An item without `=` continues the value
/// before it, as in `labels=a,b`.
///
/// # Errors
/// If the first item has no `=`.
pub fn parse(arguments: &[String]) -> Result<LogOptions, String> {
    let mut options: Vec<(String, String)> = Vec::new();
    let items = arguments.iter().flat_map(|argument| argument.split(','));
    for item in items.filter(|item| !item.is_empty()) {
        if let Some((name, value)) = item.split_once('=') {
            options.push((name.to_owned(), value.to_owned()));
        } else if let Some((_, value)) = options.last_mut() {
            value.push(',');
            value.push_str(item);
        } else {
            return Err(format!("--log-opt {item:?}: write NAME=VALUE, such as max-size=50m"));
        }
    }
    let mut by_name = LogOptions::new();
    by_name.extend(options);
    Ok(by_name)
}

/// The options as [`parse`] reads them.
#[must_use]
pub fn format(options: &LogOptions) -> String {
    Vec::from_iter(options.iter().map(|(name, value)| format!("{name}={value}"))).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_may_have_commas() {
        for (arguments, expected) in [
            ("max-size=1m max-file=2", Some("max-file=2,max-size=1m")),
            ("labels=a,b,max-size=1m max-size=2m", Some("labels=a,b,max-size=2m")),
            ("labels=a b", Some("labels=a,b")),
            ("", Some("")),
            ("10m", None),
        ] {
            let parsed = parse(&Vec::from_iter(arguments.split(' ').map(str::to_owned)));
            assert_eq!(parsed.ok().as_ref().map(format).as_deref(), expected);
        }
    }
}
