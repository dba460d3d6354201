//! Basic authentication: reloads the password file, verifies passwords, and limits failed attempts.
//!
//! A password that has been verified once is recognised by its HMAC. Any other attempt waits for its turn at bcrypt,
//! so logins never take more than one CPU.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;
use dq_os::lock;
use hyper::header::HeaderValue;
use ring::hmac::{self, HMAC_SHA256, Key};
use ring::rand::SystemRandom;
use tokio::task::spawn_blocking;

use super::rate::RateLimit;
use super::users::{User, Users, fits_bcrypt};
use crate::http::quota::FairSemaphore;

/// Failed attempts that an address may make at once, for one user name and for all together.
const FAILURES_PER_NAME: u32 = 10;
const FAILURES_PER_ADDRESS: u32 = 30;

/// The time between failed attempts beyond those.
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);

/// Why a login has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LoginError {
    /// The header is not that of Basic authentication.
    Malformed,
    /// The user's name is given only if it is in the file. Any other may be a password typed in the wrong field.
    Wrong(Option<String>),
    TooManyFailures,
    /// The file has become invalid or unreadable.
    InvalidFile,
}

/// The password file.
pub(in crate::http) struct Passwords {
    path: PathBuf,
    /// A pipe can be read only once.
    is_pipe: bool,
    /// Random, so that the HMACs are of no use outside this process.
    key: Key,
    /// From the last valid file.
    users: Mutex<Arc<Users>>,
    /// While this is false, no password is accepted, since the faulty edit may have been meant to withdraw one.
    is_valid: AtomicBool,
    /// The HMAC of what was last read, valid or not, or why the file could not be read.
    last_read: Mutex<Result<Vec<u8>, String>>,
    failures: Arc<Mutex<Failures>>,
    /// Keeps long names out of `failures`.
    names: RandomState,
    hashing: FairSemaphore,
}

/// Recent failed attempts.
struct Failures {
    /// Applies even to a verified password, which could otherwise be guessed at full speed.
    by_name: RateLimit<(IpAddr, u64)>,
    /// Does not apply to verified passwords, so that one client of a proxy cannot lock all others out.
    by_address: RateLimit<IpAddr>,
}

impl Passwords {
    /// Reads the file.
    ///
    /// # Errors
    /// It cannot be read, or is invalid.
    pub(in crate::http) fn open(path: &Path) -> Result<Passwords, String> {
        let key = Key::generate(HMAC_SHA256, &SystemRandom::new());
        let passwords = Passwords {
            path: path.to_owned(),
            is_pipe: path.metadata().is_ok_and(|it| !it.is_file()),
            key: key.map_err(|_| "the system provides no random numbers")?,
            users: Mutex::default(),
            is_valid: AtomicBool::new(true),
            last_read: Mutex::new(Ok(Vec::new())),
            failures: Arc::new(Mutex::new(Failures {
                by_name: RateLimit::new(FAILURES_PER_NAME, FAILURE_INTERVAL),
                by_address: RateLimit::new(FAILURES_PER_ADDRESS, FAILURE_INTERVAL),
            })),
            names: RandomState::new(),
            hashing: FairSemaphore::new(1),
        };
        passwords.read(true)?;
        Ok(passwords)
    }

    pub(super) fn users(&self) -> Arc<Users> {
        lock(&self.users).clone()
    }

    pub(super) fn is_valid(&self) -> bool {
        self.is_valid.load(SeqCst)
    }

    /// Reloads the file if it has changed, or if `force` is set. Returns whether anyone's access may have changed.
    pub(super) fn reload(&self, force: bool) -> bool {
        if self.is_pipe {
            return false;
        }
        let read = self.read(force);
        if read == Ok(false) {
            return false;
        }
        self.is_valid.store(read.is_ok(), SeqCst);
        match read {
            Ok(_) => log::info!("{}: reloaded", self.path.display()),
            Err(error) => {
                log::error!(
                    "no password is accepted, and `*` keeps only `ready`, until the file is corrected: {error}"
                )
            }
        }
        true
    }

    fn read(&self, force: bool) -> Result<bool, String> {
        let content = std::fs::read(&self.path).map_err(|error| error.to_string());
        let digest = |content| hmac::sign(&self.key, content).as_ref().to_vec();
        let read = content.as_deref().map(digest).map_err(String::clone);
        if std::mem::replace(&mut *lock(&self.last_read), read.clone()) == read && !force {
            return Ok(false);
        }
        let users = content.and_then(|json| Users::parse(&json, &self.key, &self.users()));
        let users = users.map_err(|why| format!("{}: {why}", self.path.display()))?;
        *lock(&self.users) = Arc::new(users);
        Ok(true)
    }

