//! Ordinary jobs through each of dq's interfaces, beside plain SQLite doing the same on a WAL file.
//!
//! There is one node, and all files are in memory, so that only the processor counts. A job's CPU time is that of its program and
//! of all of dq's processes, from its start to its end. Starting a node, a proxy or a mount does not count. Programs are compared
//! with the installed `sqlite3`, and libraries with rusqlite on the same SQLite as dq's.

mod cpu;
mod data;
mod libraries;
mod programs;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use self::data::{Data, Shape};
use crate::document;
use crate::measurements::{grouped, median, median_ratio, short};
use crate::rounds::Rounds;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The large size, as a multiple of the small one.
const SCALE: usize = 100;

/// The sizes, the choice of jobs, and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Rows at the small size. The large one has a hundred times as many.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u16).range(1..=4000))]
    rows: u16,
    /// Rounds of each job on either side; an odd number has a median.
    #[arg(long, default_value = "3")]
    rounds: Rounds,
    /// Run only the jobs whose names contain this text, such as "Mount" or "import CSV". May be repeated.
    #[arg(long, value_name = "TEXT", conflicts_with = "update")]
    only: Vec<String>,
    /// Directory in memory.
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    memory: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

/// The column of the summary that a job belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Bulk,
    Write,
    Lookup,
}

/// Runs a job on dq or else on a file, in an empty directory, and returns its CPU time in milliseconds.
type Run<'d> = Box<dyn Fn(bool, &Path) -> Result<f64> + 'd>;

struct Job<'d> {
    interface: &'static str,
    name: &'static str,
    class: Class,
    run: Run<'d>,
}

/// The result of a job at the small and the large size.
struct Measured {
    interface: &'static str,
    name: String,
    class: Class,
    costs: [Cost; 2],
}

struct Cost {
    sqlite_ms: f64,
    dq_ms: f64,
    ratio: f64,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let mut all = Vec::new();
    for shape in Shape::ALL {
        all.extend(measure(options, shape).map_err(io::Error::other)?);
    }
    let version =
        String::from_utf8_lossy(&Command::new("sqlite3").arg("-version").output()?.stdout)
            .into_owned();
    let method = format!(
        "Medians of {}. Programs are compared with sqlite3 {}, and libraries with SQLite {}.",
        options.rounds,
        version.split(' ').next().unwrap_or_default(),
        rusqlite::version()
    );
    let sizes = [1, SCALE].map(|scale| grouped((usize::from(options.rows) * scale) as f64));
    options
        .output
        .publish("everyday-jobs", &details(&all, &sizes, &method))?;
    options
        .output
        .publish("everyday", &summary(&all, &sizes[1], &method))
}

fn measure(options: &Options, shape: Shape) -> Result<Vec<Measured>> {
    let temporary = || tempfile::tempdir_in(options.memory.canonicalize()?);
    let (small_dir, large_dir, rows) = (temporary()?, temporary()?, usize::from(options.rows));
    let small = Data::new(shape, rows, small_dir.path())?;
    let large = Data::new(shape, rows * SCALE, large_dir.path())?;
    let jobs = |data| {
        programs::jobs(data)
            .into_iter()
            .chain(libraries::jobs(data))
    };
    let mut all = Vec::new();
    for (small, large) in jobs(&small).zip(jobs(&large)) {
        let name = format!("{}{}", large.name, shape.suffix());
        let label = format!("{}: {name}", large.interface);
        if !options.only.is_empty() && !options.only.iter().any(|part| label.contains(part)) {
            continue;
        }
        eprintln!("{label}");
        let cost = |job: &Job<'_>| -> Result<Cost> {
            let times = options
                .rounds
                .run([false, true], |is_dq| (job.run)(is_dq, temporary()?.path()));
            let times = times.map_err(|error| format!("{label}: {error}"))?;
            Ok(Cost {
                sqlite_ms: median(times[0].clone()),
                dq_ms: median(times[1].clone()),
                ratio: median_ratio(&times[1], &times[0]),
            })
        };
        all.push(Measured {
            interface: large.interface,
            class: large.class,
            costs: [cost(&small)?, cost(&large)?],
            name,
        });
    }
    Ok(all)
}

fn details(all: &[Measured], sizes: &[String; 2], method: &str) -> String {
    let columns = sizes.iter().flat_map(|rows| {
        ["SQLite (ms)", "dq (ms)", "Ratio"].map(|what| format!("{what} at {rows} rows"))
    });
    let mut text = format!("CPU time. {method}\n\n{}", document::head("Job", columns));
    for job in all {
        let cells = job
            .costs
            .iter()
            .flat_map(|it| [it.sqlite_ms, it.dq_ms, it.ratio].map(short));
        text += &document::row(&format!("{}: {}", job.interface, job.name), cells);
    }
    text
}

/// Returns a table with a row for each interface, at the large size.
fn summary(all: &[Measured], rows: &str, method: &str) -> String {
    let head = document::head(
        "Interface",
        [
            "Bulk jobs, median",
            "The worst of them",
            "Single inserts",
            "Lookups by key",
        ],
    );
    let mut text =
        format!("CPU time as a multiple of SQLite's, with {rows} rows. {method}\n\n{head}");
    let mut interfaces = Vec::new();
    for job in all {
        if !interfaces.contains(&job.interface) {
            interfaces.push(job.interface);
        }
    }
    for interface in interfaces {
        let of = |class| {
            all.iter()
                .filter(move |job| (job.interface, job.class) == (interface, class))
        };
        let ratio = |job: &Measured| job.costs[1].ratio;
        let typical = |class| {
            of(class)
                .next()
                .map(|_| short(median(of(class).map(ratio).collect())))
        };
        let worst = of(Class::Bulk).max_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        let worst = worst.map(|job| format!("{} ({})", short(ratio(job)), job.name));
        let cells = [
            typical(Class::Bulk),
            worst,
            typical(Class::Write),
            typical(Class::Lookup),
        ];
        text += &document::row(
            interface,
            cells.map(|cell| cell.unwrap_or_else(|| "–".to_owned())),
        );
    }
    text
}
