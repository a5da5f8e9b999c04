//! Query parameter parsing, following Docker's conventions.

use percent_encoding::percent_decode_str;

/// A request's query parameters, in order. Keys may repeat.
#[derive(Debug, Clone, Default)]
pub(crate) struct Params {
    pairs: Vec<(String, String)>,
}

impl Params {
    /// The projects to which the cluster socket has limited the request.
    pub(crate) fn projects(&self) -> Option<berth_wire::grants::Projects> {
        berth_wire::grants::Projects::from_parameter(self.get_or_empty(berth_wire::grants::PROJECTS_PARAMETER))
    }

    /// Reads a query. A parameter without `=` has an empty value.
    pub(crate) fn parse(query: &str) -> Self {
        let pairs = query
            .split('&')
            .filter(|pair| !pair.is_empty())
            .map(|pair| {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                (url_decode(key), url_decode(value))
            })
            .collect();
        Self { pairs }
    }

    /// The first value of a key, or an empty string.
    pub(crate) fn get_or_empty(&self, key: &str) -> &str {
        self.get(key).unwrap_or("")
    }

    /// The first value of a key if there is one.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.pairs
            .iter()
            .find(|(found, _)| found == key)
            .map(|(_, value)| value.as_str())
    }

    /// All values of a key.
    pub(crate) fn all(&self, key: &str) -> Vec<String> {
        self.pairs
            .iter()
            .filter(|(found, _)| found == key)
            .map(|(_, value)| value.clone())
            .collect()
    }

    /// Parses a boolean as Docker does: empty, `0`, `no`, `false` and `none` are false, anything else is true.
    pub(crate) fn flag(&self, key: &str) -> bool {
        let value = self.get_or_empty(key).trim().to_ascii_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }
}

fn url_decode(text: &str) -> String {
    percent_decode_str(&text.replace('+', " "))
        .decode_utf8_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_query_parameters() {
        let params = Params::parse("a=1&b=False&c=True&d&e=x%2Fy+z&n=1&n=2&none=none");
        assert!(params.flag("a") && params.flag("c"));
        assert!(!params.flag("b") && !params.flag("d") && !params.flag("none") && !params.flag("absent"));
        assert_eq!(params.get_or_empty("e"), "x/y z");
        assert_eq!(params.all("n"), ["1", "2"]);
        assert_eq!(params.get("d"), Some(""));
        assert_eq!(params.get("absent"), None);
    }
}