    /// Returns the user whose name and password an `Authorization` header has. The file may be reloaded meanwhile.
    pub(super) async fn log_in(
        &self,
        header: &HeaderValue,
        address: IpAddr,
    ) -> Result<Arc<User>, LoginError> {
        let (name, password) = credentials(header).ok_or(LoginError::Malformed)?;
        if !self.is_valid() {
            return Err(LoginError::InvalidFile);
        }
        let source = (network(address), self.names.hash_one(&name));
        let mut is_counted = false;
        if let Some(user) = self.recognize(&name, &password, source, &mut is_counted)? {
            return Ok(user);
        }
        let turn = self.hashing.acquire(source.0).await;
        // The attempts before this one may have verified the same password, or reached the limit.
        if let Some(user) = self.recognize(&name, &password, source, &mut is_counted)? {
            return Ok(user);
        }
        let (users, failures) = (self.users(), self.failures.clone());
        let tag = hmac::sign(&self.key, &password);
        // The task holds the turn and counts the failure, so that a client gains nothing by disconnecting.
        let verified = spawn_blocking(move || {
            let _turn = turn;
            let user = users.get(&name);
            let own = user.and_then(|user| user.secret.hash.as_ref());
            let hash = own.or(users.decoy.as_ref());
            let matches = hash.is_some_and(|hash| bcrypt::verify(&password, hash).unwrap_or(false));
            if let Some(user) = user.filter(|_| matches && own.is_some() && fits_bcrypt(&password))
            {
                user.secret.verified.get_or_init(|| tag);
                return Ok(user.clone());
            }
            let (mut failures, now) = (lock(&failures), Instant::now());
            failures.by_address.record(source.0, now);
            if !is_counted {
                failures.by_name.record(source, now);
            }
            Err(LoginError::Wrong(user.map(|user| user.name.clone())))
        });
        verified.await.unwrap_or(Err(LoginError::Wrong(None)))
    }

    /// Returns the user if the password is known to be right, and `None` if it may be hashed to find out. `is_counted`
    /// is set once the attempt has been counted against the name.
    fn recognize(
        &self,
        name: &str,
        password: &[u8],
        source: (IpAddr, u64),
        is_counted: &mut bool,
    ) -> Result<Option<Arc<User>>, LoginError> {
        let (users, now) = (self.users(), Instant::now());
        let mut failures = lock(&self.failures);
        if !*is_counted && !failures.by_name.allows(&source, now) {
            return Err(LoginError::TooManyFailures);
        }
        let user = users.get(name);
        let known = user.and_then(|user| user.secret.verified.get());
        // This takes constant time, and as long for a user who does not exist.
        if hmac::verify(&self.key, password, known.map_or(&[], AsRef::as_ref)).is_ok() {
            return Ok(user.cloned());
        }
        let may_hash = failures.by_address.allows(&source.0, now);
        // The lack of a quick response already tells the client that it guessed wrong, so it need not wait for its turn.
        if !*is_counted && (known.is_some() || !may_hash) {
            failures.by_name.record(source, now);
            *is_counted = true;
        }
        if !may_hash {
            return Err(LoginError::TooManyFailures);
        }
        Ok(None)
    }
}

/// Returns the user name and the password in an `Authorization` header.
fn credentials(header: &HeaderValue) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let mut name = STANDARD_PAD_INDIFFERENT.decode(encoded.trim()).ok()?;
    let colon = name.iter().position(|byte| *byte == b':')?;
    let password = name.split_off(colon + 1);
    name.pop();
    Some((String::from_utf8(name).ok()?, password))
}

