//! The commands that build and install, each list in a fresh copy of this machine. What they compile stays in `target`.

use std::sync::{Mutex, PoisonError};

use dq_blackbox::or_return;

use crate::machine::Machine;
use crate::pages::{CLIENTS, EMBEDDING, README, program};
use crate::steps::{Step, aside, documented};

pub(crate) const ALL: &[&[Step]] = &[
    TARBALL,
    INSTALL,
    STATIC,
    CRATES,
    SERVICE,
    LIBRARY,
    SYSTEM_SQLITE,
];

/// The end of a command that keeps running until the copy exits.
const IN_BACKGROUND: &str = ">/tmp/background.log 2>&1 &";

fn follow(steps: &[Step]) {
    // Different builds have the same names in `target`.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let machine = or_return!(Machine::boot());
    let crate_readme = include_str!("../../../crates/dq-server/README.md");
    let library_readme = include_str!("../../../crates/dq-capi/README.md");
    let programs = [
        ("NODE_IN_RUST", program(crate_readme, "rust")),
        ("RUSQLITE_IN_RUST", program(README, "rust")),
        ("RUSQLITE_DEPENDENCIES", program(README, "toml")),
        ("CLUSTER_IN_RUST", program(EMBEDDING, "rust")),
        ("CLIENT_IN_RUST", program(CLIENTS, "rust")),
        ("CLIENT_IN_PYTHON", program(CLIENTS, "python")),
        ("NODE_IN_C", program(library_readme, "c")),
    ];
    for step in steps {
        step.run(machine.shell(step.is_online).envs(programs));
    }
}

const RELEASE: Step = documented("scripts/release")
    .before("rm -rf target/dist;")
    .prints("needs glibc 2.34")
    .online();

