//! Clients that rely on a node's guards.

use crate::checks::history::Outcome;
use crate::client::{Client, Failure};
use crate::plan::MS;
use crate::workload::INSERT_TOKEN;

/// An application that takes an empty cluster for a new installation. It must get in only once the restore has begun.
pub(crate) async fn early_application(client: Client) {
    while client.should_continue() && client.ready().await {
        let written = client
            .exec("CREATE TABLE IF NOT EXISTS t (a); DELETE FROM t", &[])
            .await;
        match written {
            Ok(_) if client.shared.borrow().awaits_restore => {
                client.report_violation("an application has written before the restore");
            }
            Ok(_) => client.progress(),
            Err(Failure::Refused(8, _)) => client.count("refused-before-restore"),
            Err(_) => client.close(),
        }
        client.sleep(client.below(200 * MS)).await;
    }
}

/// Inserts tokens as go-dqlite's pool does, which sends a statement again if its connection breaks. None may be stored twice.
pub(crate) async fn go_tokens(mut client: Client, think: u64) {
    client.vfs = b"volatile";
    while client.should_continue() && client.ready().await {
        let (token, mut outcome) = (client.begin_token(), Outcome::Unknown);
        while client.ready().await {
            match client.insert(INSERT_TOKEN, &[token]).await {
                Err(failure) if failure == Failure::Unknown || failure.ends_session() => continue,
                Err(Failure::Refused(_, why)) if why.contains("may have been carried out") => {
                    client.count("go-repeat-refused");
                }
                Err(_) => {}
                Ok(_) => {
                    outcome = Outcome::Done;
                    client.progress();
                }
            }
            break;
        }
        client.end_tokens(&[token], outcome);
        client.think(think).await;
    }
}
