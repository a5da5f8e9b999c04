//! The trace of a run: a rolling hash and, optionally, human-readable lines.

/// Maximum trace lines. The newest are kept, since a trace is read backwards from the failure.
const MAX_LINES: usize = 200_000;

#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    events: u64,
    lines: Option<std::collections::VecDeque<String>>,
}

impl Trace {
    pub(crate) fn new(readable: bool) -> Trace {
        Trace {
            hash: 0,
            events: 0,
            lines: readable.then(Default::default),
        }
    }

    /// Records an event with its virtual time and numeric arguments.
    pub(crate) fn record(&mut self, now_us: u64, event: &str, numbers: &[u64]) {
        self.events += 1;
        self.mix(now_us);
        event.bytes().for_each(|byte| self.mix(u64::from(byte)));
        numbers.iter().for_each(|number| self.mix(*number));
        let Some(lines) = &mut self.lines else { return };
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(format!("{:>12} {event} {numbers:?}", now_us));
    }

    /// Appends text to the last line, if lines are being recorded.
    pub(crate) fn annotate(&mut self, text: impl FnOnce() -> String) {
        if let Some(line) = self.lines.as_mut().and_then(|lines| lines.back_mut()) {
            line.push(' ');
            line.push_str(&text());
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn events(&self) -> u64 {
        self.events
    }

    pub(crate) fn into_lines(self) -> Vec<String> {
        self.lines.unwrap_or_default().into()
    }

    fn mix(&mut self, value: u64) {
        let product = (self.hash ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.hash = (product ^ (product >> 29)).rotate_left(23);
    }
}

#[cfg(test)]
mod tests {
    use super::Trace;

    #[test]
    fn hash_depends_on_order_and_lines_are_optional() {
        let run = |readable, notes: &[(u64, &str)]| {
            let mut trace = Trace::new(readable);
            notes.iter().for_each(|(at, what)| trace.record(*at, what, &[1, 2]));
            (trace.hash(), trace.into_lines().len())
        };
        let forth = run(true, &[(1, "a"), (2, "b")]);
        assert_eq!(forth.1, 2);
        assert_eq!(run(false, &[(1, "a"), (2, "b")]), (forth.0, 0));
        assert_ne!(run(true, &[(2, "b"), (1, "a")]).0, forth.0);
    }
}