const TARBALL: &[Step] = &[
    RELEASE,
    documented("mkdir -p /opt/dq"),
    documented("tar -xzf dq-*-linux.tar.gz -C /opt/dq --strip-components=1")
        .before("cd target/dist;"),
    documented("ln -sf /opt/dq/bin/dq-server /usr/bin/dq-server"),
    aside("dq-server run --address 127.0.0.1:9001 --dir /tmp/dq-1").after(IN_BACKGROUND),
    aside("dq-server status --server 127.0.0.1:9001 --wait 60"),
    aside("dq-server proxy --listen 127.0.0.1:9010 --server 127.0.0.1:9001").after(IN_BACKGROUND),
    aside("${DQ_PYTHON:-python3.15} -m venv /opt/python"),
    documented("pip install dqlite-client")
        .before(". /opt/python/bin/activate;")
        .online(),
    aside(r#"/opt/python/bin/python -c "$CLIENT_IN_PYTHON""#).prints("from Python"),
];

#[test]
#[ignore = "compiles for minutes"]
fn the_tarball_serves_the_installed_python_client() {
    follow(TARBALL);
}

const STATIC: &[Step] = &[
    documented("rustup target add x86_64-unknown-linux-musl").online(),
    documented("cargo build --release -p dq-program --target x86_64-unknown-linux-musl").online(),
    documented("scripts/build-capi --target x86_64-unknown-linux-musl").online(),
    // A system without any library.
    aside("mkdir /opt/bare; cp target/x86_64-unknown-linux-musl/release/dq-server /opt/bare"),
    aside("chroot /opt/bare /dq-server run --address 10.0.0.1:9000 --dir /data --insecure")
        .after(IN_BACKGROUND),
    aside("chroot /opt/bare /dq-server sql --server 10.0.0.1:9000 --database app")
        .after("'CREATE TABLE t (a); INSERT INTO t VALUES (6); SELECT a * 7 FROM t'")
        .prints("42"),
];

#[test]
#[ignore = "compiles for minutes"]
#[cfg(target_arch = "x86_64")]
fn the_static_program_runs_without_libraries() {
    follow(STATIC);
}

/// The beginning of a command in one of the reader's own projects.
const IN_FIRST: &str = "export CARGO_TARGET_DIR=$PWD/target/reader; cd /opt/first;";
const IN_NODE: &str = "export CARGO_TARGET_DIR=$PWD/target/reader; cd /opt/node;";
const IN_CLIENT: &str = "export CARGO_TARGET_DIR=$PWD/target/reader; cd /opt/client;";

/// The last commit of this repository stands in for the reader's clone.
const CLONE_URL: &[(&str, &str)] = &[("URL", "file:///opt/dq")];

const CLONE: Step = aside(
    "git init /opt/dq; git archive HEAD | tar -x -C /opt/dq; cd /opt/dq; git add .; \
     git -c user.name=dq -c user.email=dq@localhost commit -m dq",
);

/// Succeeds if the installed binary has the parameter limit that the manual promises.
const HAS_THE_HIGH_LIMIT: Step = aside(
    r#"/opt/installed/bin/dq-server run --address 127.0.0.1:9001 --dir /tmp/dq-1 >/tmp/background.log 2>&1 &
    /opt/installed/bin/dq-server sql --server 127.0.0.1:9001 --database app "PRAGMA compile_options"
    kill $!; wait"#,
)
.prints("MAX_VARIABLE_NUMBER=250000");

const INSTALL: &[Step] = &[
    CLONE,
    documented("cargo install --locked --path crates/dq-program")
        .after("--root /opt/installed")
        .online(),
    HAS_THE_HIGH_LIMIT,
    aside("SQLITE_MAX_VARIABLE_NUMBER=250000 cargo install --locked --git URL dq-program")
        .with(CLONE_URL)
        .before("export CARGO_TARGET_DIR=$PWD/target/reader; cd /opt;")
        .after("--root /opt/installed --force")
        .online(),
    HAS_THE_HIGH_LIMIT,
];

#[test]
#[ignore = "compiles for minutes"]
fn installed_binaries_have_the_same_parameter_limit() {
    follow(INSTALL);
}

const CRATES: &[Step] = &[
    CLONE,
    aside(r#"cargo new /opt/first; printf %s "$RUSQLITE_IN_RUST" >/opt/first/src/main.rs"#),
    // A new manifest ends with the heading of the dependencies.
    aside(r#"printf %s "$RUSQLITE_DEPENDENCIES" | sed '1d; s,URL,file:///opt/dq,' >>Cargo.toml"#)
        .before(IN_FIRST),
    aside("cargo run")
        .before(IN_FIRST)
        .prints("notes: 1")
        .online(),
    aside(r#"cargo new /opt/node; printf %s "$NODE_IN_RUST" >/opt/node/src/main.rs"#),
    documented("cargo add --git URL dq-server --features tokio")
        .with(CLONE_URL)
        .before(IN_NODE)
        .online(),
    documented("cargo add tokio --features macros,rt-multi-thread,signal")
        .before(IN_NODE)
        .online(),
    documented("cargo add log").before(IN_NODE).online(),
    aside("cargo run")
        .before(IN_NODE)
        .prints(r#"[(1, "hello")]"#)
        .online(),
    documented("cargo doc --open")
        .before("export CARGO_TARGET_DIR=$PWD/target/reader BROWSER=true; cd /opt/node;")
        .online(),
    aside(r#"printf %s "$CLUSTER_IN_RUST" >src/main.rs"#).before(IN_NODE),
    aside("cargo build; sed -i '/.peers(/d' src/main.rs; cargo build")
        .before(IN_NODE)
        .online(),
    aside("DQ_INSECURE=true target/reader/debug/node").after(IN_BACKGROUND),
    aside(r#"timeout 60 sh -c 'until grep "Ok(..first" /tmp/background.log; do sleep 0.1; done'"#),
    aside(r#"cargo new /opt/client; printf %s "$CLIENT_IN_RUST" >/opt/client/src/main.rs"#),
    documented("cargo add --git URL dq-client")
        .with(CLONE_URL)
        .before(IN_CLIENT)
        .online(),
    aside("cargo build").before(IN_CLIENT).online(),
    aside("DQ_SERVER=10.0.0.1:9000 target/reader/debug/client").prints("from Rust"),
];

#[test]
#[ignore = "compiles for minutes"]
fn the_added_crates_are_enough_for_the_programs_in_rust() {
    follow(CRATES);
}

/// Fails unless the service runs, and has the row that was written first.
const HAS_ITS_ROW: Step = aside("dq-server sql --database app 'SELECT * FROM t'").prints("kept");

const SERVICE: &[Step] = &[
    RELEASE,
    documented("apt install ./dq-server_*.deb").before("cd target/dist; yes |"),
    // The reader sets the address.
    aside(r#"printf '#!/bin/sh\nsed -i s/^#address/address/ "$1"' >/usr/local/bin/editor; chmod +x /usr/local/bin/editor"#),
    documented("editor /etc/dq/dq-server.toml"),
    documented("systemctl enable --now dq-server"),
    aside("dq-server status --wait 60").prints("10.0.0.1:9000"),
    aside(r#"dq-server sql --database app "CREATE TABLE t (a); INSERT INTO t VALUES ('kept')""#),
    aside("stat -c %U /var/lib/dq/metadata1").prints("dq"),
    aside("systemctl kill --signal KILL dq-server"),
    HAS_ITS_ROW,
    aside(r#"printf '#!/bin/sh\nprintf "%%s\\n" DQ_SERVER=10.0.0.1:9000 DQ_SECRET_FILE=/etc/dq/secret >"$1"' >/usr/local/bin/editor"#),
    documented("editor /etc/default/dq-proxy"),
    documented("systemctl enable --now dq-proxy"),
    aside("dq-server sql --server 127.0.0.1:9010 --database app 'SELECT * FROM t'").prints("kept"),
    // An upgrade restarts the node.
    aside(r#"test "$before" != "$(systemctl show -P MainPID dq-server)""#)
        .before("before=$(systemctl show -P MainPID dq-server); apt reinstall -y ./target/dist/dq-server_*.deb;"),
    HAS_ITS_ROW,
    // TLS and backups, with a key and a directory that its user owns.
    aside("cd /etc/dq; dq-server cert ca; dq-server cert node node 10.0.0.1; chown dq node.key"),
    aside("install -d -o dq /mnt/backup; sed -i -E 's/^#(tls|backup)-/\\1-/; /^secret-file/d' /etc/dq/dq-server.toml"),
    aside("systemctl restart dq-server"),
    HAS_ITS_ROW,
    aside("timeout 60 sh -c 'until ls /mnt/backup/*Z/app*; do sleep 0.1; done'"),
    aside("apt remove -y dq-server; test -e /var/lib/dq/metadata1; ! systemctl is-active dq-server dq-proxy"),
];

#[test]
#[ignore = "compiles for minutes"]
fn the_package_runs_as_a_service_of_systemd() {
    follow(SERVICE);
}

const LIBRARY: &[Step] = &[
    documented("scripts/build-capi")
        .before("rm -rf target/capi;")
        .online(),
    documented("ldd $(which dqlite-demo)")
        .before("LD_LIBRARY_PATH=$PWD/target/capi/lib")
        .prints("/target/capi/lib/libdqlite.so.0"),
    documented(
        "LD_LIBRARY_PATH=$PWD/target/capi/lib dqlite-demo --db 127.0.0.1:9001 --api 127.0.0.1:8001",
    )
    .after(">/tmp/background.log 2>&1 & echo $! >/tmp/demo"),
    aside(
        "curl --retry 60 --retry-delay 1 --retry-connrefused -X PUT -d kept http://127.0.0.1:8001/key",
    ),
    aside("curl http://127.0.0.1:8001/key").prints("kept"),
    aside("kill $(cat /tmp/demo); tail -f /dev/null --pid $(cat /tmp/demo)"),
    RELEASE,
    documented("apt install ./libcowsql0-dq_*.deb").before("cd target/dist; yes |"),
    aside("dpkg -S /usr/lib/*/libcowsql.so.0").prints("libcowsql0-dq:"),
    documented("apt install ./libdqlite0-dq_*.deb").before("cd target/dist; yes |"),
    aside("dpkg -S /usr/lib/*/libdqlite.so.0").prints("libdqlite0-dq:"),
    documented("apt install ./libdqlite1-dq_*.deb").before("cd target/dist; yes |"),
    aside("dpkg -S /usr/lib/*/libdqlite.so.1").prints("libdqlite1-dq:"),
    aside("apt install -y ./target/dist/libdqlite-dev-dq_*.deb"),
    aside("pkg-config --cflags --libs dqlite")
        .before(r#"printf %s "$NODE_IN_C" | gcc -o /opt/node -x c - $("#)
        .after(")"),
    aside("mkdir -p /tmp/dq-c; echo | /opt/node").prints("serving"),
    // Back to C dqlite, with the directory that dq has written.
    documented("apt install libdqlite0")
        .before("apt update; yes |")
        .online(),
    aside("dpkg -S /usr/lib/*/libdqlite.so.0").prints("libdqlite0:"),
    aside("dqlite-demo --db 127.0.0.1:9001 --api 127.0.0.1:8001").after(IN_BACKGROUND),
    aside("curl --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:8001/key")
        .prints("kept"),
];

#[test]
#[ignore = "compiles for minutes"]
fn c_library_replaces_debians_and_can_be_removed() {
    follow(LIBRARY);
}

const SYSTEM_SQLITE: &[Step] = &[
    documented("scripts/build-capi --system-sqlite").online(),
    aside("ldd target/capi/lib/libdqlite.so.0").prints("libsqlite3.so.0"),
    documented("scripts/build-deb --system-sqlite")
        .before("rm -rf target/deb;")
        .online(),
    aside("dpkg-deb --field target/deb/libdqlite0-dq_*.deb Depends").prints("libsqlite3-0"),
];

#[test]
#[ignore = "compiles for minutes"]
fn the_c_library_can_be_built_on_the_systems_sqlite() {
    follow(SYSTEM_SQLITE);
}
