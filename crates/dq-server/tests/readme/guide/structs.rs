use dq_server::Database;
use dq_server::dq_client::{self, FromRow, Json, Result};

#[derive(FromRow)]
struct Customer {
    #[dq(rename = "owner")]
    name: String,
    accounts: Json<Vec<i64>>,
    #[dq(default)]
    remark: Option<String>,
}

async fn customers(db: &Database, names: &[&str]) -> Result<Vec<Customer>> {
    // `json_each` turns one parameter into a list for IN.
    let sql = "SELECT owner, json_group_array(id) AS accounts FROM account
               WHERE owner IN (SELECT value FROM json_each(?)) GROUP BY owner";
    db.read().query(sql, (Json(names),)).await
}
