//! dq with third-party clients, SQLite extensions and an S3 server.

mod django;
mod extensions;
mod failover;
mod go;
mod http_rqlite;
mod loading;
mod mount;
mod preloading;
mod python;
mod s3;
mod sqlite_extension;
