//! The kinds of faults.

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process dies; its writes stay in the page cache.
    Kill,
    /// A process dies after some more outputs of one step, the others lost.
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
    /// A disk has no room for a while.
    DiskFull,
    /// A disk is a hundred times slower for a while.
    SlowDisk,
    /// A disk does not answer for a while.
    HungDisk,
    /// Statements at a node take so long that it may lose its leadership and win it back meanwhile.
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
    /// A node is stopped as an operator does it, mostly after a transfer of leadership.
    Stop,
    /// Bits flip in a file.
    BitRot,
    /// A write lands elsewhere on its disk.
    Misdirected,
    /// A leader reaches one follower only, whose disk is busy with one piece of work all the while; so does its
    /// successor; then the follower hears from a third leader, and its disk continues. The entry that it was writing
    /// has been replaced, and replaced again by the same one.
    Confide,
    /// A process outside the cluster asks a node for its vote, in some term up to the last number.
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
    /// A machine is away for up to a minute, while the leader assigns the roles.
    LongAbsence,
    /// A new node is started with the address of a member, and listens elsewhere.
    SameAddress,
    /// All machines are off. The first one comes back alone, without its directory.
    FirstAlone,
    /// The cluster is recovered with one member, and then the others come back on their directories.
    LeftOut,
    /// The first node loses its directory, often after its vote. The network fails when it has got back a part of the
    /// log, from the time when it was alone.
    HalfLog,
    /// A member is stopped and recovered as a cluster of its own, while the others run.
    RecoverBeside,
    /// A copy of the only voter's directory is started at another address.
    CopyOfSoleVoter,
    /// All nodes restart, and their names lead to each other for a while.
    StaleNames,
    /// All disks take longer for each piece of work than a leader waits for its own.
    AllDisksSlow,
    /// A voter goes away while the disk of the first standby hangs.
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

/// Mistakes of operators, and other situations that need a plan of their own.
pub const PEOPLE: [Fault; 16] = [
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
    Fault::CopyOfSoleVoter,
    Fault::StaleNames,
    Fault::AllDisksSlow,
    Fault::StuckStandby,
];

/// All kinds that plans choose with the same probability, without damage to disks.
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
