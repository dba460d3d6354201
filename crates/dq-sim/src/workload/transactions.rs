//! Transactions that read before they write, as those of LXD and Juju do, and that believe whatever the guarantees let them.

use crate::checks::history::Outcome;
use crate::client::{Client, Failure};
use crate::plan::MS;
use crate::workload::{READ_LIST, check_failure, list_tokens, read_list};

/// Runs such transactions. `early_results` is the nodes' setting.
pub(crate) async fn run(client: Client, think: u64, early_results: bool) {
    while client.should_continue() && client.ready().await {
        let result = if client.below(3) == 0 {
            append(&client).await
        } else {
            claim_key(&client, early_results).await
        };
        match result {
            Ok(()) => client.progress(),
            Err(failure) => {
                check_failure(&client, "a transaction", &failure);
                let is_stale = matches!(failure, Failure::Refused(517, _));
                if is_stale {
                    client.count("transaction-conflict");
                }
                if !is_stale || client.exec("ROLLBACK", &[]).await.is_err() {
                    client.close();
                }
            }
        }
        client.think(think).await;
    }
}

/// Begins a transaction, and reads a list in it.
async fn begin(client: &Client, list: i64) -> Result<Vec<i64>, Failure> {
    let began = client.tick();
    client.exec("BEGIN", &[]).await?;
    let rows = client.query(READ_LIST, &[list]).await?;
    read_list(client, list, began, &rows);
    Ok(list_tokens(&rows))
}

/// Writes back the list that it has read, with one more token. If the list has changed meanwhile, that loses an append.
async fn append(client: &Client) -> Result<(), Failure> {
    let list = client.below(3) as i64;
    let mut tokens = begin(client, list).await?;
    let token = client.history(|h| h.append_began(list));
    tokens.push(token);
    let tokens: Vec<String> = tokens.iter().map(i64::to_string).collect();
    let sql = format!("UPDATE lists SET v = '{}' WHERE k = ?", tokens.join(","));
    let (result, outcome) = match client.exec(&sql, &[list]).await {
        Ok(_) => {
            let committed = client.finish("COMMIT", &[]).await;
            let outcome = Outcome::of(&committed);
            (committed, outcome)
        }
        failed => (failed, Outcome::NotDone),
    };
    client.history(|h| h.append_ended(list, token, outcome));
    result.map(drop)
}

/// Inserts a key that other clients want at about the same time, or finds out that one of them has it. That key must then survive.
async fn claim_key(client: &Client, early_results: bool) -> Result<(), Failure> {
    let key = (client.now() / (10 * MS)) as i64;
    let answered = |was_there| client.history(|h| h.key_answered(key, was_there));
    begin(client, client.below(3) as i64).await?;
    // This changes no page, so not even COMMIT has an entry of its own to wait for.
    let touch = "UPDATE keys SET owner = owner WHERE k = ?";
    if client.below(2) == 0 && client.exec(touch, &[key]).await? == 1 {
        if !early_results {
            answered(true);
        }
        let end = ["COMMIT", "ROLLBACK"][client.below(2) as usize];
        let ended = client.finish(end, &[]).await;
        ended.inspect_err(|_| client.count("transaction-lost-after-a-count"))?;
        answered(true);
        return Ok(());
    }
    let insert = "INSERT OR IGNORE INTO keys(k, owner) VALUES(?, ?)";
    if client.exec(insert, &[key, client.index as i64]).await? == 0 {
        answered(true);
        client.finish("ROLLBACK", &[]).await?;
    } else {
        client.finish("COMMIT", &[]).await?;
        answered(false);
    }
    Ok(())
}
