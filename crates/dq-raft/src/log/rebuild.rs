//! Rebuilding a member whose disk has damaged a file: its data files are set aside, and a leader sends everything again.
//!
//! ```text
//!   delete the set of the previous rebuild
//!   write dq-rebuilding                     from here on, any start completes the job
//!   write dq-lost-log                       no vote until the node has caught up
//!   rename NAME to damaged-TIME-NAME        the log, the snapshots and the page file
//!   rename dq-rebuilding to dq-rebuilt
//! ```
//!
//! The node keeps its id, its cluster's identity and any lease that it has granted. It also keeps its term and vote, unless
//! those are what is damaged. It is then like any voter that has [lost its log](super::lost).

use dq_wire::disk::names::{DAMAGE_FILE, FileName, PAGE_FILE};

use super::format::METADATA_NAMES;
use super::lost;
use super::synced::SYNCED_FILE;
use crate::disk::{self, Disk, DiskError, Listed};

/// The record of the latest rebuild.
pub const REBUILT_FILE: &str = "dq-rebuilt";

/// That record, while the files are being set aside.
pub const REBUILDING_FILE: &str = "dq-rebuilding";

/// The beginning of the names of the files that are set aside.
pub(super) const PREFIX: &str = "damaged-";

/// What a directory records about its latest rebuild.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rebuild {
    /// When it began, in seconds since the Unix epoch.
    pub time: u64,
    /// How often the directory has been rebuilt.
    pub count: u64,
    /// The term and the index of the leader's last entry at that time, or zeros if it did not say.
    pub goal: (u64, u64),
    /// Whether the metadata files stay.
    pub keeps_vote: bool,
    /// The addresses of the other members, which the node needs until it has a log again.
    pub members: Vec<String>,
}

impl Rebuild {
    /// Returns the record of the latest complete rebuild. A damaged one has the default values.
    ///
    /// # Errors
    /// Any disk error.
    pub fn last<D: Disk>(disk: &D) -> Result<Option<Rebuild>, DiskError> {
        Rebuild::read(disk, REBUILT_FILE)
    }

