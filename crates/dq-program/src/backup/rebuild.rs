//! The record of the restore that builds a cluster from nothing, which lets that restore be repeated.
//!
//! A Job of Kubernetes is repeated after an interruption, and Argo CD repeats it after a success. The record also keeps
//! applications out of the remaining databases, if the cluster takes only a restore.

use dq_backup::internals::{Files, Time, is_user_data};
use dq_client::{Cluster, Pool};
use dq_wire::codes::{AUTH, READONLY};
use dq_wire::{catalog, lease};

use super::restore::{connect, has_schema};
use crate::Result;
use crate::connect::Target;

/// What a restore has recorded.
#[derive(Clone, Copy)]
pub(super) struct Record {
    /// The time of the state that it loads.
    pub(super) time: Time,
    pub(super) is_complete: bool,
}

pub(super) struct Rebuild {
    leases: Pool,
    /// Describes this restore, if it loads all databases of a location. Any other one is never taken for a repeat.
    request: Option<String>,
    /// The record of the same request, if some of its databases still have data.
    earlier: Option<Record>,
    /// The cluster has no data yet, or only that of a restore that has not ended.
    is_new: bool,
    is_unfinished: bool,
    has_begun: bool,
}

impl Rebuild {
    /// # Errors
    /// There is no leader, or it runs C dqlite.
    pub(super) fn read(target: &Target, request: Option<String>) -> Result<Rebuild> {
        let config = target.leader_config()?;
        let names = Cluster::new(config.clone(), target.store()).database_names()?;
        let leases = config.connect_lazy(target.store(), lease::DATABASE);
        let table = "SELECT count(*) FROM sqlite_schema WHERE name = 'restore'";
        let mut row: Option<(String, String, Vec<u8>, bool)> = None;
        if !names.iter().all(|it| is_user_data(it)) && leases.query_one::<i64>(table, ())? > 0 {
            let sql = "SELECT request, time, databases, is_complete FROM restore";
            row = leases.query_optional(sql, ())?;
        }
        let is_unfinished = row.as_ref().is_some_and(|(.., is_complete)| !is_complete);
        let mut earlier = None;
        if let Some((recorded, time, databases, is_complete)) = row
            && Some(recorded) == request
        {
            // A corrupt database has no readable schema.
            let mut databases = databases.split(|byte| *byte == 0);
            let has_data = databases.any(|it| has_schema(target, it).unwrap_or(true));
            let time = Time::parse(&time)?;
            earlier = has_data.then_some(Record { time, is_complete });
        }
        Ok(Rebuild {
            leases,
            request,
            earlier,
            is_new: is_unfinished || !names.iter().any(|it| is_user_data(it)),
            is_unfinished,
            has_begun: false,
        })
    }

    pub(super) fn earlier(&self) -> Option<Record> {
        self.earlier
    }

    /// Records that these databases are about to be loaded.
    pub(super) fn begin(
        &mut self,
        target: &Target,
        time: Option<Time>,
        files: &Files,
    ) -> Result<()> {
        let Some((first, _)) = files.first().filter(|_| self.is_new) else {
            return Ok(());
        };
        let probe = connect(target, first)?.execute_batch("BEGIN IMMEDIATE; ROLLBACK");
        let keeps_others_out = probe.is_err_and(|it| it.sqlite_code() == Some(READONLY));
        if self.request.is_none() && !keeps_others_out {
            return Ok(());
        }
        let row = (
            self.request.clone().unwrap_or_default(),
            time.map(|it| it.to_string()).unwrap_or_default(),
            Vec::from_iter(files.iter().map(|(name, _)| &name[..])).join(&0),
            keeps_others_out,
        );
        let replace = "REPLACE INTO restore VALUES (1, ?, ?, ?, FALSE, ?)";
        let recorded = (self.leases.execute(catalog::RESTORE, ()))
            .and_then(|_| self.leases.execute(replace, row));
        match recorded {
            // The certificate need not cover more than the databases of the backup.
            Err(error) if error.sqlite_code() == Some(AUTH) => {}
            recorded => self.has_begun = recorded.map(|_| true)?,
        }
        Ok(())
    }

    /// Records that the restore has ended. It also ends another one that the operator has given up.
    pub(super) fn finish(self) -> Result<()> {
        let sql = match (self.has_begun, self.is_unfinished) {
            (true, _) => "UPDATE restore SET is_complete = TRUE, keeps_others_out = FALSE",
            (false, true) => "DELETE FROM restore",
            (false, false) => return Ok(()),
        };
        let recorded = self.leases.execute(sql, ()).map(drop);
        recorded.map_err(|error| {
            format!("the databases were restored, but that was not recorded: {error}: repeat the command").into()
        })
    }
}
