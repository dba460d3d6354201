//! An export of 1 GB as a stream, next to the blocking `for_each`.

use std::time::Instant;

use dq_client::FromRow;
use dq_server::Node;
use tokio::runtime::Runtime;

use super::{Options, Result};
use crate::document;
use crate::measurements::{median, median_ratio, short};

/// A table of 10 MB is read a hundred times over, so that it fits any machine's memory.
const EXPORT: &str = "SELECT t.* FROM (SELECT 1 FROM t LIMIT 100) CROSS JOIN t";

type Item = (i64, String);

pub(super) fn table(options: &Options) -> Result<String> {
    let (node, runtime) = (Node::temporary()?, Runtime::new()?);
    let head = document::head(
        "An export of 1 GB",
        ["`for_each` (s)", "`stream` (s)", "Ratio"],
    );
    let mut table = format!("Medians of {}.\n\n{head}", options.rounds);
    for bytes in [100, 2000, 100_000] {
        let name = format!("rows of {bytes} bytes");
        let fill = "CREATE TABLE t AS WITH RECURSIVE c(id) AS (VALUES (1) UNION ALL SELECT id + 1 FROM c LIMIT 10000000 / ?1)
                    SELECT id, hex(randomblob(?1 / 2)) FROM c";
        node.pool(&name).execute(fill, (bytes,))?;
        let (reader, db) = (node.reader(&name)?, node.database(&name)?);
        let times = options.rounds.run([false, true], |is_stream| {
            let (began, mut total) = (Instant::now(), 0);
            if is_stream {
                let mut rows = db.read().stream::<Item>(EXPORT, ());
                let export = runtime.spawn(async move {
                    while let Some(row) = rows.next().await {
                        total += row?.1.len();
                    }
                    dq_client::Result::<usize>::Ok(total)
                });
                total = runtime.block_on(export)??;
            } else {
                reader.for_each(EXPORT, (), |row| {
                    Item::from_row(row).map(|item| total += item.1.len())
                })?;
            }
            if total != 1_000_000_000 {
                return Err(format!("{name}: {total} bytes were exported").into());
            }
            Result::Ok(began.elapsed().as_secs_f64())
        })?;
        let ratio = median_ratio(&times[1], &times[0]);
        let cells = [median(times[0].clone()), median(times[1].clone()), ratio];
        table += &document::row(&format!("In {name}"), cells.map(short));
    }
    Ok(table)
}
