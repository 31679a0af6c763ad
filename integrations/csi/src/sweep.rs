//! Removes what failed or killed calls of a controller have left. A repeated call would do that, but the sidecars do
//! not repeat one whose claim is gone.

use crate::Outcome;
use crate::catalog::Catalog;
use crate::controller::KEY_USER;
use crate::keys::Keys;
use std::path::Path;
use std::time::{Duration, Instant};

/// A sweep that finds nothing reads one empty directory of the cluster.
const PERIOD: Duration = Duration::from_secs(3);
const LOG_PERIOD: Duration = Duration::from_secs(300);

/// Sweeps until the process ends. Each controller does, because the one that was killed may never return.
pub fn start(root: &Path) {
    let catalog = Catalog::new(root);
    std::thread::spawn(move || {
        let mut logged_at: Option<Instant> = None;
        loop {
            if let Err(status) = take_back_keys(&catalog).and(remove_unfinished(&catalog))
                && logged_at.is_none_or(|at| at.elapsed() > LOG_PERIOD)
            {
                eprintln!("can't clean up after interrupted calls: {}", status.message());
                logged_at = Some(Instant::now());
            }
            std::thread::sleep(PERIOD);
        }
    });
}

/// An item that can't be removed does not hold up the others.
fn remove_unfinished(catalog: &Catalog) -> Outcome {
    let mut outcome = Ok(());
    for (collection, id) in catalog.unfinished()? {
        if let Some(_lock) = catalog.try_lock(&id)? {
            outcome = outcome.and(catalog.clear_tmp(collection, &id).map(drop));
        }
    }
    outcome
}

/// Keys are lent to one host, so they can outlast a draft that another controller has removed.
fn take_back_keys(catalog: &Catalog) -> Outcome {
    let keys = Keys::of(&catalog.place()?.0);
    for user in keys.users()? {
        if let Some(id) = user.strip_prefix(KEY_USER)
            && let Some(_lock) = catalog.try_lock(id)?
        {
            keys.take_back(&user)?;
        }
    }
    Ok(())
}
