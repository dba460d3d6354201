//! go-dqlite with default settings, in programs whose authors have read no warning.

mod failures;
mod leaders;
mod migrations;
mod values;

use dq_blackbox::go_caller::{CLIENTS, Caller};
use dq_blackbox::servers::{Kind, Options, Server, c_library};
use dq_blackbox::testutil;
use dq_client::Pool;

fn caller<'s>(client: &str, servers: impl IntoIterator<Item = &'s Server>) -> Caller {
    Caller::start(env!("CARGO_TARGET_TMPDIR"), client, servers)
}

/// Runs a test on a new node with each release of go-dqlite, directly and through a proxy. The pool is a second client.
fn on_each_route(test: impl Fn(&mut Caller, &Pool)) {
    for (client, has_proxy) in CLIENTS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        println!("{client}, proxy: {has_proxy}");
        let node = testutil::single(&[]);
        let proxy = has_proxy.then(|| testutil::proxy([&node]));
        let mut go = caller(client, [proxy.as_ref().unwrap_or(&node)]);
        test(&mut go, &testutil::pool([&node], "app"));
    }
}

/// Returns the options with which a node of [`Kind::C`] runs dq's C library.
fn library() -> Options {
    Options {
        environment: vec![("DQLITE_LIB".into(), c_library().into())],
        ..Options::default()
    }
}

/// Runs a test on a node of the C library.
fn on_library(test: impl Fn(&mut Caller, &Pool)) {
    println!("the C library");
    let node = testutil::start(Kind::C, library());
    test(
        &mut caller(CLIENTS[0], [&node]),
        &testutil::pool([&node], "app"),
    );
}
