//! The kinds of faults.

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process dies; its writes stay in the page cache.
    Kill,
    /// A process dies partway through the outputs of a step, and the rest are lost.
    KillBetweenOutputs,
    /// A machine loses power, and with it some unsynced data.
    PowerCut,
    /// Power is lost in the middle of disk work.
    PowerCutInWrite,
    /// Power is lost at an operation of a certain kind or soon after; rare kinds are as likely as others.
    PowerCutAt,
    /// A process dies in the middle of disk work, restarts, and then power is lost.
    DieInWriteThenPowerCut,
    /// Power is lost while files are removed.
    PowerCutAtRemoval,
    /// A process dies during a sync, restarts at once, and then power is lost.
    DieInSyncThenPowerCut,
    /// All machines lose power at once.
    PowerCutAll,
    /// An operation of a disk fails.
    DiskError,
    /// A disk is full for a while.
    DiskFull,
    /// A disk is a hundred times slower for a while.
    SlowDisk,
    /// A disk hangs for a while.
    HungDisk,
    /// A node's statements take so long that it may lose and regain leadership in the meantime.
    LateJobs,
    /// A group of nodes, with the clients connected to them, is cut off.
    Partition,
    /// Messages from one node to another do not arrive; the other direction works.
    OneWay,
    /// A node reaches no other node, but its clients do.
    Isolate,
    /// No node reaches another one.
    Shatter,
    /// A connection breaks.
    Reset,
    /// A connection breaks and one side is not told.
    HalfOpen,
    /// A process does not run for a while; its clock continues.
    Pause,
    /// A clock jumps forward.
    ClockJump,
    /// A leader is asked to transfer its leadership.
    Transfer,
    /// A node is shut down gracefully, usually after transferring leadership.
    Stop,
    /// Bits flip in a file.
    BitRot,
    /// A write lands elsewhere on its disk.
    Misdirected,
    /// Two successive leaders each reach only one follower, whose disk is stuck on a single write until it hears from a
    /// third leader. By then, the entry being written has been replaced and then restored.
    Confide,
    /// A non-member requests a node's vote, with a term up to almost `u64::MAX`.
    NonMember,
    /// A directory is lost, and the node restarts with its usual command.
    LostDirectory,
    /// A directory is replaced by an older copy, while all other members are up to date.
    OldDirectory,
    /// Two nodes are started on each other's directories.
    ExchangedDirectories,
    /// A second process has the id of a member, at another address: on a copy of its directory, or on none.
    SameIdTwice,
    /// A node with a cluster of its own is told to join this one.
    OtherCluster,
    /// A node is restarted with other options.
    OtherOptions,
    /// A machine is down for up to a minute, under automatic role management.
    LongAbsence,
    /// A new node is started with the address of a member, and listens elsewhere.
    SameAddress,
    /// All machines are off. The first one comes back alone, without its directory.
    FirstAlone,
    /// The cluster is recovered with one member, and then the others come back on their directories.
    LeftOut,
    /// The first node loses its directory, often after being demoted. It is partitioned once it has received the early
    /// part of the log, in which it was the only member.
    HalfLog,
    /// A member is stopped and recovered as a cluster of its own, while the others run.
    RecoverBeside,
    /// The cluster loses its majority several times, and an operator recovers it with typos, repeats and copies for
    /// testing. This must be a plan's only fault.
    RepeatedRecovery,
    /// A copy of the only voter's directory is started at another address.
    CopyOfSoleVoter,
    /// All nodes restart, and their host names resolve to each other's addresses for a while.
    StaleNames,
    /// Every disk takes longer per write than a leader tolerates from its own.
    AllDisksSlow,
    /// A voter goes down while the first standby's disk hangs.
    StuckStandby,
    /// All connections between a live leader and the other nodes are reset.
    ResetLeader,
    /// A firewall resets and refuses the connections between the leader and one follower.
    RejectFollower,
    /// Connections of other nodes to the leader are reset and refused for a moment; its own stay.
    RestartProxy,
    /// All connections between nodes are reset and refused for a moment.
    RejectAll,
    /// No node hears another for a little longer than the failure detector waits.
    FlapAll,
    /// The leader does not run for 200 ms.
    BriefPause,
    /// Nodes wait for a CPU, alone or all together.
    Overload,
}

/// Operator errors, and other scenarios that need a dedicated plan.
pub const OPERATOR_ERRORS: [Fault; 17] = [
    Fault::LostDirectory,
    Fault::OldDirectory,
    Fault::ExchangedDirectories,
    Fault::SameIdTwice,
    Fault::OtherCluster,
    Fault::OtherOptions,
    Fault::LongAbsence,
    Fault::SameAddress,
    Fault::FirstAlone,
    Fault::LeftOut,
    Fault::HalfLog,
    Fault::RecoverBeside,
    Fault::RepeatedRecovery,
    Fault::CopyOfSoleVoter,
    Fault::StaleNames,
    Fault::AllDisksSlow,
    Fault::StuckStandby,
];

/// The faults that plans choose from with equal probability. Disk corruption is chosen separately.
pub(crate) const FAULTS: [Fault; 22] = [
    Fault::Kill,
    Fault::KillBetweenOutputs,
    Fault::PowerCut,
    Fault::PowerCutInWrite,
    Fault::PowerCutAt,
    Fault::PowerCutAtRemoval,
    Fault::DieInWriteThenPowerCut,
    Fault::DieInSyncThenPowerCut,
    Fault::PowerCutAll,
    Fault::DiskError,
    Fault::DiskFull,
    Fault::SlowDisk,
    Fault::LateJobs,
    Fault::Partition,
    Fault::OneWay,
    Fault::Isolate,
    Fault::Shatter,
    Fault::Reset,
    Fault::HalfOpen,
    Fault::Pause,
    Fault::ClockJump,
    Fault::Transfer,
];
