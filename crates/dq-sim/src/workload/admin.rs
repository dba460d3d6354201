//! The admin client, which forms the cluster, changes its membership, and performs the final reads.

use dq_wire::{Request, Role};

use crate::client::{Client, Phase, Reply};
use crate::plan::MS;
use crate::workload::{SCHEMA, SECOND, read_all};

/// How the membership changes during the fault phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// All nodes vote.
    Voters,
    /// Only the first node votes, the others are standbys.
    OneVoter,
    /// Roles change constantly, through both valid and invalid requests.
    Churning,
    /// The cluster shrinks to one voter and grows again.
    Alone,
    /// The leader assigns the roles, and this many nodes are capped at standby.
    Managed { capped: usize },
}

/// Forms the cluster, changes its membership, restores it, and reads everything at the end.
pub(crate) async fn admin(client: Client, shape: Shape, think: u64) {
    restore(&client, shape).await;
    let second = client.with_database(SECOND);
    let is_restore = client.shared.borrow().awaits_restore;
    if is_restore {
        client.sleep(1000 * MS).await;
        client.shared.borrow_mut().awaits_restore = false;
    }
    for client in [&second, &client] {
        client.close();
        make_tables(client, is_restore).await;
    }
    client.shared.borrow_mut().formed = true;
    while client.phase() <= Phase::Chaos {
        match shape {
            Shape::Churning if client.ready().await => change_membership(&client).await,
            Shape::Alone if client.ready().await => shrink(&client).await,
            _ => replace(&client, shape).await,
        }
        client.think(10 * think).await;
    }
    restore(&client, shape).await;
    client.shared.borrow_mut().restored = true;
    while client.phase() != Phase::Verify {
        replace(&client, shape).await;
        client.sleep(10 * MS).await;
    }
    for client in [&client, &second] {
        client.close();
        while client.ready().await && read_all(client).await.is_err() {
            client.close();
            client.sleep(10 * MS).await;
        }
    }
    client.shared.borrow_mut().verified = true;
}

/// Writes more log than fits in one append message, while keeping the database small.
pub(crate) async fn write_early_log(client: &Client) {
    const WRITE: &str = "CREATE TABLE IF NOT EXISTS ballast (id INTEGER PRIMARY KEY, data); \
                         REPLACE INTO ballast VALUES (1, randomblob(200000))";
    let ballast = client.with_database("ballast");
    let mut left = 8;
    while left > 0 && ballast.ready().await {
        match ballast.exec(WRITE, &[]).await {
            Ok(_) => left -= 1,
            Err(_) => ballast.close(),
        }
    }
    ballast.close();
}

/// Creates the tables with one script. If that fails, for example by timing out, it falls back to one statement at a
/// time so that each attempt makes progress.
async fn make_tables(client: &Client, is_restore: bool) {
    let mut left: Vec<&str> = vec![SCHEMA];
    while let Some(sql) = left.first()
        && client.ready().await
    {
        let may_write = !is_restore || client.insert(dq_wire::restore::MARKER, &[]).await.is_ok();
        if may_write && client.exec(sql, &[]).await.is_ok() {
            left.remove(0);
        } else {
            client.close();
            left = left.iter().flat_map(|sql| sql.split(";\n")).collect();
        }
    }
}

/// Requests one change of the membership, valid or not.
async fn change_membership(client: &Client) {
    let count = client.shared.borrow().addresses.len() as u64;
    let node = client.below(count) + 1;
    let address = client.shared.borrow().addresses[node as usize - 1].clone();
    let request = match client.below(8) {
        0 => Request::Remove { id: node },
        1 => Request::Add {
            id: node,
            address: address.as_bytes(),
        },
        2 => Request::Transfer { id: node },
        3 => Request::Assign { id: node, role: 1 },
        4 => Request::Assign { id: node, role: 2 },
        _ => Request::Assign { id: node, role: 0 },
    };
    // Any result is fine here: the invariants are checked elsewhere.
    let reply = client.call(&request).await;
    if reply.is_err_and(|failure| failure.is_unknown()) {
        client.close();
    }
}

/// Demotes all voters but one, possibly including the leader, and then promotes them again.
async fn shrink(client: &Client) {
    let count = client.shared.borrow().addresses.len() as u64;
    let kept = client.below(count) + 1;
    let mut attempts_left = 4 * count;
    for (role, keeps) in [(1 + client.below(2), true), (0, false)] {
        while client.phase() == Phase::Chaos && attempts_left > 0 && client.ready().await {
            attempts_left -= 1;
            let Ok(Reply::Members(members)) = client.call(&Request::Cluster { format: 1 }).await
            else {
                client.close();
                continue;
            };
            let votes = |role: Role| role == Role::Voter;
            let other = members
                .iter()
                .find(|(id, role)| votes(*role) == keeps && !(keeps && *id == kept));
            let Some((id, _)) = other else { break };
            let assign = Request::Assign { id: *id, role };
            if client.call(&assign).await.is_err() {
                client.close();
                client.sleep(5 * MS).await;
            }
        }
    }
}

/// Removes a replaced member and adds its successor.
async fn replace(client: &Client, shape: Shape) {
    if client.shared.borrow().needs_reconfiguration {
        restore(client, shape).await;
    }
}

/// Gives every node its role, and removes former members, however long it takes.
async fn restore(client: &Client, shape: Shape) {
    let wanted = |position: usize| match shape {
        Shape::OneVoter if position > 0 => Some(Role::Standby),
        Shape::Managed { .. } => None,
        _ => Some(Role::Voter),
    };
    while client.ready().await {
        let Ok(Reply::Members(members)) = client.call(&Request::Cluster { format: 1 }).await else {
            client.close();
            continue;
        };
        let (addresses, ids) = {
            let shared = client.shared.borrow();
            (shared.addresses.clone(), shared.ids.clone())
        };
        let is_outside = |id: &u64| client.shared.borrow().outside.contains(id);
        let is_left_out = |id: &u64| client.shared.borrow().left_out.contains(id);
        let role = |id: u64| members.iter().find(|m| m.0 == id).map(|m| m.1);
        let voters = members.iter().filter(|member| member.1 == Role::Voter);
        let voters = voters.count();
        // A member may start with an empty directory only after it was added explicitly, which guarantees that its
        // predecessor was removed.
        let former = members.iter().map(|member| member.0);
        let mut former = former.filter(|id| !ids.contains(id) || is_outside(id));
        let mut positions = ids.iter().enumerate();
        let request = if let Some(id) = former.next() {
            Request::Remove { id }
        } else if let Some((position, id)) =
            positions.find(|(position, id)| match (role(**id), wanted(*position)) {
                (Some(role), Some(wanted)) => role != wanted,
                (role, _) => role.is_none() && !is_left_out(id),
            })
        {
            match role(*id) {
                None => Request::Add {
                    id: *id,
                    address: addresses[position].as_bytes(),
                },
                Some(_) => Request::Assign {
                    id: *id,
                    role: u64::from(wanted(position) == Some(Role::Standby)),
                },
            }
        } else if matches!(shape, Shape::Managed { capped } if ids.len() - capped >= 3)
            && voters < 3
        {
            client.sleep(100 * MS).await;
            continue;
        } else {
            client.shared.borrow_mut().needs_reconfiguration = false;
            return;
        };
        match (client.call(&request).await, &request) {
            (Ok(_), Request::Add { id, .. }) => {
                client.shared.borrow_mut().outside.remove(id);
            }
            (Ok(_), _) => {}
            (Err(_), _) => {
                client.close();
                client.sleep(20 * MS).await;
            }
        }
    }
}
