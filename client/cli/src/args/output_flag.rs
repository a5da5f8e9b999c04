//! Handles commands where docker uses `-o` for something other than the output format.

use clap::{Args, ValueEnum as _};

use super::{Format, Output};

/// For commands that use `-o` for an output file. The global `-o FORMAT` must then precede the subcommand.
#[derive(Debug, Clone, Args)]
pub(crate) struct OutputFlagOverride {
    /// Shadows the global output flag under another name, which frees `-o` for this command
    #[arg(
        id = "format",
        long = "output-format",
        value_enum,
        value_name = "FORMAT",
        hide = true
    )]
    _format: Option<Format>,
}

/// For create commands where `-o` is a driver option.
#[derive(Debug, Clone, Args)]
pub(crate) struct DriverOptions {
    /// Set a driver option
    #[arg(short = 'o', long, value_name = "KEY=VALUE")]
    opt: Vec<String>,
    /// Output format: text or JSON
    #[arg(
        id = "format",
        long = "output",
        value_enum,
        value_name = "FORMAT",
        help_heading = "Connections"
    )]
    _format: Option<Format>,
}

impl DriverOptions {
    /// Splits the `-o` values into driver options and an output format, so that `-o json` works as in all
    /// other commands.
    pub(crate) fn split_options_and_format(self, output: Output) -> (Vec<String>, Output) {
        let format = |arg: &String| Format::from_str(arg, false).ok();
        let (formats, options): (Vec<_>, Vec<_>) = self.opt.into_iter().partition(|arg| format(arg).is_some());
        let last = formats.last().and_then(format);
        (options, last.map_or(output, Format::text_or_json))
    }
}
