use dq_server::TemporaryCluster;
use dq_server::dq_client::migrations;

#[tokio::test]
async fn deposit_survives_the_loss_of_the_leader() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = TemporaryCluster::start()?;
    let leader = cluster.leader()?;
    let db = cluster.node((leader + 1) % 3)?.database("bank")?;
    db.migrate(&migrations!("tests/readme/migrations": "0001_account")).await?;
    db.execute("INSERT INTO account VALUES (1, 'Ada', 10)", ()).await?;

    cluster.kill(leader)?;
    db.execute("UPDATE account SET balance = balance + 5", ()).await?;

    let db = cluster.restart(leader)?.database("bank")?;
    let balance: i64 = db.read().query_one("SELECT balance FROM account", ()).await?;
    assert_eq!(balance, 15);
    Ok(())
}
