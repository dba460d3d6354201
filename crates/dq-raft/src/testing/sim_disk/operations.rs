//! The [`Disk`] implementation of [`SimDisk`], including fault injection.

use super::*;

impl SimFile {
    fn new(inode: usize, name: &str) -> SimFile {
        SimFile {
            inode,
            name: name.to_owned(),
            locked: None,
        }
    }
}

fn os_error(operation: Operation, name: &str, errno: i32) -> DiskError {
    DiskError::new(operation, name, Cause::Os(errno))
}

impl SimDisk {
    /// Runs one numbered operation, subject to faults. `act` applies it to the state.
    fn operate(
        &self,
        operation: Operation,
        name: &str,
        act: impl FnOnce(&mut State) -> Result<(), i32>,
    ) -> Result<(), DiskError> {
        let mut state = self.state();
        let number = state.operations;
        state.operations += 1;
        let failed = |errno| Err(os_error(operation, name, errno));
        if state.power_is_off {
            return failed(libc_errno::EIO);
        }
        let targeted = state
            .targeted
            .iter()
            .position(|(aim, _)| aim(operation, name));
        let targeted = targeted.map(|at| state.targeted.remove(at).1);
        let fault = state.faults.remove(&number).or(targeted);
        let fault = match fault {
            Some(Fault::PowerCutAfter(count)) if count > 0 => {
                state.faults.insert(number + count, Fault::PowerCut);
                None
            }
            other => other,
        };
        if let Some(fault) = fault {
            state.hits.push((fault, operation, name.to_owned()));
        }
        match fault {
            Some(Fault::Error(errno)) => failed(errno),
            Some(Fault::PowerCut | Fault::PowerCutAfter(_)) => {
                // An interrupted sync guarantees nothing, so treat it as never started.
                if operation != Operation::Sync {
                    let _ = act(&mut state);
                }
                state.power_is_off = true;
                failed(libc_errno::EIO)
            }
            Some(Fault::Misdirected(choice)) => {
                state.misdirect_seed = Some(choice);
                let done = act(&mut state);
                state.misdirect_seed = None;
                done.or_else(failed)
            }
            None => act(&mut state).or_else(failed),
        }
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    fn list(&self) -> Result<Vec<Listed>, DiskError> {
        let mut state = self.state();
        let unlisted = state.unlisted.take();
        let listed = |(name, inode): (&Arc<str>, &usize)| Listed {
            name: name.to_string(),
            size: state.inodes[*inode].current.len() as u64,
        };
        let seen = |(name, _): &(&Arc<str>, &usize)| unlisted.as_deref() != Some(&***name);
        Ok(state.names.iter().filter(seen).map(listed).collect())
    }

    fn open(&self, name: &str) -> Result<SimFile, DiskError> {
        match self.state().names.get(name) {
            Some(inode) => Ok(SimFile::new(*inode, name)),
            None => Err(os_error(Operation::Open, name, libc_errno::ENOENT)),
        }
    }

    fn create(&self, name: &str) -> Result<SimFile, DiskError> {
        let mut inode = 0;
        self.operate(Operation::Create, name, |state| {
            if state.names.contains_key(name) {
                return Err(libc_errno::EEXIST);
            }
            inode = state.inodes.len();
            state.inodes.push(Inode::default());
            state.change(Change::Link {
                name: name.into(),
                inode,
            });
            Ok(())
        })?;
        Ok(SimFile::new(inode, name))
    }

    fn lock(&self, name: &str) -> Result<SimFile, DiskError> {
        let mut file = match self.open(name) {
            Err(e) if e.is_not_found() => self.create(name)?,
            opened => opened?,
        };
        let mut state = self.state();
        let held = state.locks.entry(name.to_owned()).or_default();
        if Arc::strong_count(held) > 1 {
            return Err(os_error(Operation::Lock, name, libc_errno::EWOULDBLOCK));
        }
        file.locked = Some(held.clone());
        Ok(file)
    }

    fn allocate(&self, file: &SimFile, size: u64) -> Result<(), DiskError> {
        self.operate(Operation::Allocate, &file.name, |state| {
            let current = state.inodes[file.inode].current.len() as u64;
            if current < size {
                state.charge(size - current)?;
                state.resize(file.inode, size);
            }
            Ok(())
        })
    }

    fn size(&self, file: &SimFile) -> Result<u64, DiskError> {
        Ok(self.state().inodes[file.inode].current.len() as u64)
    }

    fn read_at(&self, file: &SimFile, offset: u64, buffer: &mut [u8]) -> Result<usize, DiskError> {
        let state = self.state();
        let content = &state.inodes[file.inode].current;
        let start = usize::try_from(offset).map_or(content.len(), |o| o.min(content.len()));
        let got = buffer.len().min(content.len() - start);
        if (state.inodes[file.inode].unreadable)
            .is_some_and(|at| (start..start + got).contains(&at))
        {
            return Err(os_error(Operation::Read, &file.name, libc_errno::EIO));
        }
        buffer[..got].copy_from_slice(&content[start..start + got]);
        Ok(got)
    }

    fn write_at(
        &self,
        file: &SimFile,
        offset: u64,
        chunks: &[IoSlice<'_>],
    ) -> Result<(), DiskError> {
        let chunks: Vec<&[u8]> = chunks.iter().map(|chunk| &**chunk).collect();
        let bytes = chunks.concat();
        self.operate(Operation::Write, &file.name, |state| {
            let end = offset + bytes.len() as u64;
            let current = state.inodes[file.inode].current.len() as u64;
            state.charge(end.saturating_sub(current))?;
            (state.inodes[file.inode].unreadable)
                .take_if(|at| (offset..end).contains(&(*at as u64)));
            match state.misdirect_seed {
                Some(choice) => state.write_misdirected(file, offset as usize, &bytes, choice),
                None => state.change(Change::Write {
                    inode: file.inode,
                    offset: offset as usize,
                    bytes,
                }),
            }
            Ok(())
        })
    }

    fn sync_data(&self, file: &SimFile) -> Result<(), DiskError> {
        let synced = self.operate(Operation::Sync, &file.name, |state| {
            let durable = Arc::make_mut(&mut state.inodes[file.inode].durable);
            state.pending.retain(|change| {
                let is_of_file = change.inode_written() == Some(file.inode);
                if is_of_file {
                    apply_content(durable, change);
                }
                !is_of_file
            });
            Ok(())
        });
        // Without power, the pages are gone anyway.
        if synced.is_err() && self.has_power() {
            self.state().lose_writes(file.inode);
        }
        synced
    }

    fn is_stored(&self, name: &str, size: u64) -> Option<bool> {
        let state = self.state();
        let inode = &state.inodes[*state.names.get(name)?];
        let size = usize::try_from(size).ok()?;
        let same = inode.durable.get(..size) == inode.current.get(..size);
        (!state.is_opaque).then_some(same)
    }

    fn truncate(&self, file: &SimFile, size: u64) -> Result<(), DiskError> {
        self.operate(Operation::Truncate, &file.name, |state| {
            state.resize(file.inode, size);
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.operate(Operation::Rename, from, |state| {
            let inode = *state.names.get(from).ok_or(libc_errno::ENOENT)?;
            state.change(Change::Rename {
                from: from.into(),
                to: to.into(),
                inode,
            });
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.operate(Operation::Remove, name, |state| {
            let inode = *state.names.get(name).ok_or(libc_errno::ENOENT)?;
            state.change(Change::Unlink {
                name: name.into(),
                inode,
            });
            Ok(())
        })
    }

    fn sync_directory(&self) -> Result<(), DiskError> {
        self.operate(Operation::Sync, "", |state| {
            state
                .pending
                .retain(|change| change.inode_written().is_some());
            state.durable_names = state.names.clone();
            Ok(())
        })
    }
}
