//! Asks the leader to give this node's vote to a standby, over the client protocol.

use std::io;
use std::time::Duration;

use dq_wire::{Request, Response};

use super::probe;
use crate::error::NOT_LEADER;
use crate::io::mailbox::Mailbox;
use crate::io::net::dial::Connector;
use crate::io::sys::threads;
use crate::node::Input;
use crate::node::raft::handover::HANDOVER_MS;

/// Sends the request on a thread of its own. The result arrives as mail.
pub(super) fn start(connector: Connector, mailbox: &Mailbox, address: String, id: u64, term: u64) {
    let results = mailbox.clone();
    let work = move || {
        let is_final = ask(&connector, &address, id, term).unwrap_or_else(|error| {
            log::debug!("node {id}: cannot ask {address} to take over its vote: {error}");
            false
        });
        results.report(Input::HandoverAnswered(term, is_final));
    };
    if threads::spawn("dq-handover", mailbox, work).is_err() {
        mailbox.report(Input::HandoverAnswered(term, true));
    }
}

/// Returns whether the response is final, as is that of a leader that does not know the request.
fn ask(connector: &Connector, address: &str, id: u64, term: u64) -> io::Result<bool> {
    let mut link = connector.open_as_client(address, Duration::from_millis(HANDOVER_MS))?;
    let mut is_final = true;
    probe::exchange(&mut link, &[Request::Handover { id, term }], |response| {
        is_final = !matches!(response, Response::Failure { code, .. } if code == NOT_LEADER.code);
        Ok(())
    })?;
    Ok(is_final)
}
