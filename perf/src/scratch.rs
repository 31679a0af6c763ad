//! Temporary files of a measurement, which are always removed: when it ends, fails or is interrupted.

use nix::sys::signal::{SigSet, Signal};
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

static LIVING: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

static UNDO: Mutex<Option<Box<dyn FnOnce() -> Result<(), String> + Send>>> = Mutex::new(None);

/// Removes what is more than a file, when it is dropped or the program is interrupted. There is one at a time.
pub struct Undo(());

impl Undo {
    pub fn new(remove: impl FnOnce() -> Result<(), String> + Send + 'static) -> Undo {
        Undo(assert!(UNDO.lock().expect("no panic under this lock").replace(Box::new(remove)).is_none()))
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        // The lock is held meanwhile, so that no other thread ends the program amid it.
        let mut pending = UNDO.lock().expect("no panic under this lock");
        if let Some(Err(why)) = pending.take().map(|remove| remove()) {
            eprintln!("pcs-bench: {}", shards::output::one_line(&why));
        }
    }
}

/// A temporary file of this program.
pub struct ScratchFile {
    path: PathBuf,
}

impl ScratchFile {
    /// An empty file in `dir`, under a name that no file has yet.
    pub fn create(dir: &Path, what: &str) -> Result<ScratchFile, String> {
        let dir = dir.canonicalize().map_err(shards::text::at(&dir))?;
        let path = dir.join(format!("pcs-bench-{}-{what}.tmp", std::process::id()));
        let mut living = LIVING.lock().expect("no panic under this lock");
        File::options().write(true).create_new(true).open(&path).map_err(|e| {
            let dir = dir.display();
            match e.kind() {
                ErrorKind::ReadOnlyFilesystem => {
                    format!("{dir} is on a file system mounted read-only: nothing can be measured there")
                }
                ErrorKind::PermissionDenied => {
                    format!("you may not make files in {dir}: name a directory of your own, or run as root")
                }
                _ => shards::text::at(&path)(e),
            }
        })?;
        living.push(path.clone());
        Ok(ScratchFile { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        LIVING.lock().expect("no panic under this lock").retain(|p| *p != self.path);
        if let Err(e) = shards::text::none_if_missing(std::fs::remove_file(&self.path)) {
            let path = self.path.to_string_lossy();
            eprintln!(
                "pcs-bench: {} can't be removed ({e}): remove it by hand",
                shards::output::one_line(&path)
            );
        }
    }
}

/// Makes Ctrl-C, `kill` and the end of the terminal remove all files before they end the program. So does a panic,
/// which may not unwind (`shards::host::end_with_readers`). Call it before there are other threads.
pub fn remove_on_interrupt() -> Result<(), String> {
    if ignores_hang_up() {
        // SIGHUP is ignored now. The handler below would replace that and end the program, so block the signal.
        SigSet::from(Signal::SIGHUP).thread_block().map_err(|e| format!("blocking SIGHUP: {e}"))?;
    }
    let others = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        remove_all(&mut LIVING.lock().expect("no panic under this lock"));
        others(panic);
    }));
    let end = || {
        drop(Undo(()));
        let mut living = LIVING.lock().expect("no panic under this lock");
        remove_all(&mut living);
        std::process::exit(130); // Still holds the lock, so that no file is made any more.
    };
    ctrlc::set_handler(end).map_err(|e| format!("catching Ctrl-C: {e}"))
}

fn remove_all(living: &mut Vec<PathBuf>) {
    for path in living.drain(..) {
        let _ = std::fs::remove_file(path);
    }
}

/// Whether SIGHUP is ignored, as `nohup` sets it.
fn ignores_hang_up() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0);
    ignored & 1 != 0 // SIGHUP is the first signal.
}