/// Returns the address that failures count against. One IPv6 host commonly has a whole /64.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use tokio::task::JoinSet;

    use super::*;

    const HERE: &str = "2001:db8::1";

    /// Runs a test with the users `hashed` and `plain`. No failure is forgotten while it runs.
    fn with_passwords(test: impl AsyncFnOnce(Arc<Passwords>)) {
        let hash = bcrypt::hash("a:b", 4).expect("hashed");
        let json = format!(
            r#"[{{"username": "hashed", "password": "{hash}"}}, {{"username": "plain", "password": "süß"}}]"#
        );
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, json).expect("written");
        let passwords = Passwords::open(file.path()).expect("valid");
        let hour = Duration::from_secs(3600);
        *lock(&passwords.failures) = Failures {
            by_name: RateLimit::new(FAILURES_PER_NAME, hour),
            by_address: RateLimit::new(FAILURES_PER_ADDRESS, hour),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        runtime
            .expect("a runtime")
            .block_on(test(Arc::new(passwords)));
    }

    async fn log_in(passwords: &Passwords, login: &str, from: &str) -> Result<(), LoginError> {
        let header = format!("Basic {}", STANDARD.encode(login)).parse();
        let (header, from) = (header.expect("a header"), from.parse().expect("an address"));
        passwords.log_in(&header, from).await.map(drop)
    }

    /// Makes these attempts at the same time, and returns how many were right, wrong, and not checked.
    async fn at_once(passwords: &Arc<Passwords>, logins: impl Iterator<Item = String>) -> [u32; 3] {
        let (mut attempts, mut counts) = (JoinSet::new(), [0; 3]);
        for login in logins {
            let passwords = passwords.clone();
            attempts.spawn(async move { log_in(&passwords, &login, HERE).await });
        }
        for result in attempts.join_all().await {
            match result {
                Ok(()) => counts[0] += 1,
                Err(LoginError::TooManyFailures) => counts[2] += 1,
                Err(_) => counts[1] += 1,
            }
        }
        counts
    }

    #[test]
    fn only_own_password_is_accepted() {
        with_passwords(async |passwords| {
            let hash = passwords.users().decoy.clone().expect("a hash");
            let wrong = |name: &str| Err(LoginError::Wrong(Some(name.to_owned())));
            for (login, wanted) in [
                ("hashed:a", wrong("hashed")),
                (&format!("hashed:{hash}"), wrong("hashed")),
                ("hashed:a:b", Ok(())),
                ("hashed:", wrong("hashed")),
                ("plain:süß", Ok(())),
                // The decoy's password.
                ("plain:a:b", wrong("plain")),
                ("nobody:a:b", Err(LoginError::Wrong(None))),
                ("*:", Err(LoginError::Wrong(None))),
                ("plain", Err(LoginError::Malformed)),
            ] {
                assert_eq!(log_in(&passwords, login, HERE).await, wanted, "{login}");
            }
        });
    }

    #[test]
    fn verified_password_is_not_hashed_again() {
        with_passwords(async |passwords| {
            let logins = (0..100).map(|_| "hashed:a:b".to_owned());
            assert_eq!(at_once(&passwords, logins).await, [100, 0, 0]);
            assert!(passwords.reload(true) && !passwords.reload(false));
            let _turn = passwords.hashing.acquire([10, 0, 0, 1].into()).await;
            let login = log_in(&passwords, "hashed:a:b", HERE);
            let login = tokio::time::timeout(Duration::from_secs(120), login).await;
            assert_eq!(login, Ok(Ok(())));
        });
    }

    #[test]
    fn failures_are_limited_per_name() {
        with_passwords(async |passwords| {
            for name in ["plain", "nobody"] {
                let guesses = (0..100).map(|n| format!("{name}:{n}"));
                assert_eq!(at_once(&passwords, guesses).await, [0, 10, 90]);
            }
            let limited = Err(LoginError::TooManyFailures);
            assert_eq!(
                log_in(&passwords, "plain:süß", "2001:db8::2").await,
                limited
            );
            assert_eq!(
                log_in(&passwords, "plain:süß", "2001:db8:1::1").await,
                Ok(())
            );
            assert_eq!(log_in(&passwords, "hashed:a:b", HERE).await, Ok(()));
        });
    }

    #[test]
    fn abandoned_attempts_count() {
        with_passwords(async |passwords| {
            let _turn = passwords.hashing.acquire([10, 0, 0, 1].into()).await;
            for _ in 0..FAILURES_PER_NAME {
                let login = log_in(&passwords, "plain:x", HERE);
                let login = tokio::time::timeout(Duration::from_millis(1), login).await;
                assert!(login.is_err());
            }
            let login = log_in(&passwords, "plain:süß", HERE).await;
            assert_eq!(login, Err(LoginError::TooManyFailures));
        });
    }

    #[test]
    fn failures_are_limited_per_address() {
        with_passwords(async |passwords| {
            let guesses = (0..100).map(|n| format!("{n}:x"));
            assert_eq!(at_once(&passwords, guesses).await, [0, 30, 70]);
            assert_eq!(log_in(&passwords, "plain:süß", HERE).await, Ok(()));
            // That exception does not allow further guesses.
            let guesses = (0..10).map(|n| format!("plain:{n}"));
            assert_eq!(at_once(&passwords, guesses).await, [0, 0, 10]);
            let login = log_in(&passwords, "plain:süß", HERE).await;
            assert_eq!(login, Err(LoginError::TooManyFailures));
        });
    }

    #[test]
    fn pipe_is_not_read_again() {
        use std::io::Write;
        use std::os::fd::AsRawFd;

        let (reader, mut writer) = std::io::pipe().unwrap();
        writer
            .write_all(br#"[{"username": "a", "password": "dummy", "perms": ["all"]}]"#)
            .unwrap();
        drop(writer);
        let path = format!("/dev/fd/{}", reader.as_raw_fd());
        let passwords = Passwords::open(Path::new(&path)).unwrap();
        assert!(!passwords.reload(true) && passwords.is_valid());
    }
}
