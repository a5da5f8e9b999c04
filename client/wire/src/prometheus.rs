//! The Prometheus text format, served at `/metrics` by the store and the engine.

use std::fmt::{Display, Write as _};

/// The `Content-Type` of the Prometheus text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A metrics page, built one metric family at a time.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Writes a gauge with a single sample.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head("gauge", name, help);
        self.sample(name, &[], value);
    }

    /// Writes a counter with a single sample.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head("counter", name, help);
        self.sample(name, &[], value);
    }

    /// Writes the `HELP` and `TYPE` lines that start a metric family.
    pub fn head(&mut self, kind: &str, name: &str, help: &str) {
        // Writing to a string does not fail.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Writes a sample of the current metric family.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        for (at, (label, label_value)) in labels.iter().enumerate() {
            let separator = if at == 0 { '{' } else { ',' };
            let label_value = label_value
                .replace('\\', r"\\")
                .replace('"', r#"\""#)
                .replace('\n', r"\n");
            let _ = write!(self.0, "{separator}{label}=\"{label_value}\"");
        }
        let end = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.0, "{end} {value}");
    }

    /// Writes a duration histogram from values in microseconds. The first bucket's upper bound is `first`,
    /// each following one doubles it, and the last is `+Inf`.
    pub fn times(&mut self, name: &str, labels: &[(&str, &str)], first: u64, sum: u64, counts: &[u64]) {
        let bucket = format!("{name}_bucket");
        let mut cumulative = 0;
        for (at, count) in counts.iter().enumerate() {
            cumulative += count;
            let bound = if at + 1 == counts.len() {
                "+Inf".to_owned()
            } else {
                seconds(first << at)
            };
            self.sample(&bucket, &[labels, &[("le", &bound)]].concat(), cumulative);
        }
        self.sample(&format!("{name}_sum"), labels, seconds(sum));
        self.sample(&format!("{name}_count"), labels, cumulative);
    }

    /// Writes each listener's certificate expiry in Unix seconds. Writes nothing if there are no certificates.
    pub fn certificate_ends<'a>(&mut self, expiries: impl IntoIterator<Item = (&'a str, i64)>) {
        let name = "berth_certificate_end_seconds";
        for (at, (port, seconds)) in expiries.into_iter().enumerate() {
            if at == 0 {
                self.head("gauge", name, "Expiry time of a port's certificate, in Unix seconds.");
            }
            self.sample(name, &[("port", port)], seconds);
        }
    }

    /// Returns the rendered page.
    #[must_use]
    pub fn into_text(self) -> String {
        self.0
    }
}

/// Formats microseconds as seconds, without trailing zeros.
#[must_use]
pub fn seconds(micros: u64) -> String {
    let text = format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::{Page, seconds};

    #[test]
    fn seconds_have_no_trailing_zeros() {
        for (micros, text) in [(0, "0"), (1_000, "0.001"), (8_192_000, "8.192"), (30_000_000, "30")] {
            assert_eq!(seconds(micros), text);
        }
    }

    #[test]
    fn renders_prometheus_text_format() {
        let mut page = Page::default();
        page.counter("done_total", "What is done.", 7);
        page.head("gauge", "size", "How large it is.");
        page.sample("size", &[("name", "a\"b\\c\nd"), ("id", "1")], 0.5);
        page.head("histogram", "wait_seconds", "How long it takes.");
        page.times("wait_seconds", &[("to", "x")], 1_000, 4_500, &[2, 0, 1]);
        page.certificate_ends([]);
        page.certificate_ends([("clients", 7), ("members", 8)]);
        let wanted = r#"# HELP done_total What is done.
# TYPE done_total counter
done_total 7
# HELP size How large it is.
# TYPE size gauge
size{name="a\"b\\c\nd",id="1"} 0.5
# HELP wait_seconds How long it takes.
# TYPE wait_seconds histogram
wait_seconds_bucket{to="x",le="0.001"} 2
wait_seconds_bucket{to="x",le="0.002"} 2
wait_seconds_bucket{to="x",le="+Inf"} 3
wait_seconds_sum{to="x"} 0.0045
wait_seconds_count{to="x"} 3
# HELP berth_certificate_end_seconds Expiry time of a port's certificate, in Unix seconds.
# TYPE berth_certificate_end_seconds gauge
berth_certificate_end_seconds{port="clients"} 7
berth_certificate_end_seconds{port="members"} 8
"#;
        assert_eq!(page.into_text(), wanted);
    }
}
