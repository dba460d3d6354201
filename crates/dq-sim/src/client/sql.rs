//! Finding the leader, opening the database and executing statements.

use super::*;

impl Client {
    fn any_address(&self) -> String {
        let shared = self.shared.borrow();
        self.port.borrow_mut().rng.pick(&shared.addresses).clone()
    }

    /// Opens a link to the leader, in one attempt.
    pub(crate) async fn find_leader(&self) -> bool {
        let hint = self.port.borrow_mut().hint.take();
        let address = hint.unwrap_or_else(|| self.any_address());
        if !self.connect(&address).await {
            return false;
        }
        match self.call(&Request::Leader).await {
            Ok(Reply::Leader(leader)) if leader == address => true,
            Ok(Reply::Leader(leader)) => {
                if !leader.is_empty() {
                    self.port.borrow_mut().hint = Some(leader);
                }
                self.close();
                false
            }
            _ => false,
        }
    }

    /// Opens the database on the leader, retrying until it succeeds or the workload must stop.
    pub(crate) async fn ready(&self) -> bool {
        let attempt = async || self.find_leader().await && self.open().await.is_ok();
        self.until_open(attempt).await
    }

    /// Opens the database read-only on any node, retrying until it succeeds or the workload must stop.
    pub(crate) async fn ready_to_read(&self) -> bool {
        let attempt =
            async || self.connect(&self.any_address()).await && self.open_with(1).await.is_ok();
        self.until_open(attempt).await
    }

    async fn until_open(&self, attempt: impl AsyncFn() -> bool) -> bool {
        while !self.is_open() {
            if matches!(self.phase(), Phase::Stopping | Phase::Done) {
                return false;
            }
            if attempt().await {
                break;
            }
            self.sleep(self.below(30 * MS) + MS).await;
        }
        true
    }

    /// Opens the database on the current link.
    pub(crate) async fn open(&self) -> Result<(), Failure> {
        self.open_with(0).await
    }

    async fn open_with(&self, flags: u64) -> Result<(), Failure> {
        let open = Request::Open {
            name: self.database.as_bytes(),
            flags,
            vfs: self.vfs,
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
        let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
        match self.call(&Request::ExecSql { db, sql, params }).await? {
            Reply::Done(_, id) => Ok(id.cast_signed()),
            _ => Err(Failure::Unknown),
        }
    }

    /// Runs statements without rows. Returns the count of changed rows.
    pub(crate) async fn exec(&self, sql: &str, values: &[i64]) -> Result<u64, Failure> {
        let params = params(values);
        let params = params.as_params();
        // Every fourth statement is prepared first.
        let request = if !sql.contains(';') && self.below(4) == 0 {
            let (db, stmt) = (0, self.prepare(sql).await?);
            Request::Exec { db, stmt, params }
        } else {
            let (db, sql) = (0, sql.as_bytes());
            Request::ExecSql { db, sql, params }
        };
        match self.call(&request).await? {
            Reply::Done(rows, _) => Ok(rows),
            _ => Err(Failure::Unknown),
        }
    }

    /// Like [`Client::exec`], for SQL that ends a transaction. A failure closes the link, which also ends the
    /// transaction.
    pub(crate) async fn finish(&self, sql: &str, values: &[i64]) -> Result<u64, Failure> {
        self.exec(sql, values).await.inspect_err(|_| self.close())
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn query(
        &self,
        sql: &str,
        values: &[i64],
    ) -> Result<Vec<Vec<Value>>, Failure> {
        let params = params(values);
        let params = params.as_params();
        let request = if self.below(4) == 0 {
            let (db, stmt) = (0, self.prepare(sql).await?);
            Request::Query { db, stmt, params }
        } else {
            let (db, sql) = (0, sql.as_bytes());
            Request::QuerySql { db, sql, params }
        };
        match self.call(&request).await? {
            Reply::Rows(rows) => Ok(rows),
            _ => Err(Failure::Unknown),
        }
    }

    /// Prepares a statement. If that fails for any reason, the statement has definitely not been executed.
    async fn prepare(&self, sql: &str) -> Result<u32, Failure> {
        let (schema, db, sql) = (0, 0, sql.as_bytes());
        match self.call(&Request::Prepare { schema, db, sql }).await {
            Ok(Reply::Statement(id)) => Ok(id),
            Err(failure) if failure.is_unknown() => {
                Err(Failure::Refused(10250, "not prepared".to_owned()))
            }
            Err(failure) => Err(failure),
            Ok(_) => Err(Failure::Unknown),
        }
    }
}

pub(crate) fn params(values: &[i64]) -> ParamsBuf {
    let values: Vec<ValueRef<'_>> = values.iter().map(|v| ValueRef::Integer(*v)).collect();
    ParamsBuf::from_values(&values)
}
