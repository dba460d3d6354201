//! Conformance cases: commands with the servers' recorded responses. `conformance/README.md` describes the format.
//!
//! Only requests are parsed. Responses are formatted as text and compared with the recorded text.

mod connection;
mod file;
mod nodes;
pub mod request;
pub mod response;
mod run;
pub mod text;

pub use connection::Connection;
pub use file::{Case, File, covers};
pub use nodes::memory_dir;
pub use run::Runner;

/// The name of a dq node that the cases reach through `dq-server proxy`.
pub const PROXY: &str = "proxy";

/// A result whose error is only ever displayed.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
