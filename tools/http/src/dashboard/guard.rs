//! Who may read the dashboard: whoever knows the password; without one, only certain users of this host, at a loopback name
//! or address.

use base64ct::{Base64, Encoding};
use sha2::{Digest, Sha256};
use shards::Timestamp;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use subtle::ConstantTimeEq;
use web::{Answer, Request};
use wire::tries::{TRIES_WITHIN, Tries};

/// Passwords are compared by their hashes, so that the time it takes reveals neither letters nor length.
#[derive(Clone, Copy)]
pub struct PasswordHash([u8; 32]);

impl PasswordHash {
    pub fn of(password: &[u8]) -> PasswordHash {
        let composed = str::from_utf8(password).map(admin::accents::composed);
        PasswordHash(Sha256::digest(composed.as_ref().map_or(password, String::as_bytes)).into())
    }

    fn is(&self, other: &PasswordHash) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

/// Who may read the dashboard.
pub enum Readers {
    WithPassword(PasswordHash),
    /// These users of this host.
    Users(Vec<u32>),
}

pub struct Guard {
    readers: Readers,
    tries: Mutex<Tries>,
    /// Times of tries are counted from here.
    began: Instant,
}

impl Guard {
    pub fn new(readers: Readers) -> Guard {
        Guard { readers, tries: Mutex::default(), began: Instant::now() }
    }

    /// # Errors
    /// The answer to send instead.
    pub fn admit(&self, request: &Request, now: Instant) -> Result<(), Answer> {
        match &self.readers {
            Readers::WithPassword(password) => self.ask_password(*password, request, now),
            // Against DNS rebinding: a foreign page whose name was made to resolve to this host sends that name. A
            // password keeps such pages out by itself.
            Readers::Users(_) if !request.header("host").is_some_and(is_this_host) => Err(Answer::plain(
                421,
                "without a password the dashboard is only available at localhost, 127.0.0.1 or [::1]\n",
            )),
            Readers::Users(users) => match request.user {
                Some(user) if users.contains(&user) => Ok(()),
                Some(user) => Err(Answer::new(
                    403,
                    "text/plain; charset=utf-8",
                    format!(
                        "user {user} of the dashboard's host may not read it (a tunnel or a proxy connects as its own \
                         user): start the dashboard with --allow-user {user}, or with --password-file\n"
                    )
                    .into_bytes(),
                )),
                None => Err(Answer::plain(
                    403,
                    "the dashboard can't tell which user has connected: start it with --password-file\n",
                )),
            },
        }
    }

