//! How the time of a takeover and the memory of `exec` depend on a volume's size.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use dq_blackbox::rng::Rng;

use super::{Options, Result, Site};
use crate::document;
use crate::measurements::grouped;

const FILE_BYTES: usize = 20_000;

pub(super) fn measure(options: &Options, site: &Site<'_>) -> Result<String> {
    let columns = [
        "Import (s)",
        "Standby's first copy (s)",
        "Takeover after a crash (s)",
        "Takeover after a machine failure (s)",
        "Holder's peak (MiB)",
        "Standby's peak (MiB)",
    ];
    let mut text = format!(
        "A takeover lasts until the standby's program starts, with the default lease. To simulate a crash, the holder's `exec` is killed. To simulate a machine failure, it stops responding.\n\n{}",
        document::head("Volume", columns)
    );
    for (at, &megabytes) in options.sizes.iter().enumerate() {
        let (name, files) = (
            format!("app{at}"),
            usize::from(megabytes) * 1_000_000 / FILE_BYTES,
        );
        for number in 0..files {
            let (path, content) = file(&site.dir.path().join(&name), number);
            fs::create_dir_all(path.parent().expect("it is in a directory"))?;
            fs::write(path, content)?;
        }
        let began = Instant::now();
        let holder = site.holder(&name)?;
        let imported = Instant::now();
        let mut standby = site.standby(&name)?;
        let (holder_mib, killed) = (holder.peak_mib()?, Instant::now());
        holder.crash()?;
        standby.wait_for_program()?;
        let mut times = vec![imported - began, killed - imported, killed.elapsed()];

        // Reading every file also counts the memory that serving them takes.
        for (path, content) in (0..files).map(|number| file(&standby.directory, number)) {
            if fs::read(&path)? != content {
                return Err(format!("{} differs", path.display()).into());
            }
        }
        let peaks = [holder_mib, standby.peak_mib()?].map(|it| it.to_string());

        let mut former = site.rejoin(&name)?;
        standby.silence()?;
        let silenced = Instant::now();
        let taken_over = former.wait_for_program().map(|()| silenced.elapsed());
        standby.crash()?;
        times.push(taken_over?);

        let times = times.iter().map(|it| format!("{:.1}", it.as_secs_f64()));
        let label = format!(
            "{} MB in {} files",
            grouped(megabytes.into()),
            grouped(files as f64)
        );
        text += &document::row(&label, times.chain(peaks));
    }
    Ok(text)
}

/// Returns a file's path, which is like that of a Git object, and its content.
fn file(top: &Path, number: usize) -> (PathBuf, Vec<u8>) {
    let path = top.join(format!("{:02x}/{number:038x}", number % 256));
    (path, Rng::new(number as u64).bytes(FILE_BYTES))
}
