//! Tells the master which user removes, renames and truncates files on this mount, for the audit log.
//!
//! A removal may reach the master late, together with others. So the mount names all users of the last minute rather than
//! blame the wrong one. It sends a message only when they change, and it gives numbers because a name service may block.

use crate::call::Call;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use wire::mds_api::{AuditCaller, AuditRequest};

const REMEMBERED_FOR: Duration = Duration::from_secs(60);
const MAX_NAMED: usize = 4;

#[derive(Default)]
pub struct Removers(Mutex<Recent>);

#[derive(Default)]
struct Recent {
    /// The last process of root, and the user who has logged in and started it.
    login: Option<(u32, u32)>,
    /// Each user with the time of its last change.
    users: Vec<(u32, Instant)>,
}

impl Removers {
    /// Call it before the change is sent.
    pub fn note(&self, uid: u32, pid: u32, send: impl FnOnce(Call)) {
        // The lock is held while sending, so that no change of another thread overtakes the declaration.
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let uid = if uid == 0 { recent.login_of(pid) } else { uid };
        if let Some(user) = recent.add(uid, Instant::now()) {
            let request = AuditRequest::Declare(AuditCaller { user, is_mount: true, ..Default::default() });
            send(Call::Mds { request: request.into(), done: Box::new(drop) });
        }
    }
}

impl Recent {
    fn login_of(&mut self, pid: u32) -> u32 {
        self.login.take_if(|(known, _)| *known != pid);
        self.login.get_or_insert_with(|| (pid, shards::host::login_uid(pid).unwrap_or(0))).1
    }

    /// Returns the words for the users if these have changed.
    fn add(&mut self, uid: u32, now: Instant) -> Option<String> {
        let count = self.users.len();
        self.users.retain(|(user, at)| *user == uid || now.duration_since(*at) < REMEMBERED_FOR);
        let has_lost_one = self.users.len() < count;
        match self.users.iter_mut().find(|(user, _)| *user == uid) {
            Some((_, at)) => {
                *at = now;
                has_lost_one.then(|| self.words())
            }
            None => {
                self.users.push((uid, now));
                Some(self.words())
            }
        }
    }

    fn words(&self) -> String {
        if self.users.len() > MAX_NAMED {
            return format!("one of {} users", self.users.len());
        }
        let word = |&(uid, _): &(u32, Instant)| if uid == 0 { "root".into() } else { format!("uid {uid}") };
        self.users.iter().map(word).collect::<Vec<_>>().join(" or ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_users_of_the_last_minute_are_named() {
        let start = Instant::now();
        let mut recent = Recent::default();
        let mut add = |uid, second| recent.add(uid, start + Duration::from_secs(second));
        assert_eq!(add(0, 0).as_deref(), Some("root"));
        assert_eq!(add(0, 100), None);
        assert_eq!(add(7, 101).as_deref(), Some("root or uid 7"));
        assert_eq!(add(7, 159), None);
        assert_eq!(add(7, 160).as_deref(), Some("uid 7"));
    }
}
