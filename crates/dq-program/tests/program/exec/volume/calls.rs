//! Locks, mappings, permissions, and each call that promises durability.

use super::*;

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../compat-tests/python/volume.py"
);

#[test]
#[ignore = "needs root, FUSE and python3"]
fn locks_mappings_and_permissions_work_as_in_a_plain_directory() {
    needs!("python3");
    let server = or_return!(node());
    let (plain, script) = (
        TempDir::new().expect("a directory"),
        format!("python3 '{SCRIPT}'"),
    );
    shell(&plain, &script);
    Machine::with_volume("app", [&server]).run(&[LONG_LEASE], &script);
    assert_eq!(tree(export(&server, "app")), tree(&plain));
}

#[test]
#[ignore = "needs root, FUSE and python3"]
fn each_barrier_stores_all_earlier_changes() {
    needs!("python3");
    let server = or_return!(node());
    let interpreter = shell(".", "python3 -c 'import sys; print(sys.executable)'");
    for (number, call) in [
        "fsync(f)",
        "fdatasync(f)",
        "fsync(open('.', O_RDONLY))",
        "close(f)",
        "write(open('other', O_CREAT | O_WRONLY | O_SYNC), b'x')",
        "rename('file', 'other')",
        "link('file', 'other')",
        "unlink('file')",
        "rmdir('empty')",
        "m = mmap(f, 1); m[:] = b'x'; m.flush()",
        "fsync(f); m = mmap(f, 1); m[:] = b'x'; close(f)",
        "fsync(f); close(open('file', O_WRONLY | O_TRUNC))",
        "write(j := open('file-journal', O_CREAT | O_WRONLY), b'x' * 99); fsync(j)",
        "write(s := open('file-shm', O_CREAT | O_WRONLY), b'x'); close(s)",
    ]
    .into_iter()
    .enumerate()
    {
        let script = format!(
            "from os import *; from mmap import mmap; chdir('db')
mkdir('empty'); write(open('earlier', O_CREAT | O_RDWR), b'text'); write(f := open('file', O_CREAT | O_RDWR), b'text')
{call}; write(1, b'returned\\n'); read(0, 1)"
        );
        let (name, program) = (
            format!("case{number}"),
            [interpreter.trim(), "-ISc", &script],
        );
        let machine = Machine::with_volume(&name, [&server]);
        let holder = Running::start(machine.exec(&[LONG_LEASE], &program));
        holder.expect("returned");
        holder.crash();

        let plain = TempDir::new().expect("a directory");
        fs::create_dir(plain.path().join("db")).expect("created");
        Command::new(program[0])
            .args(&program[1..])
            .current_dir(&plain)
            .succeeds();
        assert_eq!(
            tree(export(&server, &name)),
            tree(plain.path().join("db")),
            "{call}"
        );
    }
}
