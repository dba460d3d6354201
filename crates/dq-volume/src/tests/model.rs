//! Random operations on a volume and on a plain directory, with crashes. `DQ_SEED` is the first seed, and `DQ_SEEDS` their number.

use std::fs::{File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};

use fastrand::Rng;

use super::*;
use crate::BLOCK;
use crate::files::{Place, Wait, Writer};

#[test]
fn successor_finds_a_real_state_since_the_last_barrier() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = setting("DQ_SEED", 0);
    (first..first + setting("DQ_SEEDS", 2)).for_each(run);
}

fn run(seed: u64) {
    let (lab, random, data) = (Lab::new(), &mut Rng::with_seed(seed), noise(400_000));
    let mut holder = lab.holder("0");
    for round in 1..=12 {
        let context = format!("seed {seed}, round {round}");
        let plain = lab.directory(&format!("plain-{round}"));
        crate::export(&mut *lab.pool.get().unwrap(), &plain).unwrap();
        let mut permitted = vec![list(&plain)];
        assert!(
            list_copy(&holder) == permitted[0],
            "{context}: the export differs"
        );
        let mut standby = lab.standby(&(round % 3).to_string());
        for _ in 0..random.u32(..120) {
            let wait = holder.call(&timeout(), |files| {
                step(random, &data, files, &plain)?;
                files.wants_merge |= random.u8(..20) == 0;
                Ok(files.wait)
            });
            match wait.expect(&context) {
                Wait::Nothing => continue,
                Wait::Barrier => permitted.clear(),
                Wait::Room(_) => {}
            }
            permitted.push(list(&plain));
            if random.u8(..15) == 0 {
                standby.catch_up().unwrap();
            }
        }
        assert!(
            list_copy(&holder) == list(&plain),
            "{context}: the holder differs"
        );
        drop(holder);
        holder = promote(standby).0;
        assert!(
            permitted.contains(&list_copy(&holder)),
            "{context}: the successor differs"
        );
        let recorded = crate::usage(&mut *lab.pool.get().unwrap()).unwrap();
        assert_eq!(
            recorded,
            Some(holder.queue.with(|files| files.usage)),
            "{context}"
        );
    }
}

/// Tries an operation on the plain directory, which stands in for the kernel's checks, and repeats it on the volume.
fn step(random: &mut Rng, data: &[u8], files: &mut Files, plain: &Path) -> io::Result<()> {
    let [first, second] = [(); 2].map(|()| {
        let directory = random.choice(["", "", "", "d", "e", "d/e"]).unwrap();
        Path::new(directory).join(random.choice(["a", "a", "b", "b", "c", "d", "e"]).unwrap())
    });
    let (Some(from), Some(to)) = (place(files, &first), place(files, &second)) else {
        return Ok(());
    };
    let (path, other) = (plain.join(&first), plain.join(&second));
    let Some(ino) = files.find(from)? else {
        let target = if random.u8(..8) == 0 { "nowhere" } else { "" };
        match from.1 {
            b"d" | b"e" => fs::create_dir(&path)?,
            _ if target.is_empty() => fs::write(&path, "")?,
            _ => symlink(target, &path)?,
        }
        let target = if path.is_symlink() { target } else { "" };
        return files
            .create(
                from,
                path.symlink_metadata()?.mode(),
                (0, 0),
                target.as_bytes(),
            )
            .map(drop);
    };
    let offset = random.u64(..5) * BLOCK + random.choice([0, 0, 1, 777, 9000, BLOCK - 1]).unwrap();
    let writer = Writer::Thread(1);
    match (random.u8(..16), File::options().write(true).open(&path)) {
        (0..6, Ok(file)) => {
            let length = random
                .choice([1, 10, 100, 4096, 4096, 16384, 40_000, 200_000])
                .unwrap();
            let data = if random.u8(..6) == 0 {
                &[0; 20_000]
            } else {
                &data[random.usize(..length + 999)..][..length.min(199_000)]
            };
            file.write_all_at(data, offset)?;
            files.write(ino, offset, data, writer)?;
        }
        (6..10, Ok(file)) => {
            file.set_len(offset)?;
            files.resize(ino, offset, writer)?;
        }
        (10, Ok(file)) => {
            let mode = FILE ^ random.u32(..0o100);
            file.set_permissions(Permissions::from_mode(mode))?;
            files.update(ino, |it| it.mode = mode)?;
        }
        (11, _) if fs::hard_link(&path, &other).is_ok() => files.link(ino, to)?,
        (12, _) if fs::rename(&path, &other).is_ok() => files.rename(from, to, false)?,
        (13, _) if other.exists() && !path.starts_with(&other) && !other.starts_with(&path) => {
            let aside = plain.join("aside");
            for (old, new) in [(&path, &aside), (&other, &path), (&aside, &other)] {
                fs::rename(old, new)?;
            }
            files.rename(from, to, true)?;
        }
        (14, _) => {
            let expected = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
            assert_eq!(
                files.remove(from).map_err(|it| it.kind()),
                expected.map_err(|it| it.kind())
            );
        }
        (15, _) => files.sync(ino, writer),
        _ => {}
    }
    Ok(())
}

fn place<'a>(files: &Files, path: &'a Path) -> Option<Place<'a>> {
    let tree = &files.replica.tree;
    let parent = path
        .parent()?
        .iter()
        .try_fold(ROOT, |parent, name| tree.child(parent, name.as_bytes()))?;
    tree.nodes[&parent]
        .attributes
        .is_directory()
        .then_some((parent, path.file_name()?.as_bytes()))
}
