//! Runs the commands of a case, and compares or records the responses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dq_wire::header::response_type::{RESULT, ROWS};

use super::nodes::Nodes;
use super::response::{show, show_files, show_sizes};
use super::text::{abbreviate, expand, hex, unquote, words};
use super::{Case, Connection, Result, covers};
use crate::servers::Kind;
use crate::testutil::TIMEOUT;
use crate::wire::Frame;

/// Runs cases one after another. Those without a `nodes` command share one node, each with a database of its own.
#[derive(Debug)]
pub struct Runner<'a> {
    kind: Kind,
    /// The name of these servers in cases.
    server: &'a str,
    /// Whether to record responses instead of comparing them.
    rewrite: bool,
    shared: Option<Nodes>,
}

impl<'a> Runner<'a> {
    pub fn new(kind: Kind, server: &'a str, rewrite: bool) -> Runner<'a> {
        let shared = None;
        Runner {
            kind,
            server,
            rewrite,
            shared,
        }
    }

    /// Runs a case, and returns the reason if it is skipped.
    ///
    /// # Errors
    /// A response is not the recorded one, a command is wrong, or a node has died.
    pub fn run(&mut self, case: &mut Case) -> Result<Option<String>> {
        let is_cluster = case.blocks[0].commands.contains("\nnodes cluster");
        match self.run_once(case) {
            // On a busy machine the leader of a cluster of C dqlite may step down within a case.
            Err(_) if self.kind == Kind::C && is_cluster => self.run_once(case),
            result => result,
        }
    }

    fn run_once(&mut self, case: &mut Case) -> Result<Option<String>> {
        let mut shared = self.shared.take();
        shared.take_if(|nodes| {
            nodes.servers["L"]
                .probe_leader()
                .unwrap_or_default()
                .is_empty()
        });
        let mut play = Play {
            shared: shared.map_or_else(|| Nodes::start(self.kind, self.server, &[]), Ok)?,
            runner: self,
            own: None,
            database: format!("case-{}", case.id),
            connections: BTreeMap::new(),
            skipped: None,
        };
        match (play.blocks(case), play.nodes().check_alive()) {
            (Err(error), Err(death)) => return Err(format!("{error}\n{death}").into()),
            (played, alive) => played.and(alive)?,
        }
        let Play {
            shared, skipped, ..
        } = play;
        self.shared = Some(shared);
        Ok(skipped)
    }
}

/// A running case.
struct Play<'a> {
    runner: &'a Runner<'a>,
    shared: Nodes,
    own: Option<Nodes>,
    database: String,
    /// By their prefix, such as `B: `.
    connections: BTreeMap<String, Connection>,
    skipped: Option<String>,
}

impl Play<'_> {
    fn blocks(&mut self, case: &mut Case) -> Result<()> {
        let server = self.runner.server;
        for block in &mut case.blocks {
            let (location, recorded) = (&block.location, block.response(server));
            let repeats = block.commands.starts_with("eventually\n");
            let deadline = Instant::now() + TIMEOUT;
            let response = loop {
                let response = self.commands(&block.commands);
                let response = response.map_err(|error| format!("{location}: {error}"))?;
                if response == recorded || !repeats || Instant::now() > deadline {
                    break response;
                }
                std::thread::sleep(Duration::from_millis(10));
            };
            if self.skipped.is_some() {
                break;
            } else if self.runner.rewrite {
                block.record(server, response);
            } else if response != recorded {
                let both = format!("---- recorded\n{recorded}\n---- {server}\n{response:.4000}");
                return Err(format!("{location}:\n{}\n{both}", block.commands).into());
            }
        }
        Ok(())
    }

    /// Runs the commands of a block, and returns the lines of their responses.
    fn commands(&mut self, commands: &str) -> Result<String> {
        let mut lines = Vec::new();
        for line in commands.lines().filter(|line| !line.starts_with('#')) {
            let has_prefix = line.get(1..3) == Some(": ");
            let (prefix, command) = line.split_at(if has_prefix { 3 } else { 0 });
            let mut names = vec![("$db".to_owned(), self.database.clone())];
            let nodes = self.nodes();
            for letter in nodes.servers.keys() {
                names.push((format!("${letter}"), nodes.address(letter)?.to_owned()));
            }
            let responses = expand(command, &names).and_then(|full| self.command(prefix, &full));
            for response in responses.map_err(|error| format!("{line}: {error}"))? {
                lines.push(format!("{prefix}{}", abbreviate(&response, &names)));
            }
            if self.skipped.is_some() {
                break;
            }
        }
        Ok(lines.join("\n"))
    }

    /// Runs a command on the connection with this prefix.
    fn command(&mut self, prefix: &str, command: &str) -> Result<Vec<String>> {
        let Runner { kind, server, .. } = *self.runner;
        match words(command)[..] {
            ["case", ..] | ["eventually"] => {}
            ["skip", name, why] => self.skipped = covers(name, server).then(|| why.to_owned()),
            ["nodes", ref settings @ ..] => self.own = Some(Nodes::start(kind, server, settings)?),
            // Other cases leave the shared node in the middle of a result. C dqlite 1.18.7 never ends a query whose rows it
            // fails to send, and then aborts at its stop, because the query's connection is still open (`db->leaders == 0`).
            ["stop", _] if self.own.is_none() => {
                return Err("a case that stops a node needs a `nodes` command".into());
            }
            [
                verb @ ("stop" | "start" | "pause" | "resume" | "leader"),
                node,
            ] => {
                self.nodes().command(verb, node)?;
            }
            [verb @ ("connect" | "open"), ref node @ ..] if node.len() < 2 => {
                let address = self.nodes().address(node.first().unwrap_or(&"L"))?;
                let connection = Connection::open(address, TIMEOUT)?;
                self.connections.insert(prefix.to_owned(), connection);
                if verb == "open" {
                    let open = format!("OPEN \"{}\" 0 \"volatile\"", self.database);
                    let mut response = self.command(prefix, &open)?;
                    response.retain(|line| line != "DB 0");
                    return Ok(response);
                }
            }
            ["dial"] => {
                let connection = Connection::bare(self.nodes().address("L")?, TIMEOUT)?;
                self.connections.insert(prefix.to_owned(), connection);
            }
            ["close"] => drop(
                self.connections
                    .remove(prefix)
                    .ok_or("no such connection")?,
            ),
            ["crowd", count] => return crowd(self.nodes().address("L")?, count.parse()?),
            ref words => {
                let busy_timeout = self.nodes().busy_timeout;
                let connection = self.connections.get_mut(prefix);
                return talk(connection.ok_or("no such connection")?, words, busy_timeout);
            }
        }
        Ok(Vec::new())
    }

    fn nodes(&mut self) -> &mut Nodes {
        self.own.as_mut().unwrap_or(&mut self.shared)
    }
}

