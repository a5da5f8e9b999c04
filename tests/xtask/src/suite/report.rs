//! The runner's output: a line per test, then failures, skips, the slowest tests and totals.

use std::time::Duration;

use anyhow::ensure;

/// A test that is fully or partly skipped prints this prefix, followed by the reason.
const SKIP_PREFIX: &str = "skipped: ";
/// How many of the slowest tests are listed.
const SLOWEST_TESTS_SHOWN: usize = 20;
/// Number of trailing output lines shown for a failed test.
const FAILURE_OUTPUT_LINES: usize = 150;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum TestOutcome {
    Passed,
    /// The test was skipped, for this reason.
    Skipped(String),
    /// The test failed, with this output.
    Failed(String),
}

impl TestOutcome {
    pub(super) fn from_output(succeeded: bool, output: String) -> Self {
        if !succeeded {
            return Self::Failed(output);
        }
        if let Some((_, reason)) = output.lines().find_map(|line| line.split_once(SKIP_PREFIX)) {
            return Self::Skipped(reason.to_owned());
        }
        if output.contains("test result: ok. 1 passed") {
            Self::Passed
        } else {
            // Exit status 0 without a test result, for example because the code under test called `exit(0)`.
            Self::Failed(output + "\nthe process exited without a result")
        }
    }
}

#[derive(Debug)]
pub(super) struct TestResult {
    pub(super) name: String,
    pub(super) outcome: TestOutcome,
    pub(super) time: Duration,
    pub(super) cpu: Duration,
}

impl TestResult {
    fn format_status_line(&self) -> String {
        let result = match self.outcome {
            TestOutcome::Passed => "ok",
            TestOutcome::Skipped(_) => "skipped",
            TestOutcome::Failed(_) => "FAILED",
        };
        let (time, cpu) = (self.time.as_secs_f32(), self.cpu.as_secs_f32());
        format!("{result:<7} {time:>6.1} s {cpu:>6.1} s CPU  {}", self.name)
    }
}

#[derive(Debug, Default)]
pub(super) struct TestRunReport(Vec<TestResult>);

impl TestRunReport {
    pub(super) fn add(&mut self, test: TestResult) {
        println!("{}", test.format_status_line());
        self.0.push(test);
    }

    /// Prints the summary. Returns an error if a test failed or leaked resources.
    pub(super) fn finish(mut self, leftovers: &[String], time: Duration) -> anyhow::Result<()> {
        self.0.sort_by_key(|test| std::cmp::Reverse(test.time));
        println!("\n== the slowest tests");
        for test in self.0.iter().take(SLOWEST_TESTS_SHOWN) {
            println!("{}", test.format_status_line());
        }
        println!();
        let (mut failed, mut skipped) = (0, 0);
        for test in &self.0 {
            if let TestOutcome::Skipped(reason) = &test.outcome {
                skipped += 1;
                println!("== skipped {}: {reason}", test.name);
            }
        }
        for test in &self.0 {
            if let TestOutcome::Failed(output) = &test.outcome {
                failed += 1;
                let lines: Vec<&str> = output.lines().collect();
                let last = &lines[lines.len().saturating_sub(FAILURE_OUTPUT_LINES)..];
                println!("\n== FAILED {}\n{}", test.name, last.join("\n"));
            }
        }
        for leftover in leftovers {
            println!("== left on the machine: {leftover}");
        }
        let cpu: Duration = self.0.iter().map(|test| test.cpu).sum();
        println!(
            "== tests: {} s, with {} s of processor time",
            time.as_secs(),
            cpu.as_secs()
        );
        let passed = self.0.len() - failed - skipped;
        println!("{passed} passed, {failed} failed, {skipped} skipped");
        ensure!(failed == 0, "tests failed");
        ensure!(leftovers.is_empty(), "the tests did not clean up");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::TestOutcome;

    #[test]
    fn only_a_test_that_ran_has_passed() {
        let result = "test result: ok. 1 passed; 0 failed; 0 ignored";
        let skipped = format!("running 1 test\nskipped: no etcd\n{result}");
        assert_eq!(TestOutcome::from_output(true, result.to_owned()), TestOutcome::Passed);
        assert_eq!(
            TestOutcome::from_output(true, skipped.clone()),
            TestOutcome::Skipped("no etcd".to_owned())
        );
        let ignored = "test result: ok. 0 passed; 0 failed; 1 ignored".to_owned();
        for (succeeded, output) in [(false, skipped), (true, "running 1 test".to_owned()), (true, ignored)] {
            assert!(matches!(
                TestOutcome::from_output(succeeded, output),
                TestOutcome::Failed(_)
            ));
        }
    }
}
