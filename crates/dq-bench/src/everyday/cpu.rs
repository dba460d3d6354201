//! CPU time, summed over this process, the programs that it has run, and the servers of a job.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::time::ClockId;
use nix::unistd::Pid;

use super::Result;

/// The servers count as idle once they have used less than a tenth of this interval.
const INTERVAL: Duration = Duration::from_millis(10);

/// Returns the milliseconds that a job takes, with these servers. Work that is left from before does not count.
pub(super) fn measure(servers: &[u32], job: impl FnOnce() -> Result<()>) -> Result<f64> {
    let mut before = used(servers)?;
    loop {
        sleep(INTERVAL);
        let earlier = std::mem::replace(&mut before, used(servers)?);
        if before - earlier < INTERVAL / 10 {
            break;
        }
    }
    job()?;
    Ok((used(servers)? - before).as_secs_f64() * 1000.0)
}

fn used(servers: &[u32]) -> Result<Duration> {
    let children = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let micros = (children.user_time() + children.system_time()).num_microseconds();
    let mut sum = Duration::from_micros(micros.try_into()?);
    for pid in servers.iter().chain([&std::process::id()]) {
        sum += Duration::from(ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed()))?.now()?);
    }
    Ok(sum)
}
