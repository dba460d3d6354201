//! The file of `--http-auth`: rqlite's list of users, plus `databases` and bcrypt hashes.
//!
//! Errors never quote a password, since they are logged.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use crate::sql::decode::{self, NOT_UTF8};
use ring::hmac::{self, Key, Tag};
use serde::Deserialize;
use serde_json::error::Category;

/// The name that stands for all users, and for all databases.
const ALL: &str = "*";

/// The bcrypt costs that are accepted. A login at the highest one takes seconds, during which other logins wait.
pub(crate) const COSTS: std::ops::RangeInclusive<i64> = 4..=15;

/// Maximum bytes of a password that is hashed.
pub(crate) const PASSWORD_MAX: usize = 72;

/// rqlite's permissions for features that dq's HTTP does not have. They grant nothing.
const UNUSED: [&str; 8] = [
    "demote",
    "promote",
    "optimize",
    "join",
    "join-read-only",
    "join-read-replica",
    "snapshot",
    "cdc-hwm-update",
];

/// Returns whether bcrypt tells this password from all others. It ignores the rest of a longer one, and repeats a shorter
/// one with NUL in between.
pub(crate) fn fits_bcrypt(password: &[u8]) -> bool {
    password.len() <= PASSWORD_MAX && !password.contains(&0)
}

/// Returns whether a text begins like a hash, with `$scheme$` or `{scheme}`. Taken for a plain password, a hash would
/// itself be the password.
fn is_like_hash(text: &str) -> bool {
    let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || "-_.,=".contains(c);
    [('$', '$'), ('{', '}')].into_iter().any(|(open, close)| {
        let rest = text.trim_start().strip_prefix(open);
        let parts = rest.and_then(|rest| rest.split_once(close));
        parts.is_some_and(|(scheme, _)| !scheme.is_empty() && scheme.chars().all(is_in_scheme))
    })
}

/// What a route requires, under rqlite's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::http) enum Permission {
    Query,
    Execute,
    Backup,
    Load,
    Status,
    Ready,
    Ui,
    Remove,
    LeaderOps,
}

impl Permission {
    const ALL: [Permission; 9] = {
        use Permission::*;
        [
            Query, Execute, Backup, Load, Status, Ready, Ui, Remove, LeaderOps,
        ]
    };

    pub(super) fn name(self) -> &'static str {
        match self {
            Permission::Query => "query",
            Permission::Execute => "execute",
            Permission::Backup => "backup",
            Permission::Load => "load",
            Permission::Status => "status",
            Permission::Ready => "ready",
            Permission::Ui => "ui",
            Permission::Remove => "remove",
            Permission::LeaderOps => "leader-ops",
        }
    }

    /// Returns whether it is granted per database.
    pub(super) fn is_per_database(self) -> bool {
        use Permission::{Backup, Execute, Load, Query};
        matches!(self, Query | Execute | Backup | Load)
    }
}

/// What one entry of the file allows.
#[derive(Debug, Default)]
pub(super) struct Grant {
    permissions: Vec<Permission>,
    databases: BTreeSet<String>,
    /// It has `all`, on all databases.
    pub(super) is_admin: bool,
}

impl Grant {
    pub(super) fn allows(&self, permission: Permission, database: &str) -> bool {
        let is_listed = || self.databases.contains(ALL) || self.databases.contains(database);
        self.permissions.contains(&permission) && (!permission.is_per_database() || is_listed())
    }

    fn new(names: &[String], databases: Vec<String>) -> Result<Grant, String> {
        let mut grant = Grant {
            databases: databases.into_iter().collect(),
            ..Grant::default()
        };
        for name in names {
            let known = Permission::ALL.into_iter().find(|it| it.name() == name);
            if name == "all" {
                grant.is_admin = grant.databases.contains(ALL);
                // A user who is confined to some databases must not be able to stop the others.
                let is_included = |it: &Permission| {
                    grant.is_admin || !matches!(it, Permission::Remove | Permission::LeaderOps)
                };
                let included = Permission::ALL.into_iter().filter(is_included);
                grant.permissions.extend(included);
            } else if let Some(permission) = known {
                grant.permissions.push(permission);
            } else if !UNUSED.contains(&name.as_str()) {
                let known = Permission::ALL.map(Permission::name).join(", ");
                bail!("unknown permission {name:?}: use all, {known}");
            }
        }
        Ok(grant)
    }
}

