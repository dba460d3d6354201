//! A client's way to the leader and to its database, and its statements.

use super::*;

impl Client {
    /// Opens a link to the leader, in one attempt.
    pub(crate) async fn find_leader(&self) -> bool {
        let address = {
            let hint = self.port.borrow_mut().hint.take();
            let shared = self.shared.borrow();
            let count = shared.addresses.len() as u64;
            hint.unwrap_or_else(|| shared.addresses[self.below(count) as usize].clone())
        };
        if !self.connect(&address).await {
            return false;
        }
        match self.call(&Request::Leader).await {
            Ok(Answer::Leader(leader)) if leader == address => true,
            Ok(Answer::Leader(leader)) => {
                if !leader.is_empty() {
                    self.port.borrow_mut().hint = Some(leader);
                }
                self.close();
                false
            }
            _ => false,
        }
    }

    /// Opens the database on a leader, in as many attempts as it takes while the workload may continue.
    pub(crate) async fn ready(&self) -> bool {
        loop {
            if self.is_open() {
                return true;
            }
            if self.phase() == Phase::Stopping || self.phase() == Phase::Done {
                return false;
            }
            if self.find_leader().await && self.open().await.is_ok() {
                return true;
            }
            let pause = self.below(30 * MS) + MS;
            self.sleep(pause).await;
        }
    }

    /// Opens the database to read only, on any node, in as many attempts as it takes while the workload may continue.
    pub(crate) async fn ready_to_read(&self) -> bool {
        while !self.is_open() {
            if self.phase() == Phase::Stopping || self.phase() == Phase::Done {
                return false;
            }
            let address = {
                let shared = self.shared.borrow();
                let count = shared.addresses.len() as u64;
                shared.addresses[self.below(count) as usize].clone()
            };
            if self.connect(&address).await && self.open_with(1).await.is_ok() {
                break;
            }
            let pause = self.below(30 * MS) + MS;
            self.sleep(pause).await;
        }
        true
    }

    /// Opens the database on the present link.
    pub(crate) async fn open(&self) -> Result<(), Failure> {
        self.open_with(0).await
    }

    async fn open_with(&self, flags: u64) -> Result<(), Failure> {
        let open = Request::Open {
            name: self.database.as_bytes(),
            flags,
            vfs: b"",
        };
        self.call(&open).await?;
        self.port.borrow_mut().open = true;
        Ok(())
    }

    /// Returns whether there is a link with an open database.
    pub(crate) fn is_open(&self) -> bool {
        let port = self.port.borrow();
        port.state == State::Up && port.open
    }

    /// Runs statements without rows. Returns the last row's id.
    pub(crate) async fn insert(&self, sql: &str, values: &[i64]) -> Result<i64, Failure> {
        let params = params(values);
        let request = Request::ExecSql {
            db: 0,
            sql: sql.as_bytes(),
            params: params.as_params(),
        };
        match self.call(&request).await? {
            Answer::Done(_, id) => Ok(id.cast_signed()),
            _ => Err(Failure::Unknown),
        }
    }

    /// Runs statements without rows. Returns the count of changed rows.
    pub(crate) async fn exec(&self, sql: &str, values: &[i64]) -> Result<u64, Failure> {
        let params = params(values);
        // Every fourth statement is prepared first.
        if !sql.contains(';') && self.below(4) == 0 {
            let statement = self.prepare(sql).await?;
            let done = self
                .call(&Request::Exec {
                    db: 0,
                    stmt: statement,
                    params: params.as_params(),
                })
                .await?;
            return rows_changed(done);
        }
        let done = self
            .call(&Request::ExecSql {
                db: 0,
                sql: sql.as_bytes(),
                params: params.as_params(),
            })
            .await?;
        rows_changed(done)
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn query(
        &self,
        sql: &str,
        values: &[i64],
    ) -> Result<Vec<Vec<Value>>, Failure> {
        let params = params(values);
        let answer = if self.below(4) == 0 {
            let statement = self.prepare(sql).await?;
            self.call(&Request::Query {
                db: 0,
                stmt: statement,
                params: params.as_params(),
            })
            .await?
        } else {
            self.call(&Request::QuerySql {
                db: 0,
                sql: sql.as_bytes(),
                params: params.as_params(),
            })
            .await?
        };
        match answer {
            Answer::Rows(rows) => Ok(rows),
            _ => Err(Failure::Unknown),
        }
    }

    /// Prepares a statement. One that was not prepared has not been executed, whatever the answer to the request.
    async fn prepare(&self, sql: &str) -> Result<u32, Failure> {
        let request = Request::Prepare {
            schema: 0,
            db: 0,
            sql: sql.as_bytes(),
        };
        match self.call(&request).await {
            Ok(Answer::Statement(id)) => Ok(id),
            Err(failure) if failure.is_unknown() => {
                Err(Failure::Refused(10250, "not prepared".to_owned()))
            }
            Err(failure) => Err(failure),
            Ok(_) => Err(Failure::Unknown),
        }
    }
}

fn params(values: &[i64]) -> ParamsBuf {
    let values: Vec<ValueRef<'_>> = values.iter().map(|v| ValueRef::Integer(*v)).collect();
    ParamsBuf::from_values(&values)
}

fn rows_changed(answer: Answer) -> Result<u64, Failure> {
    match answer {
        Answer::Done(rows, _) => Ok(rows),
        _ => Err(Failure::Unknown),
    }
}
