//! Draws text tables.

use std::io::{self, Write};

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// The border style of a table.
pub(crate) struct Grid {
    /// The rules above and below the header and below the last row, each as left end, crossing and right end.
    pub(crate) top: Option<[&'static str; 3]>,
    pub(crate) middle: Option<[&'static str; 3]>,
    pub(crate) bottom: Option<[&'static str; 3]>,
    /// The character that rules are drawn with.
    fill: &'static str,
    /// Left of, between and right of the cells.
    bars: [&'static str; 3],
    /// How much wider a rule segment is than its cell.
    padding: usize,
    /// Whether column names are centred.
    centred: bool,
    /// What separates rows if any of them spans several lines.
    between: Between,
}

/// What separates rows.
enum Between {
    Rule,
    Line,
    Nothing,
}

/// The width of a column.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Width {
    pub(crate) width: usize,
    /// Whether values are right-aligned.
    pub(crate) right: bool,
    /// Whether longer values are wrapped.
    pub(crate) wraps: bool,
}

pub(crate) const TABLE: Grid = Grid {
    top: Some(["+", "+", "+"]),
    middle: Some(["+", "+", "+"]),
    bottom: Some(["+", "+", "+"]),
    fill: "-",
    bars: ["| ", " | ", " |"],
    padding: 2,
    centred: true,
    between: Between::Rule,
};

pub(crate) const BOX: Grid = Grid {
    top: Some(["┌", "┬", "┐"]),
    middle: Some(["├", "┼", "┤"]),
    bottom: Some(["└", "┴", "┘"]),
    fill: "─",
    bars: ["│ ", " │ ", " │"],
    ..TABLE
};

pub(crate) const MARKDOWN: Grid = Grid {
    top: None,
    middle: Some(["|", "|", "|"]),
    bottom: None,
    between: Between::Nothing,
    ..TABLE
};

pub(crate) const COLUMN: Grid = Grid {
    top: None,
    middle: Some(["", "  ", ""]),
    bottom: None,
    fill: "-",
    bars: ["", "  ", ""],
    padding: 0,
    centred: false,
    between: Between::Line,
};

/// Columns are not made narrower than this to fit a line.
const NARROW: usize = 8;

impl Grid {
    /// Narrows the widest columns until a row fits a line of this width. Their values are wrapped.
    pub(crate) fn fit(&self, widths: &mut [Width], line: usize) {
        let [left, between, right] = self.bars.map(UnicodeWidthStr::width);
        let bars = left + between * widths.len().saturating_sub(1) + right;
        let available = line.saturating_sub(bars);
        // Widths that the user chose are kept.
        let narrowed = |column: &Width, most: usize| {
            if column.wraps {
                column.width
            } else {
                column.width.min(most)
            }
        };
        let all = |most| {
            let widths = widths.iter().map(|column| narrowed(column, most));
            widths.fold(0, usize::saturating_add)
        };
        if all(usize::MAX) <= available {
            return;
        }
        let most = (NARROW..=available).rfind(|most| all(*most) <= available);
        let most = most.unwrap_or(NARROW);
        for column in widths {
            let width = narrowed(column, most);
            column.wraps |= width < column.width;
            column.width = width;
        }
    }

    pub(crate) fn rule(
        &self,
        out: &mut impl Write,
        widths: &[Width],
        ends: Option<[&str; 3]>,
    ) -> io::Result<()> {
        let Some([left, crossing, right]) = ends else {
            return Ok(());
        };
        let parts = widths
            .iter()
            .map(|column| self.fill.repeat(column.width + self.padding));
        let parts = parts.collect::<Vec<_>>().join(crossing);
        writeln!(out, "{left}{parts}{right}")
    }

    /// Writes the header, truncating long names.
    pub(crate) fn names(
        &self,
        out: &mut impl Write,
        widths: &[Width],
        names: &[String],
    ) -> io::Result<()> {
        let cut = |(name, column): (&String, &Width)| wrap(name, column).swap_remove(0);
        let names: Vec<String> = names.iter().zip(widths).map(cut).collect();
        self.line(out, widths, &names, self.centred)
    }

    /// Writes rows. Values that are too long for their columns take several lines.
    pub(crate) fn rows(
        &self,
        out: &mut impl Write,
        widths: &[Width],
        mut rows: impl Iterator<Item = Vec<String>>,
    ) -> io::Result<()> {
        if !widths.iter().any(|column| column.wraps) {
            return rows.try_for_each(|row| self.line(out, widths, &row, false));
        }
        let wrapped = rows.map(|row| {
            let cells = row.iter().zip(widths);
            cells.map(|(cell, column)| wrap(cell, column)).collect()
        });
        let wrapped: Vec<Vec<Vec<String>>> = wrapped.collect();
        let apart = wrapped.iter().flatten().any(|lines| lines.len() > 1);
        for (index, cells) in wrapped.iter().enumerate() {
            match self.between {
                Between::Rule if apart && index > 0 => self.rule(out, widths, self.middle)?,
                Between::Line if apart && index > 0 => writeln!(out)?,
                _ => {}
            }
            let height = cells.iter().map(Vec::len).max().unwrap_or(0);
            for line in 0..height {
                let parts = cells.iter().map(|lines| lines.get(line).cloned());
                let parts: Vec<String> = parts.map(Option::unwrap_or_default).collect();
                self.line(out, widths, &parts, false)?;
            }
        }
        Ok(())
    }

    fn line(
        &self,
        out: &mut impl Write,
        widths: &[Width],
        cells: &[String],
        centred: bool,
    ) -> io::Result<()> {
        let [left, between, right] = self.bars;
        for (index, (cell, column)) in cells.iter().zip(widths).enumerate() {
            let gap = column.width.saturating_sub(cell.width());
            let before = match (centred, column.right) {
                (true, _) => gap / 2,
                (false, true) => gap,
                (false, false) => 0,
            };
            let after = gap - before;
            let bar = if index == 0 { left } else { between };
            // Widths in format strings are limited to 16 bits.
            let [before, after] = [before, after].map(|spaces| " ".repeat(spaces));
            write!(out, "{bar}{before}{cell}{after}")?;
        }
        writeln!(out, "{right}")
    }
}

/// Wraps text to a column's width. Returns at least one line.
fn wrap(text: &str, column: &Width) -> Vec<String> {
    if !column.wraps {
        return vec![text.to_owned()];
    }
    let mut lines = vec![String::new()];
    let mut used = 0;
    for c in text.chars() {
        let taken = c.width().unwrap_or(0);
        if used + taken > column.width && used > 0 {
            lines.push(String::new());
            used = 0;
        }
        used += taken;
        if let Some(line) = lines.last_mut() {
            line.push(c);
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_may_be_wider_than_a_format_allows() {
        let widths = [70_000, 3].map(|width| Width {
            width,
            right: false,
            wraps: false,
        });
        let mut out = Vec::new();
        let cells = ["a", "b"].map(str::to_owned);
        TABLE
            .line(&mut out, &widths, &cells, false)
            .expect("memory takes it");
        let length = "| ".len() + 70_000 + " | ".len() + 3 + " |\n".len();
        assert_eq!(out.len(), length);
    }
}