    fn read<D: Disk>(disk: &D, name: &str) -> Result<Option<Rebuild>, DiskError> {
        match disk.read(name, 4 << 20) {
            Ok(content) => Ok(Some(Rebuild::decode(&content).unwrap_or_default())),
            Err(error) if error.is_damage() => Ok(Some(Rebuild::default())),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a line of numbers and a line for each address, all written twice to detect corruption.
    fn encode(&self) -> String {
        let (time, count, (term, index)) = (self.time, self.count, self.goal);
        let numbers = format!(
            "{time} {count} {term} {index} {}",
            u8::from(self.keeps_vote)
        );
        let lines = std::iter::once(&numbers).chain(&self.members);
        String::from_iter(lines.map(|line| format!("{line}\n"))).repeat(2)
    }

    fn decode(content: &[u8]) -> Option<Rebuild> {
        let (text, again) = content.split_at(content.len() / 2);
        let mut lines = str::from_utf8(text).ok().filter(|_| text == again)?.lines();
        let numbers = lines.next()?.split(' ').map(|word| word.parse().ok());
        let [time, count, term, index, keeps_vote] = numbers.collect::<Option<Vec<u64>>>()?[..]
        else {
            return None;
        };
        Some(Rebuild {
            time,
            count,
            goal: (term, index),
            keeps_vote: keeps_vote == 1,
            members: lines.map(str::to_owned).collect(),
        })
    }

    /// Returns what the names of the files that this rebuild sets aside begin with.
    pub fn prefix(&self) -> String {
        format!("{PREFIX}{}-", self.time)
    }

    /// Sets the data files aside.
    ///
    /// # Errors
    /// Any disk error. Either the data files are all in place, or [`finish`] completes the job.
    pub fn begin<D: Disk>(&self, disk: &D) -> Result<(), DiskError> {
        if let Some(prefix) = Rebuild::last(disk)?.map(|previous| previous.prefix()) {
            for file in disk.list()? {
                if file.name.starts_with(&prefix) {
                    disk.remove(&file.name)?;
                }
            }
            disk.sync_directory()?;
        }
        disk::replace(disk, REBUILDING_FILE, self.encode().as_bytes())?;
        finish(disk)
    }
}

/// Completes an interrupted [`Rebuild::begin`], if there is one.
///
/// # Errors
/// Any disk error. The next start resumes the job.
pub fn finish<D: Disk>(disk: &D) -> Result<(), DiskError> {
    let Some(rebuild) = Rebuild::read(disk, REBUILDING_FILE)? else {
        return Ok(());
    };
    // The process that wrote the record may have been killed before it was durable.
    disk.sync_directory()?;
    lost::store(disk, Some((0, 0)))?;
    for Listed { name, .. } in disk.list()? {
        let is_data = FileName::parse(&name).is_some()
            || [PAGE_FILE, DAMAGE_FILE, SYNCED_FILE].contains(&&*name);
        if is_data && !(rebuild.keeps_vote && METADATA_NAMES.contains(&&*name)) {
            disk.rename(&name, &format!("{}{name}", rebuild.prefix()))?;
        }
    }
    disk.sync_directory()?;
    disk.rename(REBUILDING_FILE, REBUILT_FILE)?;
    disk.sync_directory()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::data_dir::DataDir;
    use crate::log::recover::{RecoverOptions, analyze};
    use crate::testing::sim_disk::{Fault, Loss, SimDisk};

    fn rebuild(time: u64, keeps_vote: bool) -> Rebuild {
        Rebuild {
            time,
            count: 1,
            goal: (7, 90),
            keeps_vote,
            members: vec!["a:1".to_owned(), "@with a space".to_owned()],
        }
    }

    /// Returns a directory in term 5 that has been rebuilt before.
    fn directory() -> SimDisk {
        let before = rebuild(1, true).encode().into_bytes();
        let disk = SimDisk::with_files([
            (REBUILT_FILE, before),
            ("damaged-1-open-1", vec![1]),
            ("damaged-11-open-1", vec![2]),
            (PAGE_FILE, vec![3]),
        ]);
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        dir.bootstrap_in_term(1, "a:1", 5, &RecoverOptions::default())
            .unwrap();
        disk
    }

    #[test]
    fn damaged_record_has_the_default_values() {
        let content = rebuild(3, true).encode().into_bytes();
        assert_eq!(Rebuild::decode(&content), Some(rebuild(3, true)));
        for at in 0..content.len() {
            let disk = SimDisk::with_files([(REBUILT_FILE, content.clone())]);
            disk.rot(REBUILT_FILE, at, 1);
            assert_eq!(Rebuild::last(&disk), Ok(Some(Rebuild::default())), "{at}");
        }
    }

    /// Cuts the power or kills the process at each operation, and again at each operation of the start that follows.
    #[test]
    fn crash_at_any_step_leaves_all_files_or_completes_the_rebuild() {
        let losses = [Loss::Nothing, Loss::Everything];
        let losses = losses.into_iter().chain((0..6).map(Loss::Random));
        let mut outcomes = [0; 2];
        for (loss, keeps_vote) in losses.flat_map(|it| [(it, true), (it, false)]) {
            let (whole, wanted) = (directory(), rebuild(2, keeps_vote));
            let (before, first) = (whole.files(), whole.operations());
            wanted.begin(&whole).unwrap();
            let steps = whole.operations() - first;
            for (step, again) in (0..=steps).flat_map(|it| (0..steps).map(move |n| (it, n))) {
                let disk = directory();
                // An error leaves what a killed process would: operations that the next cut can still undo.
                let is_kill = again % 2 == 1;
                let fault = if is_kill {
                    Fault::Error(5)
                } else {
                    Fault::PowerCut
                };
                disk.fail(first + step, fault);
                let _ = wanted.begin(&disk);
                if !is_kill {
                    disk.power_cut(loss);
                }
                disk.clear_faults();
                disk.fail(disk.operations() + again, Fault::PowerCut);
                let _ = finish(&disk);
                disk.power_cut(loss);
                disk.clear_faults();
                finish(&disk).unwrap();

                let found = analyze(&disk, &RecoverOptions::default())
                    .unwrap()
                    .recovered;
                let is_rebuilt = Rebuild::last(&disk).unwrap().as_ref() == Some(&wanted);
                let case = format!("{loss:?} at {step} and {again}");
                assert_eq!(found.entries.is_empty(), is_rebuilt, "{case}");
                assert_eq!(found.lost_log.is_some(), is_rebuilt, "{case}");
                assert_eq!(found.term == 5, keeps_vote || !is_rebuilt, "{case}");
                let after = disk.files();
                assert!(!is_rebuilt || !after.contains_key("damaged-1-open-1"));
                for (name, content) in &before {
                    let kept = after.get(name).or(after.get(&format!("damaged-2-{name}")));
                    let may_go = ["damaged-1-open-1", REBUILT_FILE].contains(&&**name);
                    assert!(may_go || kept == Some(content), "{name}: {case}");
                }
                outcomes[usize::from(is_rebuilt)] += 1;
            }
        }
        assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
    }
}