/// A user's password.
pub(super) struct Secret {
    /// The HMAC of the text in the file.
    stored: Tag,
    /// `None` for a plain password.
    pub(super) hash: Option<String>,
    /// The HMAC of the password, once it is known, so that only the first login pays for bcrypt.
    pub(super) verified: OnceLock<Tag>,
}

impl Secret {
    fn new(text: String, key: &Key) -> Result<Secret, String> {
        if text.is_empty() {
            bail!("the password is missing");
        }
        let stored = hmac::sign(key, text.as_bytes());
        let (hash, verified) = match text.as_bytes() {
            [b'$', b'2', b'a'..=b'z', b'$', ..] => {
                let cost = cost(&text).ok_or("the bcrypt hash is malformed")?;
                if !COSTS.contains(&cost.into()) {
                    let (min, max) = COSTS.into_inner();
                    bail!("the bcrypt cost is {cost}, but has to be from {min} to {max}");
                }
                (Some(text), OnceLock::new())
            }
            _ if is_like_hash(&text) => bail!(
                "the password looks like a hash, but only bcrypt hashes without surrounding space are supported: \
                 use `dq-server hash-password`"
            ),
            _ => (None, OnceLock::from(stored)),
        };
        Ok(Secret {
            stored,
            hash,
            verified,
        })
    }
}

/// Returns the cost of a bcrypt hash, or `None` if it is malformed.
fn cost(hash: &str) -> Option<u32> {
    Some(hash.parse::<bcrypt::HashParts>().ok()?.get_cost())
}

pub(super) struct User {
    pub(super) name: String,
    /// The same allocation across reloads, for as long as the password is unchanged.
    pub(super) secret: Arc<Secret>,
    pub(super) grant: Grant,
}

/// The content of the file.
#[derive(Default)]
pub(super) struct Users {
    by_name: HashMap<String, Arc<User>>,
    /// What every request may do, even one without a password.
    pub(super) everyone: Grant,
    /// The costliest hash. It is checked where a user has none, so that response times do not tell which users exist.
    pub(super) decoy: Option<String>,
}

/// An unknown key is an error: a misspelt `databases` would otherwise grant all of them.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    username: String,
    #[serde(default)]
    password: String,
    #[serde(default)]
    perms: Vec<String>,
    #[serde(default = "all_databases")]
    databases: Vec<String>,
}

fn all_databases() -> Vec<String> {
    vec![ALL.to_owned()]
}

impl Users {
    /// Parses the file. Passwords that are the same as in `previous` stay verified.
    ///
    /// # Errors
    /// What is wrong, and where.
    pub(super) fn parse(json: &[u8], key: &Key, previous: &Users) -> Result<Users, String> {
        let json = decode::utf8(json).map_err(|line| format!("line {line}: {NOT_UTF8}"))?;
        let entries: Vec<Entry> = serde_json::from_str(json).map_err(|error| {
            if error.classify() != Category::Data {
                return error.to_string();
            }
            // serde's own message quotes the value.
            format!(
                "unexpected or missing key or value at line {} column {}: expected a list of objects with the \
                 strings username and password, and the lists of strings perms and databases",
                error.line(),
                error.column()
            )
        })?;
        let (mut users, mut names) = (Users::default(), BTreeSet::new());
        for (entry, number) in entries.into_iter().zip(1..) {
            // Someone may have written NAME:PASSWORD.
            if entry.username.is_empty() || entry.username.contains(':') {
                bail!("entry {number}: the username is empty or contains a colon");
            }
            let location = format!("entry {number} (user {:?})", entry.username);
            if !names.insert(entry.username.clone()) {
                bail!("{location}: the user is listed twice");
            }
            let added = users.add(entry, key, previous);
            added.map_err(|why| format!("{location}: {why}"))?;
        }
        Ok(users)
    }