    fn ask_password(&self, right: PasswordHash, request: &Request, now: Instant) -> Result<(), Answer> {
        let who = || {
            let refused = Answer::plain(401, "enter the dashboard's password (with any user name)\n");
            refused.with("WWW-Authenticate", "Basic realm=\"pstorage dashboard\", charset=\"UTF-8\"")
        };
        let Some(given) = request.header("authorization") else { return Err(who()) };
        // Held while the password is checked, so that simultaneous tries are counted too.
        let mut tries = self.tries.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Timestamp(0).after(now.saturating_duration_since(self.began));
        tries.forget_old(now);
        if !tries.begin(request.peer, now) {
            let wait = Answer::plain(429, "too many wrong passwords: wait a minute\n");
            return Err(wait.with("Retry-After", TRIES_WITHIN.as_secs().to_string()));
        }
        if password_in(given).is_some_and(|password| PasswordHash::of(&password).is(&right)) {
            tries.was_right(request.peer);
            return Ok(());
        }
        Err(who())
    }
}

/// The password in `Basic BASE64(NAME:PASSWORD)`.
fn password_in(authorization: &str) -> Option<Vec<u8>> {
    let (scheme, coded) = authorization.split_once(' ')?;
    let both = Base64::decode_vec(coded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = both.iter().position(|b| *b == b':')?;
    Some(both[colon + 1..].to_vec())
}

/// Looks at the name in a `Host` header. The port may be any: through a tunnel it is another one.
fn is_this_host(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(v6) => v6.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    let ip =
        name.parse::<Ipv4Addr>().map(IpAddr::from).or_else(|_| name.parse::<Ipv6Addr>().map(IpAddr::from));
    ip.map_or(name.eq_ignore_ascii_case("localhost"), |ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(peer: &str, headers: &[String]) -> Request {
        let head = format!("GET / HTTP/1.0\r\n{}\r\n", headers.concat());
        let mut request = Request::parse(head.as_bytes(), peer.parse().unwrap()).unwrap();
        request.user = Some(0);
        request
    }

    fn with_password(peer: &str, password: &str) -> Request {
        let coded = Base64::encode_string(format!("admin:{password}").as_bytes());
        request(peer, &[format!("Authorization: Basic {coded}\r\n")])
    }

    fn status(admitted: Result<(), Answer>) -> u16 {
        admitted.map_or_else(|refused| refused.status, |()| 200)
    }

    #[test]
    fn names_that_lead_here_from_elsewhere_are_refused() {
        let guard = Guard::new(Readers::Users(vec![0]));
        for (host, answer) in [
            ("localhost", 200),
            ("LOCALHOST:9530", 200),
            ("127.0.0.1:80", 200),
            ("127.1.2.3", 200),
            ("[::1]:9530", 200),
            ("evil.example:9530", 421),
            ("localhost.evil.example", 421),
            ("127.0.0.1.evil.example", 421),
            ("192.0.2.1", 421),
            ("", 421),
        ] {
            let asked = request("127.0.0.1", &[format!("Host: {host}\r\n")]);
            assert_eq!(status(guard.admit(&asked, Instant::now())), answer, "{host}");
        }
        assert_eq!(status(guard.admit(&request("127.0.0.1", &[]), Instant::now())), 421);
    }

    #[test]
    fn other_and_unknown_users_are_refused() {
        let guard = Guard::new(Readers::Users(vec![0, 33]));
        let mut asked = request("127.0.0.1", &["Host: localhost\r\n".into()]);
        for (user, answer) in [(Some(33), 200), (Some(34), 403), (None, 403)] {
            asked.user = user;
            assert_eq!(status(guard.admit(&asked, Instant::now())), answer, "{user:?}");
        }
    }

    #[test]
    fn the_password_is_asked_and_can_not_be_guessed_for_long() {
        let guard = Guard::new(Readers::WithPassword(PasswordHash::of(b"se:cret")));
        let now = Instant::now();
        let say = |peer: &str, password: &str, at| status(guard.admit(&with_password(peer, password), at));
        assert_eq!(status(guard.admit(&request("192.0.2.1", &[]), now)), 401);
        assert_eq!(say("192.0.2.1", "se:cret", now), 200);
        assert_eq!(
            (0..6).map(|_| say("192.0.2.1", "guess", now)).collect::<Vec<_>>(),
            [401, 401, 401, 401, 401, 429]
        );
        assert_eq!(say("192.0.2.1", "se:cret", now), 429, "nobody is told which one was right");
        assert_eq!(say("192.0.2.2", "se:cret", now), 200, "others go on");
        assert_eq!(say("192.0.2.1", "se:cret", now + TRIES_WITHIN), 200);
        (0..5).for_each(|n| assert_eq!(say(&format!("2001:db8::{n}"), "guess", now), 401));
        assert_eq!(say("2001:db8::9", "se:cret", now), 429, "one network of IPv6 counts as one address");
        for bad in ["Basic", "Basic !", "Basic c2VjcmV0", "Bearer eDpzZTpjcmV0"] {
            let asked = request("192.0.2.3", &[format!("Authorization: {bad}\r\n")]);
            assert_eq!(status(guard.admit(&asked, now)), 401, "{bad}");
        }
    }
}
