use dq_server::Node;
use dq_server::dq_client::{ErrorKind, migrations};

#[tokio::test]
async fn balance_cannot_be_negative() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::temporary()?;
    let db = node.database("bank")?;
    db.migrate(&migrations!("tests/readme/migrations": "0001_account")).await?;

    let refused = db.execute("INSERT INTO account VALUES (1, 'Ada', -1)", ()).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Constraint);
    Ok(())
}
