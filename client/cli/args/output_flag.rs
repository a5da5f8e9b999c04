//! `-o` where docker has it for something else than the format of results.

use clap::{Args, ValueEnum as _};

use super::{Format, Output};

/// For commands that write a file: its name stands behind `-o`, and the format of results in front of the command.
#[derive(Debug, Clone, Args)]
pub(crate) struct FileOutput {
    /// The flag of all commands, under another name: the parser then takes that from this command
    #[arg(
        id = "format",
        long = "output-format",
        value_enum,
        value_name = "FORMAT",
        hide = true
    )]
    _format: Option<Format>,
}

/// For commands that make something with options of its driver.
#[derive(Debug, Clone, Args)]
pub(crate) struct DriverOptions {
    /// An option of the driver
    #[arg(short = 'o', long, value_name = "KEY=VALUE")]
    opt: Vec<String>,
    /// Text for people, or JSON documents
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
    /// The options. A format may stand among them: `-o json` means that in all other commands.
    pub(crate) fn split(self, output: Output) -> (Vec<String>, Output) {
        let format = |arg: &String| Format::from_str(arg, false).ok();
        let (formats, options): (Vec<_>, Vec<_>) =
            self.opt.into_iter().partition(|arg| format(arg).is_some());
        let last = formats.last().and_then(format);
        (options, last.map_or(output, Format::output))
    }
}
