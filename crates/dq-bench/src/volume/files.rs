//! Large and small files, and commits beside an upload. The mount is left out, since it does not replicate files.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::thread;
use std::time::Instant;

use dq_blackbox::rng::Rng;

use super::{Options, Result, Site, sqlite};
use crate::document;
use crate::measurements::{median, short};

/// The size of a read or write, as in Go's `io.Copy`.
const CHUNK: usize = 32 << 10;

pub(super) fn measure(options: &Options, site: &Site<'_>) -> Result<String> {
    let (holder, _standby) = (site.holder("app")?, site.standby("app")?);
    let mut text = format!(
        "A standby follows. The large file has {} MB, and {} small ones have 2 KB each. Every file is synced.\n\n{}",
        options.large,
        options.small,
        document::head("Load", ["Plain directory", "Volume"])
    );
    let (plain, volume) = (
        column(options, site.dir.path())?,
        column(options, &holder.directory)?,
    );
    for ((label, plain), (_, volume)) in plain.into_iter().zip(volume) {
        text += &document::row(label, [plain, volume].map(short));
    }
    Ok(text)
}

fn column(options: &Options, dir: &Path) -> Result<Vec<(&'static str, f64)>> {
    let (data, large) = (
        Rng::new(1).bytes(usize::from(options.large) * 1_000_000),
        dir.join("large"),
    );
    let mut rows = vec![
        (
            "Write a large file (MB/s)",
            rate(options.large, || write(&large, &data))?,
        ),
        (
            "Read it from the cache (MB/s)",
            cached_rate(options.large, || read(&large))?,
        ),
    ];

    let (db, mut times) = (
        sqlite::create(&dir.join("app.db"), "WAL", "FULL")?,
        Vec::new(),
    );
    let speed = thread::scope(|scope| -> Result<f64> {
        let upload = scope.spawn(|| rate(options.large, || write(&dir.join("upload"), &data)));
        while times.is_empty() || !upload.is_finished() {
            let began = Instant::now();
            sqlite::commit(&db)?;
            times.push(began.elapsed().as_secs_f64() * 1e3);
        }
        Ok(upload.join().expect("it does not panic")?)
    })?;
    let slowest = times.iter().copied().fold(0.0, f64::max);

    let data = Rng::new(2).bytes(2000);
    let small = || (0..options.small).map(|number| dir.join(number.to_string()));
    rows.extend([
        ("Write a large file beside commits (MB/s)", speed),
        ("Median commit meanwhile (ms)", median(times)),
        ("Slowest commit meanwhile (ms)", slowest),
        (
            "Write small files (files/s)",
            rate(options.small, || {
                small().try_for_each(|it| write(&it, &data))
            })?,
        ),
        (
            "Read them from the cache (files/s)",
            cached_rate(options.small, || small().try_for_each(|it| read(&it)))?,
        ),
        (
            "Delete them (files/s)",
            rate(options.small, || small().try_for_each(fs::remove_file))?,
        ),
    ]);
    Ok(rows)
}

fn write(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    data.chunks(CHUNK).try_for_each(|it| file.write_all(it))?;
    file.sync_all()
}

fn read(path: &Path) -> io::Result<()> {
    let (mut file, mut buffer) = (File::open(path)?, [0; CHUNK]);
    while file.read(&mut buffer)? > 0 {}
    Ok(())
}

/// Returns the amount per second.
fn rate(amount: u16, act: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
    let began = Instant::now();
    act()?;
    Ok(f64::from(amount) / began.elapsed().as_secs_f64())
}

/// Returns the median of several runs, of which the first fills the cache.
fn cached_rate(amount: u16, act: impl Fn() -> io::Result<()>) -> io::Result<f64> {
    let rates: io::Result<_> = (0..5).map(|_| rate(amount, &act)).collect();
    rates.map(median)
}
