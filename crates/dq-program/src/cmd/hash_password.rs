//! `dq-server hash-password`: makes a hash for the file of `--http-auth`.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use clap::Args;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use crate::Result;
use crate::http::{COSTS, PASSWORD_MAX, fits_bcrypt};

#[derive(Debug, Args)]
pub(crate) struct HashPassword {
    /// bcrypt cost, from 4 to 15. Each step doubles the time of a guess, and of a user's first request to a node.
    #[arg(long, value_name = "NUMBER", default_value_t = 12, value_parser = clap::value_parser!(u32).range(COSTS))]
    cost: u32,
}

impl HashPassword {
    pub(crate) fn run(&self) -> Result<()> {
        let password = if io::stdin().is_terminal() {
            prompt()?
        } else {
            read_line()?
        };
        if password.is_empty() || !fits_bcrypt(&password) {
            bail!("the password must be 1 to {PASSWORD_MAX} bytes long, without NUL characters");
        }
        let hash = bcrypt::hash(password, self.cost).map_err(|error| error.to_string())?;
        Ok(writeln!(io::stdout(), "{hash}")?)
    }
}

/// Asks for the password on the terminal, without showing it.
fn prompt() -> Result<Vec<u8>> {
    let before = tcgetattr(io::stdin())?;
    let mut hidden = before.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    hidden.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(io::stdin(), SetArg::TCSANOW, &hidden)?;
    let password = write!(io::stderr(), "Password: ").and_then(|()| read_line());
    tcsetattr(io::stdin(), SetArg::TCSANOW, &before)?;
    Ok(password?)
}

fn read_line() -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    io::stdin().lock().take(4096).read_until(b'\n', &mut line)?;
    line.pop_if(|byte| *byte == b'\n');
    line.pop_if(|byte| *byte == b'\r');
    Ok(line)
}
