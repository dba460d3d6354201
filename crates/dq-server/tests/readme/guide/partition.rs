use std::time::Duration;

use dq_server::TemporaryCluster;
use dq_server::dq_client::{ErrorKind, Result};

#[tokio::test]
async fn node_that_is_cut_off_serves_no_stale_rows() -> Result<()> {
    let cluster = TemporaryCluster::start().expect("it starts");
    let (alone, other) = (cluster.node(0)?.database("bank")?, cluster.node(1)?.database("bank")?);

    cluster.cut_off(0)?;
    other.execute("CREATE TABLE note AS SELECT 'new' AS text", ()).await?;
    let impatient = alone.read().timeout(Duration::from_secs(1));
    let refused = impatient.query::<String>("SELECT text FROM note", ()).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::NoLeader);

    cluster.heal(0)?;
    cluster.node(0)?.ready().await?;
    assert_eq!(alone.read().query::<String>("SELECT text FROM note", ()).await?, ["new"]);
    Ok(())
}
