//! Secrets that are typed on the terminal.

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use std::fs::File;
use std::io;

/// Shows a prompt on the controlling terminal, and reads a line that is not echoed.
pub fn ask_secret(prompt: &str) -> io::Result<String> {
    // rpassword turns the echo off only after its prompt, so the terminal would show a script's immediate answer.
    let terminal = File::open("/dev/tty")?;
    let original = tcgetattr(&terminal)?;
    let mut silent = original.clone();
    silent.local_flags.remove(LocalFlags::ECHO | LocalFlags::ECHONL);
    tcsetattr(&terminal, SetArg::TCSANOW, &silent)?;
    let secret = rpassword::prompt_password(prompt);
    tcsetattr(&terminal, SetArg::TCSANOW, &original)?;
    secret
}
