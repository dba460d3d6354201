//! A synthetic Kubernetes cluster at rest: nine lease renewals of 500 bytes to one status update of 4 KB.
//!
//! In SQL, each revision is a new row that also holds the previous value, as with kine. Old revisions are compacted.

use std::io;

use dq_blackbox::rng::Rng;

use super::store::{Client, execute, put};

/// The objects with the lowest numbers are leases, and the others are pods.
const LEASES: u64 = 30;

/// The number of pods whose status changes.
const ACTIVE_PODS: u64 = 200;

const WRITES_PER_COMPACTION: u64 = 1000;

const SCHEMA: [&str; 3] = [
    "CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, deleted INT, prev INT, value BLOB, old BLOB)",
    "CREATE UNIQUE INDEX kine_name ON kine (name, id DESC, deleted)",
    "CREATE UNIQUE INDEX kine_prev ON kine (prev, name)",
];
const CREATE: &str = "INSERT INTO kine VALUES (NULL, ?, 0, 0, ?, NULL)";
const UPDATE: &str = "INSERT INTO kine SELECT NULL, name, 0, id, ?, value FROM kine WHERE name = ? ORDER BY id DESC LIMIT 1";
const COMPACT: &str = "DELETE FROM kine WHERE id IN (SELECT prev FROM kine WHERE prev > 0)";

/// Creates the leases and pods.
pub(super) fn fill(client: &mut Client, pods: u64) -> io::Result<()> {
    if let Client::Sql(pool) = client {
        SCHEMA.iter().try_for_each(|sql| execute(pool, sql, ()))?;
    }
    let mut random = Rng::new(0);
    (0..LEASES + pods).try_for_each(|object| {
        let (name, value) = revision(object, &mut random);
        match client {
            Client::Sql(pool) => execute(pool, CREATE, (name, value)),
            Client::Etcd(connection) => put(connection, &name, &value).map(drop),
        }
    })
}

/// Makes the write with this serial number.
pub(super) fn write(client: &mut Client, number: u64, pods: u64) -> io::Result<()> {
    let mut random = Rng::new(number);
    let object = if random.percent(90) {
        random.below(LEASES)
    } else {
        LEASES + random.below(pods.min(ACTIVE_PODS))
    };
    let (name, value) = revision(object, &mut random);
    let compacts = (number + 1).is_multiple_of(WRITES_PER_COMPACTION);
    match client {
        Client::Sql(pool) => {
            execute(pool, UPDATE, (value, name))?;
            if compacts {
                execute(pool, COMPACT, ())?;
            }
        }
        Client::Etcd(connection) => {
            let revision = put(connection, &name, &value)?;
            if compacts {
                connection.post(
                    "/v3/kv/compaction",
                    &format!(r#"{{"revision":{revision}}}"#),
                )?;
            }
        }
    }
    Ok(())
}

/// Returns an object's name and its next value, in which only a timestamp's worth of bytes is new.
fn revision(object: u64, random: &mut Rng) -> (String, Vec<u8>) {
    let (kind, fields) = if object < LEASES {
        ("leases/kube-node-lease", 3)
    } else {
        ("pods/default", 25)
    };
    let mut fixed = Rng::new(object);
    let name = format!("/registry/{kind}/{:016x}", fixed.word());
    let mut value = random.bytes(12);
    for _ in 0..fields {
        let (high, low) = (fixed.word(), fixed.word());
        let field = format!(
            r#"{{"apiVersion":"v1","kind":"Node","manager":"kubelet","operation":"Update","type":"Ready","status":"True","controller":true,"uid":"{high:016x}{low:016x}"}}"#
        );
        value.extend(field.bytes());
    }
    (name, value)
}
