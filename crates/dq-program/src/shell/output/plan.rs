//! EXPLAIN as a table with indented loops, and EXPLAIN QUERY PLAN as a tree.

use std::io::{self, Write};

use unicode_width::UnicodeWidthStr;

use crate::sql::splitter::words;

/// Which kind of EXPLAIN a statement is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Explained {
    No,
    /// EXPLAIN: the bytecode program.
    Program,
    /// EXPLAIN QUERY PLAN.
    Plan,
}

/// Minimum widths of a program's columns.
const WIDTHS: [usize; 8] = [4, 13, 4, 4, 4, 13, 2, 13];

/// Column indexes of the address, the opcode and the first two operands.
const ADDRESS: usize = 0;
const OPCODE: usize = 1;
const P1: usize = 2;
const P2: usize = 3;

/// Opcodes that end a loop or subroutine whose start is their second operand.
const NEXT: [&str; 6] = ["Next", "Prev", "Return", "SorterNext", "VNext", "VPrev"];

/// Opcodes that begin a loop which a Goto closes.
const BEGINS: [&str; 5] = ["Rewind", "RowSetRead", "SeekGT", "SeekLT", "Yield"];

/// Returns which kind of EXPLAIN a statement is.
pub(crate) fn explained(sql: &str) -> Explained {
    let mut words = words(sql);
    let mut next_is = |wanted: &str| {
        let word = words.next();
        word.is_some_and(|word| word.eq_ignore_ascii_case(wanted))
    };
    match next_is("EXPLAIN") {
        true if next_is("QUERY") && next_is("PLAN") => Explained::Plan,
        true => Explained::Program,
        false => Explained::No,
    }
}

/// Writes a program with one instruction per line, indenting loop bodies.
pub(crate) fn write_program(
    out: &mut impl Write,
    names: &[&str],
    program: &[Vec<String>],
) -> io::Result<()> {
    if program.is_empty() {
        return Ok(());
    }
    let rule = |at: usize| "-".repeat(width(at, names[at]));
    write_line(out, names.iter().copied(), true)?;
    let rules: Vec<String> = (0..names.len()).map(rule).collect();
    write_line(out, rules.iter().map(String::as_str), true)?;
    for (instruction, indent) in program.iter().zip(indents(program)) {
        let opcode = instruction.get(OPCODE).map_or("", String::as_str);
        let opcode = format!("{:indent$}{opcode:13}", "");
        let cells = instruction.iter().enumerate();
        let cells = cells.map(|(at, cell)| if at == OPCODE { &opcode } else { cell });
        write_line(out, cells.map(String::as_str), false)?;
    }
    Ok(())
}

fn width(at: usize, text: &str) -> usize {
    text.width().max(WIDTHS.get(at).copied().unwrap_or(0))
}

fn write_line<'t>(
    out: &mut impl Write,
    cells: impl ExactSizeIterator<Item = &'t str>,
    to_the_end: bool,
) -> io::Result<()> {
    let last = cells.len().saturating_sub(1);
    for (at, cell) in cells.enumerate() {
        let gap = width(at, cell) - cell.width();
        match at < last {
            true => write!(out, "{cell}{:gap$}  ", "")?,
            false if to_the_end => writeln!(out, "{cell}{:gap$}", "")?,
            false => writeln!(out, "{cell}")?,
        }
    }
    Ok(())
}

/// Returns the indentation of each instruction.
fn indents(program: &[Vec<String>]) -> Vec<usize> {
    let mut indents = vec![0; program.len()];
    let is_in = |list: &[&str], at: usize| list.contains(&program[at][OPCODE].as_str());
    let operand = |at: usize, column: usize| program[at][column].parse().unwrap_or(0);
    for at in 0..program.len() {
        if program[at].len() <= P2 {
            continue;
        }
        // Trigger programs follow the main one, each with its own addresses.
        let first = at.saturating_sub(operand(at, ADDRESS));
        let begin: usize = first + operand(at, P2);
        let ends_loop = match program[at][OPCODE].as_str() {
            "Goto" => begin < at && (is_in(&BEGINS, begin) || operand(at, P1) != 0),
            _ => is_in(&NEXT, at) && begin > first,
        };
        if ends_loop && begin < at {
            indents[begin..at]
                .iter_mut()
                .for_each(|indent| *indent += 2);
        }
    }
    indents
}

/// A step of a plan.
pub(crate) struct Step {
    pub(crate) id: i64,
    /// The id of the parent step, or 0.
    pub(crate) parent: i64,
    pub(crate) detail: String,
}

/// Writes a plan, if it has steps.
pub(crate) fn write(out: &mut impl Write, steps: &[Step]) -> io::Result<()> {
    if steps.is_empty() {
        return Ok(());
    }
    writeln!(out, "QUERY PLAN")?;
    // A depth-first traversal. Each stack entry carries the branches to draw on its left.
    let mut waiting = children(steps, 0, "");
    while let Some((step, branches, is_last)) = waiting.pop() {
        let (turn, below) = if is_last {
            ("`--", "   ")
        } else {
            ("|--", "|  ")
        };
        writeln!(out, "{branches}{turn}{}", step.detail)?;
        waiting.extend(children(steps, step.id, &format!("{branches}{below}")));
    }
    Ok(())
}

/// Returns a step's children in reverse order. Their ids are larger than their parent's.
fn children<'s>(steps: &'s [Step], parent: i64, branches: &str) -> Vec<(&'s Step, String, bool)> {
    let steps = steps
        .iter()
        .rev()
        .filter(|step| step.parent == parent && step.id > parent);
    let steps = steps.enumerate();
    steps
        .map(|(index, step)| (step, branches.to_owned(), index == 0))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explain_output_matches_sqlite3() {
        let names = ["addr", "opcode", "p1", "p2", "p3", "p4", "p5", "comment"];
        let program = [
            "0,Init,0,6,0,,0,",
            "1,OpenRead,0,2,0,1,0,",
            "2,Rewind,0,5,0,,0,",
            "3,Column,0,0,1,a text that is long,0,",
            "4,Next,0,3,0,,1,",
            "5,Halt,0,0,0,,0,",
            "6,Goto,0,1,0,,0,",
            "0,Init,0,1,0,,0,",
            "1,Rewind,0,4,0,,0,",
            "2,Column,0,0,1,,0,",
            "3,Next,0,2,0,,0,",
        ];
        let program = program.map(|line| line.split(',').map(str::to_owned).collect());
        let mut out = Vec::new();
        write_program(&mut out, &names, &program).expect("memory takes everything");
        let want = "\
addr  opcode         p1    p2    p3    p4             p5  comment      
----  -------------  ----  ----  ----  -------------  --  -------------
0     Init           0     6     0                    0   
1     OpenRead       0     2     0     1              0   
2     Rewind         0     5     0                    0   
3       Column         0     0     1     a text that is long  0   
4     Next           0     3     0                    1   
5     Halt           0     0     0                    0   
6     Goto           0     1     0                    0   
0     Init           0     1     0                    0   
1     Rewind         0     4     0                    0   
2       Column         0     0     1                    0   
3     Next           0     2     0                    0   
";
        assert_eq!(String::from_utf8(out).expect("text"), want);
    }

    #[test]
    fn explain_kind_is_detected() {
        for (sql, wanted) in [
            ("explain SELECT 1", Explained::Program),
            ("/* a */ EXPLAIN QUERY PLAN SELECT 1", Explained::Plan),
            ("SELECT 'EXPLAIN'", Explained::No),
            ("", Explained::No),
        ] {
            assert_eq!(explained(sql), wanted, "{sql}");
        }
    }
}
