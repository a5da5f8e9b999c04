//! Password prompt: reads from a terminal with echo off, or otherwise one line from stdin.

use std::io::{self, Read as _};

use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};

use crate::exit::{Failure, INTERRUPTED};

/// Maximum password length; longer input is truncated.
const MAX_PASSWORD_BYTES: u64 = 4 << 10;

/// The byte that Ctrl-C sends (ETX).
const CTRL_C: u8 = 3;

/// Guard that restores the saved terminal settings on drop.
struct EchoOff(Termios);

impl EchoOff {
    /// Disables terminal echo. Returns `None` if stdin is not a terminal.
    fn new() -> Option<Self> {
        let before = tcgetattr(io::stdin()).ok()?;
        let mut quiet = before.clone();
        // Make Ctrl-C end the line instead of raising SIGINT, which would leave echo disabled.
        quiet.local_flags.remove(LocalFlags::ECHO | LocalFlags::ISIG);
        quiet.control_chars[SpecialCharacterIndices::VEOL as usize] = CTRL_C;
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
    if line.contains(&CTRL_C) {
        return Err(Failure {
            code: INTERRUPTED,
            error: None,
        });
    }
    String::from_utf8(line).map_err(|_| Failure::usage("the password is not UTF-8".to_owned()))
}

fn read_line() -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    for byte in io::stdin().lock().take(MAX_PASSWORD_BYTES).bytes() {
        match byte? {
            b'\n' => break,
            byte => line.push(byte),
        }
        if line.last() == Some(&CTRL_C) {
            break;
        }
    }
    if line.last() == Some(&b'\r') {
        line.pop();
    }
    Ok(line)
}
