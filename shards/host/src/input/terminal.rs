//! Secrets that are typed on the terminal.

use nix::sys::signal::{SigSet, Signal, raise};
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
    // At Ctrl-C, rpassword sends SIGINT to its thread while the terminal is still raw. That signal ends with the thread.
    let read = || {
        SigSet::from(Signal::SIGINT).thread_block()?;
        rpassword::prompt_password(prompt)
    };
    let secret = std::thread::scope(|scope| scope.spawn(read).join().expect("rpassword does not panic"));
    tcsetattr(&terminal, SetArg::TCSANOW, &original)?;
    if secret.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
        raise(Signal::SIGINT)?;
    }
    secret
}
