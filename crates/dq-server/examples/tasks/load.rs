//! The workload that `scripts/bench peers` runs on embedded stores. It is the same for dq and hiqlite.

use std::error::Error;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

pub(crate) const SCHEMA: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT)";
pub(crate) const WRITE: &str = "INSERT INTO t (v) VALUES ($1)";
pub(crate) const VALUE: &str = "hello world!";
pub(crate) const READ: &str = "SELECT v FROM t WHERE id = $1";

const WARM_UP: Duration = Duration::from_millis(500);

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Returns the arguments: an empty directory for the data, and the time of each measurement.
pub(crate) fn arguments() -> Result<(String, Duration)> {
    match &std::env::args().collect::<Vec<_>>()[..] {
        [_, dir, seconds] => Ok((dir.clone(), Duration::try_from_secs_f64(seconds.parse()?)?)),
        _ => Err("arguments: DIRECTORY SECONDS".into()),
    }
}

pub(crate) fn free_address() -> Result<String> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

/// Prints the throughput in requests per second for 64 tasks and for one. Each task waits for its responses.
pub(crate) async fn measure<S, F>(store: &S, duration: Duration, request: fn(S) -> F) -> Result<()>
where
    S: Clone + Send + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    for count in [64, 1] {
        let begin = Instant::now() + WARM_UP;
        let mut tasks = JoinSet::new();
        for store in vec![store.clone(); count] {
            tasks.spawn(async move {
                let mut done = 0;
                while begin.elapsed() < duration {
                    request(store.clone()).await?;
                    done += u32::from(Instant::now() >= begin);
                }
                Ok(done)
            });
        }
        let done: Result<u32> = tasks.join_all().await.into_iter().sum();
        println!("{:.0}", f64::from(done?) / begin.elapsed().as_secs_f64());
    }
    Ok(())
}
