//! The health check that the probes of a pod run.

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::free_address;
use dq_blackbox::testutil::{self, TIMEOUT, wait_for};

#[test]
fn health_uses_the_bind_address_only_for_its_own_node() {
    let server = testutil::single(&[]);
    let (up, down) = (server.address(), &*free_address().expect("a free port"));
    let health = |address: &str, bind: &str| {
        let mut command = dq_server(["health"]);
        command.env("DQ_ADDRESS", address).env("DQ_BIND", bind);
        command
    };
    wait_for(TIMEOUT, "the bind address", || health(down, up).outcome().0);
    wait_for(TIMEOUT, "the advertised address", || {
        health(up, down).outcome().0
    });
    health(down, down).fails_with(down);
    health(up, up).args(["--address", down]).fails_with(down);

    // As for `run`, the environment overrides the configuration file.
    let file = tempfile::NamedTempFile::new().expect("a file");
    let configured = || {
        let mut command = dq_server(["health"]);
        command.env("DQ_CONFIG", file.path());
        command
    };
    configured().fails_with("sets no address");
    std::fs::write(&file, format!("address = '{down}'\nbind = '{up}'\n")).expect("written");
    wait_for(TIMEOUT, "the file", || configured().outcome().0);
    wait_for(TIMEOUT, "the file's bind address", || {
        configured().env("DQ_ADDRESS", down).outcome().0
    });
    configured().env("DQ_BIND", down).fails_with(down);
}