    fn add(&mut self, entry: Entry, key: &Key, previous: &Users) -> Result<(), String> {
        let (name, grant) = (entry.username, Grant::new(&entry.perms, entry.databases)?);
        if name == ALL {
            if !entry.password.is_empty() {
                bail!("this entry applies to requests without a password, so it cannot have one");
            }
            self.everyone = grant;
            return Ok(());
        }
        let secret = Secret::new(entry.password, key)?;
        let hashes = self.decoy.take().into_iter().chain(secret.hash.clone());
        self.decoy = hashes.max_by_key(|hash| cost(hash));
        let secret = match previous.get(&name) {
            Some(old) if old.secret.stored.as_ref() == secret.stored.as_ref() => old.secret.clone(),
            _ => Arc::new(secret),
        };
        let user = User {
            name: name.clone(),
            secret,
            grant,
        };
        self.by_name.insert(name, Arc::new(user));
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<User>> {
        self.by_name.get(name)
    }

    /// Returns the entry here of a user who logged in earlier, unless that password is no longer valid.
    pub(super) fn successor(&self, user: &User) -> Option<Arc<User>> {
        let found = self.get(&user.name);
        found
            .filter(|new| Arc::ptr_eq(&new.secret, &user.secret))
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str, previous: &Users) -> Result<Users, String> {
        Users::parse(
            json.as_bytes(),
            &Key::new(hmac::HMAC_SHA256, b"k"),
            previous,
        )
    }

    #[test]
    fn all_with_databases_excludes_membership() {
        let json = r#"[{"username": "a", "password": "p", "perms": ["all"], "databases": ["x"]},
            {"username": "b", "password": "p", "perms": ["all", "remove"], "databases": []},
            {"username": "*", "perms": ["status", "ready", "join-read-only"]}]"#;
        let users = parse(&format!("\u{feff}{json}"), &Users::default()).expect("valid");
        let allowed = |grant: &Grant, database| {
            let all = Permission::ALL.into_iter();
            let allowed = all.filter(|it| grant.allows(*it, database));
            allowed.map(Permission::name).collect::<Vec<_>>().join(" ")
        };
        let [a, b] = ["a", "b"].map(|name| &users.get(name).expect("listed").grant);
        assert_eq!(allowed(a, "x"), "query execute backup load status ready ui");
        assert_eq!(allowed(a, "X"), "status ready ui");
        assert_eq!(allowed(a, "*"), "status ready ui");
        assert_eq!(allowed(b, "x"), "status ready ui remove");
        assert_eq!(allowed(&users.everyone, "x"), "status ready");
        assert!(!a.is_admin && !b.is_admin && users.get("*").is_none());
    }

    #[test]
    fn errors_name_the_location_and_no_password() {
        let user = |rest: &str| format!("[{{\"username\": \"a\",\n{rest}}}]");
        let costly = format!(r#""password": "$2b$31$777{}""#, ".".repeat(50));
        for (json, wanted) in [
            (String::new(), "line 1 column 0"),
            ("[\0]\0".to_owned(), "line 1: this is not UTF-8"),
            (r#"["a:777"]"#.to_owned(), "line 1 column 8"),
            (r#"[{"password": "777"}]"#.to_owned(), "line 1"),
            (
                r#"[{"username": "a:777"}]"#.to_owned(),
                "entry 1: the username",
            ),
            (
                r#"[{"username": "*", "password": "777"}]"#.to_owned(),
                "cannot have one",
            ),
            (user(r#""password": 777"#), "line 2"),
            (user(r#""password": "777"#), "line 2"),
            (user(r#""password": "777", "database": ["x"]"#), "line 2"),
            (user(r#""password": "777", "databases": null"#), "line 2"),
            (
                user(r#""password": "777", "perms": [], "perms": ["all"]"#),
                "line 2",
            ),
            (
                user(r#""password": "777", "perms": ["read"]"#),
                r#"entry 1 (user "a"): unknown permission "read""#,
            ),
            (user(r#""perms": ["all"]"#), "password is missing"),
            (user(r#""password": "$2b$10$777""#), "malformed"),
            (user(&costly), "cost is 31"),
            (user(r#""password": "$apr1$777""#), "only bcrypt"),
            (
                user(r#""password": "777"}, {"username": "a", "password": "777""#),
                r#"entry 2 (user "a")"#,
            ),
        ] {
            let error = parse(&json, &Users::default()).err().expect(&json);
            assert!(error.contains(wanted), "{json}: {error}");
            assert!(!error.contains("777"), "{error}");
        }
    }

    #[test]
    fn login_survives_reload_unless_password_changes() {
        let file = |password| format!(r#"[{{"username": "a", "password": "{password}"}}]"#);
        let first = parse(&file("one"), &Users::default()).expect("valid");
        let user = first.get("a").expect("listed");
        for (json, survives) in [
            (file("one"), true),
            (file("two"), false),
            ("[]".to_owned(), false),
        ] {
            let next = parse(&json, &first).expect("valid");
            assert_eq!(next.successor(user).is_some(), survives, "{json}");
        }
    }
}
