//! The destination of the shell's output: standard output, or temporarily a file.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

/// Writes to a file if one is open, and else to `main`.
pub(crate) struct Sink<W> {
    pub(crate) main: W,
    file: Option<BufWriter<File>>,
    /// For `.once`: the number of statements and commands until the file is closed.
    left: Option<u8>,
}

impl<W: Write> Sink<W> {
    pub(crate) fn new(main: W) -> Sink<W> {
        Sink {
            main,
            file: None,
            left: None,
        }
    }

    /// Redirects output to a new file, from now on or for one statement or command.
    pub(crate) fn open(&mut self, path: &Path, once: bool) -> io::Result<()> {
        self.close()?;
        self.file = Some(BufWriter::new(File::create(path)?));
        // The command that opens the file counts too.
        self.left = once.then_some(2);
        Ok(())
    }

    /// Returns to the main output.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        self.left = None;
        match self.file.take() {
            Some(mut file) => file.flush(),
            None => Ok(()),
        }
    }

    /// Returns whether a file is open.
    pub(crate) fn is_file(&self) -> bool {
        self.file.is_some()
    }

    /// Marks the end of a statement's or command's output.
    pub(crate) fn step(&mut self) -> io::Result<()> {
        match &mut self.left {
            None => Ok(()),
            Some(left) if *left > 1 => {
                *left -= 1;
                Ok(())
            }
            Some(_) => self.close(),
        }
    }
}

impl<W: Write> Write for Sink<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.file {
            Some(file) => file.write(bytes),
            None => self.main.write(bytes),
        }
    }

    // Values are short, and a buffer takes them much faster this way than through `write`.
    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.file {
            Some(file) => file.write_all(bytes),
            None => self.main.write_all(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.file {
            Some(file) => file.flush(),
            None => self.main.flush(),
        }
    }
}
