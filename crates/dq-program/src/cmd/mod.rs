//! The operator's commands. `backup` and `restore` are in [`crate::backup`], and `sql` is [`crate::shell`].

pub(crate) mod cert;
pub(crate) mod check;
#[cfg(target_os = "linux")]
pub(crate) mod exec;
pub(crate) mod hash_password;
pub(crate) mod health;
pub(crate) mod manual;
pub(crate) mod member;
pub(crate) mod recover;
pub(crate) mod run;
mod running;
pub(crate) mod secret;
pub(crate) mod statements;
pub(crate) mod status;
#[cfg(target_os = "linux")]
pub(crate) mod volume;
