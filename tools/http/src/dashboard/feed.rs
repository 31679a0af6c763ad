//! A list that is too costly to poll for nobody: it is fetched when a browser asks, and shared by all that do.

use std::fmt::Display;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a request waits for a fetch before it is given what there is.
const MAX_WAIT: Duration = Duration::from_secs(2);

pub struct Snapshot<T> {
    /// The last that was fetched, and when.
    pub value: Option<(Arc<T>, Instant)>,
    /// Why the last fetch has failed.
    pub trouble: Option<String>,
}

struct State<T> {
    latest: Snapshot<T>,
    is_fetching: bool,
    due: Instant,
}

pub struct Feed<T> {
    refresh: Duration,
    shared: Arc<(Mutex<State<T>>, Condvar)>,
}

fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Send + Sync + 'static> Feed<T> {
    pub fn new(refresh: Duration) -> Feed<T> {
        let state = State {
            latest: Snapshot { value: None, trouble: None },
            is_fetching: false,
            due: Instant::now(),
        };
        Feed { refresh, shared: Arc::new((Mutex::new(state), Condvar::new())) }
    }

    pub fn is_fetching(&self) -> bool {
        lock(&self.shared.0).is_fetching
    }

    /// Calls `fetch` on a thread of its own, if that is due.
    pub fn get<E: Display>(&self, fetch: impl FnOnce() -> Result<T, E> + Send + 'static) -> Snapshot<T> {
        let mut state = lock(&self.shared.0);
        if !state.is_fetching && Instant::now() >= state.due {
            let shared = self.shared.clone();
            let refresh = self.refresh;
            let work = move || {
                let began = Instant::now();
                let fetched = fetch();
                let mut state = lock(&shared.0);
                let pause = if fetched.is_ok() {
                    admin::poll::pause_after(began.elapsed(), refresh)
                } else {
                    refresh
                };
                (state.is_fetching, state.due) = (false, Instant::now() + pause);
                match fetched {
                    Ok(value) => {
                        state.latest = Snapshot { value: Some((Arc::new(value), began)), trouble: None }
                    }
                    Err(why) => state.latest.trouble = Some(why.to_string()),
                }
                shared.1.notify_all();
            };
            state.is_fetching = std::thread::Builder::new().spawn(work).is_ok();
        }
        let waited = self.shared.1.wait_timeout_while(state, MAX_WAIT, |state| state.is_fetching);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        Snapshot { value: state.latest.value.clone(), trouble: state.latest.trouble.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browsers_share_a_fetch_and_a_failure_keeps_the_last_value() {
        let feed = Feed::new(Duration::from_secs(3600));
        let settled = |fetch: fn() -> Result<u8, &'static str>| loop {
            let snapshot = feed.get(fetch);
            if !feed.is_fetching() {
                break (snapshot.value.map(|(value, _)| *value), snapshot.trouble);
            }
        };
        assert_eq!(settled(|| Ok(1)), (Some(1), None));
        assert_eq!(settled(|| Ok(2)), (Some(1), None));
        lock(&feed.shared.0).due = Instant::now();
        assert_eq!(settled(|| Err("no master")), (Some(1), Some("no master".into())));
    }
}
