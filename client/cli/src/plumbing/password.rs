//! Reads replies from standard input, one line each. A terminal does not echo a password.

use std::io::{self, Read as _};
use std::sync::{Mutex, PoisonError};

use berth_wire::text::{self, LineReader};
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};

use crate::plumbing::exit::{Failure, INTERRUPTED};

/// Enough for any password or URL, also in UTF-16. A longer line is cut.
const MAX_LINE_BYTES: u64 = 8 << 10;

/// A registry's password can be a key file of several KiB. A longer input is refused.
const MAX_INPUT_BYTES: u64 = 1 << 20;

/// What Ctrl-C sends (ETX).
const CTRL_C: char = '\x03';

/// Only the first line of standard input shows its encoding, and a command may ask for several.
static STDIN_LINES: Mutex<LineReader> = Mutex::new(LineReader::new());

/// Guard that restores the saved terminal settings on drop.
struct EchoOff(Termios);

impl EchoOff {
    /// Disables terminal echo. Returns `None` if stdin is not a terminal.
    fn new() -> Option<Self> {
        let before = tcgetattr(io::stdin()).ok()?;
        let mut quiet = before.clone();
        // Make Ctrl-C end the line instead of raising SIGINT, which would leave echo disabled.
        quiet.local_flags.remove(LocalFlags::ECHO | LocalFlags::ISIG);
        quiet.control_chars[SpecialCharacterIndices::VEOL as usize] = CTRL_C as u8;
        tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &quiet).ok()?;
        Some(Self(before))
    }
}

impl Drop for EchoOff {
    fn drop(&mut self) {
        // Ignore errors: a closed terminal needs no restoring.
        let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &self.0);
    }
}

/// Prompts for a password. `write_prompt` prints the prompt and the final newline.
pub(crate) fn prompt(question: &str, write_prompt: impl Fn(&str) -> io::Result<()>) -> Result<String, Failure> {
    write_prompt(question)?;
    let hidden = EchoOff::new();
    let line = read_line();
    drop(hidden);
    write_prompt("\n")?;
    let line = line?;
    if line.contains(CTRL_C) {
        return Err(Failure {
            code: INTERRUPTED,
            error: None,
        });
    }
    Ok(line)
}

/// The next line of standard input, without its line end. It is empty at the input's end.
pub(crate) fn read_line() -> Result<String, Failure> {
    let mut reader = STDIN_LINES.lock().unwrap_or_else(PoisonError::into_inner);
    let line = reader.read_until(io::stdin().lock().take(MAX_LINE_BYTES), &['\n', CTRL_C]);
    let line = line.map_err(|error| Failure::usage(format!("standard input: {error}")))?;

    let line = line.strip_suffix('\n').unwrap_or(&line);
    Ok(line.strip_suffix('\r').unwrap_or(line).to_owned())
}

/// All of standard input as one password, without the line ends after it.
pub(crate) fn read_to_end() -> Result<String, Failure> {
    let password = text::read_password(io::stdin(), MAX_INPUT_BYTES);
    let password = password.map_err(|error| Failure::usage(format!("standard input: {error}")))?;
    Ok(password.trim_end_matches(['\r', '\n']).to_owned())
}
