//! Conformance cases: commands, and the answers that servers have given. `conformance/README.md` describes them.
//!
//! Only requests are parsed. Answers are printed, and compared with the recorded ones as text.

pub mod answer;
mod connection;
mod file;
mod nodes;
pub mod request;
mod run;
pub mod text;

pub use connection::{Connection, Frame};
pub use file::{Case, File, covers};
pub use nodes::memory_dir;
pub use run::Runner;

/// A result whose error is only shown.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