/// Runs a command that writes to a connection or reads from it.
fn talk(to: &mut Connection, words: &[&str], busy_timeout: Duration) -> Result<Vec<String>> {
    let mut parts = words.splitn(2, |word| *word == "|");
    let (command, view) = (parts.next().unwrap_or(&[]), parts.next().unwrap_or(&[]));
    let began = Instant::now();
    // `None` means that the connection was closed.
    let mut frames: Vec<Option<Frame>> = Vec::new();
    match command {
        ["bytewise"] => to.write_size = 1,
        ["shutdown"] => to.shutdown()?,
        ["queue", request @ ..] => to.queue(&request.join(" "))?,
        ["send", request @ ..] => to.queue(&request.join(" ")).map(|()| to.flush())?,
        ["do", rest @ ..] => {
            let response = to.ask(&format!("EXEC_SQL {}", rest.join(" ")))?.into_iter();
            frames.extend(
                response
                    .filter(|frame| frame.header.kind != RESULT)
                    .map(Some),
            );
        }
        ["read"] => frames.push(to.read()?),
        ["drain"] => {
            let mut frame = to.read()?;
            while frame
                .as_ref()
                .is_some_and(|frame| frame.header.kind == ROWS)
            {
                frame = to.read()?;
            }
            // SQLITE_INTERRUPT is the only failure that may end interrupted rows.
            let is_cut = frame
                .iter()
                .any(|frame| show(frame).starts_with("FAILURE 9 "));
            frames.push(if is_cut { to.read()? } else { frame });
        }
        request => {
            to.queue(&request.join(" "))?;
            while frames
                .last()
                .is_none_or(|last| last.iter().any(Frame::is_part))
            {
                frames.push(to.read()?);
            }
        }
    }
    // Timers of servers count whole milliseconds, rounded down.
    let has_waited = began.elapsed() + Duration::from_millis(2) >= busy_timeout;
    let line = |frame: Option<Frame>| match (frame, view) {
        (None, _) => Ok("CLOSE".to_owned()),
        (Some(frame), []) => Ok(show(&frame)),
        (Some(frame), ["hex"]) => Ok(hex(&frame.to_bytes())),
        (Some(frame), ["type"]) => Ok(show(&frame).split(' ').take(1).collect()),
        (Some(frame), ["sizes"]) => show_sizes(&frame),
        (Some(frame), ["sqlite3", sql]) => show_files(&frame, str::from_utf8(&unquote(sql)?)?),
        (Some(frame), ["waits"]) if has_waited => Ok(show(&frame)),
        (Some(frame), ["waits"]) => Err(format!("too early: {}", show(&frame)).into()),
        _ => Err("no such view".into()),
    };
    frames.into_iter().map(line).collect()
}

/// Opens many connections, then sends LEADER on each. Returns the responses without consecutive duplicates.
fn crowd(address: &str, count: usize) -> Result<Vec<String>> {
    let connect = |_| Ok(Connection::open(address, TIMEOUT)?);
    let mut crowd: Vec<_> = (0..count).map(connect).collect::<Result<_>>()?;
    for connection in &mut crowd {
        connection.queue("LEADER")?;
        connection.flush();
    }
    let response = |connection: &mut Connection| Ok(show(&connection.response()?[0]));
    let mut responses: Vec<_> = crowd.iter_mut().map(response).collect::<Result<_>>()?;
    responses.dedup();
    Ok(responses)
}
