//! The periods that writers keep, and that readers rely on.

use std::time::Duration;

/// An idle run gets an empty tick this often, which tells it from a dead one.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(60);

/// For how long the last state of a run stands for the times after it.
pub(crate) const IDLE_MAX: Duration = HEARTBEAT.saturating_mul(2);

/// For how long after its last confirmed sample a writer may take the tick that ends its run.
pub(crate) const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// Maximum delay before retrying a failed backup. Also the clock skew tolerated between nodes.
pub const RETRY: Duration = Duration::from_secs(5 * 60);
