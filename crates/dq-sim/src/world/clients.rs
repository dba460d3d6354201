//! Running the client tasks: spawning, polling and executing their commands.

use super::*;
use crate::workload::admin::{self, Shape};
use crate::workload::pages::PageClient;
use crate::workload::{MAIN, SCRATCH};
use crate::workload::{interrupts, pipeline, receipts, sticky_client, transactions};

impl World {
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        &mut self,
        database: &'static str,
        timeout: u64,
        make: impl FnOnce(Client) -> F,
    ) {
        let index = self.tasks.len();
        self.shared.borrow_mut().response_counts.push(0);
        let client = Client {
            index,
            database,
            vfs: b"",
            port: Rc::new(RefCell::new(Port::new(self.rng.fork()))),
            shared: self.shared.clone(),
            timeout,
            sticky: false,
        };
        self.tasks.push(Task {
            future: Some(Box::pin(make(client.clone()))),
            client,
            link: None,
            alarm: Alarm::default(),
        });
        let at = self.now + self.rng.below(20 * MS);
        let alarm = &mut self.tasks[index].alarm;
        self.events.ask(alarm, at, Event::Wake(index));
    }

    pub(super) fn spawn_admin(&mut self) {
        let think = self.plan.think;
        let shape = if self.plan.roles {
            Shape::Managed {
                capped: self.plan.capped,
            }
        } else if self.plan.alone {
            Shape::Alone
        } else if self.plan.churn {
            Shape::Churning
        } else if self.plan.standbys {
            Shape::OneVoter
        } else {
            Shape::Voters
        };
        let early_log = self.plan.early_log;
        self.spawn(MAIN, 10 * SECOND, |client| async move {
            if early_log {
                admin::write_early_log(&client).await;
            }
            admin::admin(client, shape, think).await;
        });
        if self.plan.has_foreign_location {
            self.shared.borrow_mut().awaits_restore = true;
            self.spawn("early", 10 * SECOND, workload::guards::early_application);
        }
    }

    pub(super) fn spawn_workloads(&mut self) {
        let (clients, think) = (self.plan.clients, self.plan.think);
        let timeout = self.plan.election_ms * 10 * MS;
        let roles = self.plan.roles;
        for _ in 0..clients {
            self.spawn(MAIN, timeout, |c| workload::tokens(c, think));
            self.spawn(MAIN, timeout, |c| workload::keys(c, think));
            self.spawn(MAIN, timeout, |c| workload::lists(c, think));
            self.spawn(MAIN, timeout, |c| workload::registers(c, think));
        }
        for _ in 0..clients.min(2) {
            self.spawn(MAIN, timeout, |c| workload::follower_reads(c, think));
        }
        for _ in 0..self.plan.loyal {
            self.spawn(MAIN, timeout, |c| sticky_client::sticky(c, think));
        }
        if self.plan.slow_reading > 0 {
            self.spawn(MAIN, timeout, |c| workload::readers(c, think));
        }
        for _ in 0..self.plan.interrupts {
            self.spawn(MAIN, timeout, |c| interrupts::interrupts(c, think));
        }
        for number in 0..self.plan.pipelines {
            let database = [workload::SECOND, MAIN][number % 2];
            self.spawn(database, timeout, |c| pipeline::pipeline(c, think, roles));
        }
        for _ in 0..clients.min(2) {
            self.spawn(MAIN, timeout, |c| workload::bank(c, think));
            self.spawn(SCRATCH, timeout, |c| workload::scratch(c, think));
        }
        for _ in 0..self.plan.receipt_clients {
            self.spawn(MAIN, timeout, |c| receipts::receipts(c, think));
        }
        for _ in 0..self.plan.go_clients {
            self.spawn(MAIN, timeout, |c| workload::guards::go_tokens(c, think));
        }
        let early = self.plan.early_results;
        for _ in 0..self.plan.transaction_clients {
            self.spawn(MAIN, timeout, |c| transactions::run(c, think, early));
        }
        for number in 0..self.plan.polling_clients {
            self.spawn(MAIN, timeout, |c| workload::polls::run(c, number, think));
            // The other writers wait for a leader that is cut off, and would change nothing before it steps down.
            self.spawn(MAIN, 100 * MS, |c| workload::lists(c, 10 * think));
        }
        let plan = self.plan.clone();
        for number in 0..plan.page_clients {
            let database = [MAIN, SCRATCH, MAIN, workload::SECOND][number % 4];
            self.spawn(database, timeout, |c| PageClient::new(c, &plan).run());
        }
    }

    /// Records a version that a node has applied, and that page clients may therefore see.
    pub(super) fn record_applied(&self, database: &[u8], version: &Version) {
        if self.plan.page_clients > 0 {
            let pages = &mut self.shared.borrow_mut().pages;
            pages.record_applied(database, version);
        }
    }

    pub(super) fn tell(&mut self, client: usize, link: LinkId, incoming: Incoming) {
        if self.tasks[client].link != Some(link) {
            return;
        }
        if matches!(incoming, Incoming::Broken) {
            self.tasks[client].link = None;
        }
        self.tasks[client].client.port.borrow_mut().take(incoming);
        self.poll(client);
    }

    /// Handles a client's timer. The timer may belong to an earlier wait.
    pub(super) fn wake(&mut self, index: usize) {
        let Task { client, alarm, .. } = &mut self.tasks[index];
        self.events.fired(alarm);
        let until = client.port.borrow().until;
        if until <= self.now {
            self.poll(index)
        } else {
            self.events.set(alarm, until, Event::Wake(index))
        }
    }

    /// Polls a client until it waits.
    pub(super) fn poll(&mut self, index: usize) {
        let Some(mut future) = self.tasks[index].future.take() else {
            return;
        };
        let port = self.tasks[index].client.port.clone();
        port.borrow_mut().now = self.now;
        if self.plan.page_clients > 0 {
            // Most page clients run in the process of a node.
            let own = self.nodes.get(index % (self.nodes.len() + 1));
            let process = own.and_then(|node| node.process.as_ref());
            self.shared.borrow_mut().pages.own_node =
                process.and_then(|it| it.machine.driver().follower_state());
        }
        let context = &mut Context::from_waker(Waker::noop());
        if future.as_mut().poll(context).is_pending() {
            self.tasks[index].future = Some(future);
        } else {
            self.shared.borrow_mut().ended += 1;
            port.borrow_mut().commands.push(Command::Close);
        }
        let mut commands = std::mem::take(&mut port.borrow_mut().commands);
        for command in commands.drain(..) {
            self.command(index, command);
        }
        port.borrow_mut().commands = commands;
    }

    pub(super) fn command(&mut self, index: usize, command: Command) {
        match command {
            Command::WakeAt(at) => {
                let alarm = &mut self.tasks[index].alarm;
                self.events.ask(alarm, at, Event::Wake(index));
            }
            Command::Close => {
                if let Some(link) = self.tasks[index].link.take() {
                    self.hang_up(link, 0);
                }
            }
            Command::Send(bytes) => {
                if let Some(link) = self.tasks[index].link {
                    self.send(link, 0, Item::Bytes(bytes));
                }
            }
            Command::Delay(micros) => {
                let link = self.tasks[index]
                    .link
                    .and_then(|id| self.net.links.get_mut(id));
                if let Some((at, _)) = link.and_then(|link| link.lanes[0].items.back_mut()) {
                    *at += micros;
                }
            }
            Command::Connect(address) => {
                let site = self.site_of_client(index);
                let Some(there) = self.node_at(&address) else {
                    return;
                };
                let link = self.open_link(End::Client(index), site, there);
                self.tasks[index].link = Some(link);
                let up = self.is_reachable(site, there) && self.serves(there, index);
                let later = if up {
                    2 * self.delay()
                } else {
                    self.rng.between(1, 500) * MS
                };
                self.after(later, Event::ClientDialled(index, link, up));
            }
        }
    }

    pub(super) fn client_dialled(&mut self, client: usize, link: LinkId, up: bool) {
        if up {
            return self.tell(client, link, Incoming::Connected);
        }
        self.net.links.remove(link);
        self.tell(client, link, Incoming::Broken);
    }

    /// Returns a client's host index, which comes after the nodes and the guest.
    pub(crate) fn site_of_client(&self, index: usize) -> Site {
        self.plan.nodes + 1 + index
    }

    pub(crate) fn sites(&self) -> usize {
        self.plan.nodes + 1 + self.tasks.len()
    }
}
