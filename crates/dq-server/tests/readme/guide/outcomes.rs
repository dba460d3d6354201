use dq_server::Database;
use dq_server::dq_client::Outcome;

/// Returns the message to show to the user.
async fn withdraw(db: &Database, id: i64, amount: i64) -> String {
    let sql = "UPDATE account SET balance = balance - ? WHERE id = ?";
    match db.execute(sql, (amount, id)).await {
        Ok(_) => "Done.".to_owned(),
        Err(error) => match error.outcome() {
            Outcome::Done => "Done.".to_owned(),
            Outcome::NotDone => format!("Nothing was withdrawn: {error}"),
            Outcome::Unknown => "Check your balance before you try again.".to_owned(),
        },
    }
}
