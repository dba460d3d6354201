//! Real clusters under crashes, partitions and failing disks. Most of these tests need root.

mod client_faults;
mod failed_sync;
mod flapping_link;
mod left_behind;
mod linearizability;
mod upstream;
mod vanished_client;
