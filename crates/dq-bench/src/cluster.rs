//! Go processes, each a node and its clients, which form a cluster on a C library. The program is `go/service`, or another
//! with the same arguments and commands.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use dq_blackbox::servers::free_address;
use dq_blackbox::testutil::{TIMEOUT, wait_for};
use dq_blackbox::tls::{Authority, Files, Flaw};
use dq_client::{Config, MemStore, Role};

/// Builds `go/service` with Debian's go-dqlite, and returns its path in a directory.
pub(crate) fn build(dir: &Path) -> io::Result<PathBuf> {
    let program = dir.canonicalize()?.join("service");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat-tests/go/service");
    let built = Command::new("go")
        .args(["build", "-tags", "libsqlite3", "-o"])
        .arg(&program)
        .arg(".")
        .envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")])
        .env("CGO_LDFLAGS_ALLOW", "-Wl,-z,.*")
        .current_dir(source)
        .status()?;
    if !built.success() {
        let why = "go/service cannot be built (packages golang-github-canonical-go-dqlite-dev and libdqlite-dev)";
        return Err(io::Error::other(why));
    }
    Ok(program)
}

/// Returns a directory below `dir` in which programs and the linker find dq's C library: `file`, or else the one that was
/// built with this program.
pub(crate) fn library(dir: &Path, file: Option<&Path>) -> io::Result<PathBuf> {
    let built = std::env::current_exe()?.with_file_name("libdqlite.so");
    let file = file.unwrap_or(&built);
    let ours = dir.canonicalize()?.join("bench-capi");
    std::fs::create_dir_all(&ours)?;
    let mut code = std::fs::read(file)
        .map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
    for name in ["libdqlite.so", "libdqlite.so.1"] {
        std::fs::write(ours.join(name), &code)?;
    }
    // Debian's programs expect the results of 1.18.7. scripts/build-capi changes the same text, but would compile everything again.
    let version = b"1.18.8@dq-";
    if let Some(at) = code.windows(version.len()).position(|it| it == version) {
        code[at..at + version.len()].copy_from_slice(b"1.18.7@dq-");
    }
    std::fs::write(ours.join("libdqlite.so.0"), &code)?;
    Ok(ours)
}

/// Processes that form a cluster. Their data goes with them.
pub(crate) struct Cluster {
    files: Files,
    pub(crate) members: Vec<Member>,
    dir: tempfile::TempDir,
}

/// A process with a node and clients.
pub(crate) struct Member {
    child: Child,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
    address: String,
}

impl Drop for Member {
    fn drop(&mut self) {
        // Its result is not needed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Member {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn kill(&mut self) -> io::Result<()> {
        self.child.kill()
    }

    /// Prepares a load. It begins with [`Member::go`].
    pub(crate) fn prepare(&mut self, load: &str, workers: usize, seconds: f64) -> io::Result<()> {
        writeln!(self.commands, "{load} {workers} {seconds}")
    }

    pub(crate) fn go(&mut self) -> io::Result<()> {
        writeln!(self.commands)
    }

    /// Sends a command, and returns its response.
    pub(crate) fn ask(&mut self, command: &str) -> io::Result<String> {
        writeln!(self.commands, "{command}")?;
        self.response()
    }

    /// Returns the next line of the process.
    pub(crate) fn response(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.responses.read_line(&mut line)? {
            0 => Err(io::Error::other(format!(
                "the process at {} has exited",
                self.address
            ))),
            _ => Ok(line),
        }
    }
}

impl Cluster {
    /// Starts members on loopback. `library` is the directory of dq's, or `None` for the installed one.
    pub(crate) fn start(
        program: &Path,
        library: Option<&Path>,
        nodes: usize,
        dir: &Path,
    ) -> io::Result<Cluster> {
        let mut cluster = Cluster::new(dir, &["127.0.0.1"])?;
        for _ in 0..nodes {
            let mut command = Command::new(program);
            match library {
                Some(dir) => command.env("LD_LIBRARY_PATH", dir),
                None => command.env_remove("LD_LIBRARY_PATH"),
            };
            cluster.add(command, free_address()?)?;
        }
        Ok(cluster)
    }

    /// Returns a cluster without members, and with a certificate for these hosts.
    pub(crate) fn new(dir: &Path, hosts: &[&str]) -> io::Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("service").tempdir_in(dir)?;
        let names = [&["cluster"], hosts].concat();
        Ok(Cluster {
            files: Authority::new().issue(dir.path(), &names, Flaw::None),
            members: Vec::new(),
            dir,
        })
    }

    /// Starts a process, which joins the others, and waits until it is a member.
    pub(crate) fn add(&mut self, mut command: Command, address: String) -> io::Result<()> {
        let dir = self.dir.path().join(&address);
        std::fs::create_dir_all(&dir)?;
        let Files { cert, key, ca } = &self.files;
        let mut child = command
            .arg(dir)
            .arg(&address)
            .args([cert, key, ca])
            .args(self.members.iter().map(|member| &member.address))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (Some(commands), Some(responses)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("a process without pipes"));
        };
        let responses = BufReader::new(responses);
        let mut member = Member {
            child,
            commands,
            responses,
            address,
        };
        member.response()?;
        self.members.push(member);
        Ok(())
    }

    /// Waits until all members vote, and returns the position of the leader.
    pub(crate) fn leader(&self) -> io::Result<usize> {
        let mut addresses = self.members.iter().map(|member| &member.address);
        let config = Config::new().tls(self.files.config());
        let client = dq_client::Cluster::new(config, MemStore::new(addresses.clone()));
        wait_for(TIMEOUT, "all members vote", || {
            let members = client.members().unwrap_or_default();
            members.iter().filter(|it| it.role == Role::Voter).count() == self.members.len()
        });
        let leader = client.leader().map_err(io::Error::other)?;
        let position = addresses.position(|address| *address == leader.address);
        position.ok_or_else(|| io::Error::other("the leader is not a member"))
    }
}
