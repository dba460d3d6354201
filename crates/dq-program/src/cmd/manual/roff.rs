//! Converts a Markdown guide to a manual page, for machines without a browser.
//!
//! It supports what dq's manual uses: headings, paragraphs, lists, tables and code. Each table row becomes a tagged
//! paragraph.

use std::fmt::Write;

/// The roff output so far, and the current paragraph.
#[derive(Default)]
struct Page {
    out: String,
    /// The macro that begins the paragraph.
    begin: String,
    text: String,
    is_code: bool,
    /// The column names of the current table.
    columns: Option<Vec<String>>,
}

/// Returns the manual page NAME(7) of a guide.
pub(crate) fn page(name: &str, about: &str, guide: &str) -> String {
    let mut page = Page::default();
    let (upper, name) = (escaped(&name.to_uppercase()), escaped(name));
    page.line(&format!(".TH {upper} 7"));
    page.line(&format!(".SH NAME\n{name} \\- {}", escaped(about)));
    let mut is_fenced = false;
    for line in guide.lines() {
        if line.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
            page.end();
        } else if is_fenced {
            page.code(line);
        } else {
            page.markdown(line);
        }
    }
    page.end();
    page.out
}

impl Page {
    fn line(&mut self, line: &str) {
        self.out.push_str(line);
        self.out.push('\n');
    }

    /// Handles a line outside a code fence.
    fn markdown(&mut self, line: &str) {
        let text = line.trim();
        let number = text
            .split_once(". ")
            .filter(|(number, _)| number.parse::<u8>().is_ok());
        if text.is_empty() {
            // Code may have empty lines.
            if self.is_code {
                self.text.push('\n')
            } else {
                self.end()
            }
        } else if line.starts_with("    ") && (self.is_code || self.text.is_empty()) {
            self.code(line);
        } else if let Some(title) = text.strip_prefix("### ") {
            self.heading(".SS", title);
        } else if let Some(title) = text.strip_prefix("## ") {
            self.heading(".SH", title);
        } else if text.starts_with("# ") || text.starts_with("<!--") {
            self.end();
        } else if text.starts_with('|') {
            self.row(text);
        } else if let Some(item) = text.strip_prefix("- ") {
            self.begin(".IP \\(bu 2", item);
        } else if let Some((number, item)) = number {
            self.begin(&format!(".IP {number}. 4"), item);
        } else if self.text.is_empty() || self.is_code {
            // Within an item, the paragraph is indented.
            let begin = if line.starts_with("  ") { ".IP" } else { ".PP" };
            self.begin(begin, text);
        } else {
            self.text.push(' ');
            self.text.push_str(text);
        }
    }

    fn heading(&mut self, macro_name: &str, title: &str) {
        self.end();
        self.line(&format!("{macro_name} {}", inline(title)));
    }

    fn begin(&mut self, begin: &str, text: &str) {
        self.end();
        (self.begin, self.text) = (begin.to_owned(), text.to_owned());
    }

    fn code(&mut self, line: &str) {
        if !self.is_code {
            self.end();
            self.is_code = true;
        }
        self.text.push_str(line);
        self.text.push('\n');
    }

    fn row(&mut self, row: &str) {
        if self.columns.is_none() {
            self.end();
        }
        // A bar within a cell is escaped.
        let row = row.trim_matches('|').replace("\\|", "\0");
        let mut cells = row.split('|').map(|cell| cell.trim().replace('\0', "|"));
        let Some(names) = &self.columns else {
            self.columns = Some(cells.collect());
            return;
        };
        let Some(first) = cells.next().filter(|cell| !cell.starts_with("--")) else {
            return;
        };
        let named = names.len() > 2;
        let rest = cells.zip(&names[1..]).filter(|(cell, _)| !cell.is_empty());
        let rest = rest.map(|(cell, name)| {
            if named {
                format!("{name}: {cell}")
            } else {
                cell
            }
        });
        let rest: Vec<String> = rest.collect();
        let term = format!(
            ".TP\n{}\n{}",
            text_line(&first),
            text_line(&rest.join("; "))
        );
        self.line(&term);
    }

    /// Writes the current paragraph.
    fn end(&mut self) {
        self.columns = None;
        let text = std::mem::take(&mut self.text);
        if std::mem::take(&mut self.is_code) {
            let lines = text.trim_end().lines();
            let indent = lines.clone().filter(|line| !line.is_empty());
            let indent = indent
                .map(|line| line.len() - line.trim_start().len())
                .min();
            self.line(".PP\n.RS 4\n.nf");
            for line in lines {
                let line = escaped(line.get(indent.unwrap_or(0)..).unwrap_or_default());
                self.line(&guarded(line));
            }
            self.line(".fi\n.RE");
        } else if !text.is_empty() {
            let begin = std::mem::take(&mut self.begin);
            let _ = writeln!(self.out, "{begin}\n{}", text_line(&text));
        }
    }
}

/// Formats text as a line that roff will not take for a request.
fn text_line(text: &str) -> String {
    guarded(inline(text))
}

fn guarded(line: String) -> String {
    if line.starts_with(['.', '\'']) {
        format!("\\&{line}")
    } else {
        line
    }
}

/// Escapes the characters that are special to roff.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\e"),
            '-' => out.push_str("\\-"),
            '\'' => out.push_str("\\(aq"),
            '`' => out.push_str("\\(ga"),
            '^' => out.push_str("\\(ha"),
            '~' => out.push_str("\\(ti"),
            c => out.push(c),
        }
    }
    out
}

/// Converts inline code, emphasis and link texts.
fn inline(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(['`', '*', '[']) {
        out.push_str(&escaped(&rest[..at]));
        rest = &rest[at..];
        let (font, mark) = match rest {
            _ if rest.starts_with("**") => ("\\fB", "**"),
            _ if rest.starts_with('`') => ("\\fB", "`"),
            _ if rest.starts_with('*') => ("\\fI", "*"),
            _ => ("", "]("),
        };
        let content = &rest[if font.is_empty() { 1 } else { mark.len() }..];
        let Some((inner, behind)) = content
            .split_once(mark)
            .filter(|(inner, _)| !inner.is_empty())
        else {
            // An unmatched marker is a literal character.
            out.push_str(&escaped(&rest[..1]));
            rest = &rest[1..];
            continue;
        };
        rest = behind;
        match mark {
            "](" => {
                out.push_str(&inline(inner));
                rest = behind.split_once(')').map_or("", |(_, behind)| behind);
            }
            "`" => {
                let _ = write!(out, "{font}{}\\fR", escaped(inner));
            }
            _ => {
                let _ = write!(out, "{font}{}\\fR", escaped(&inner.replace('`', "")));
            }
        }
    }
    out + &escaped(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_becomes_a_manual_page() {
        let guide = "# Operating\n\nBegin with `dq status`, see\n[the *list*](#list).\n\n\
                     ## Steps\n\n1. One\n   goes on.\n\n       dq run \\\n           --dir x\n\n2. Two\n\n- .dot\n\n\
                     | symptom | step |\n|---|---|\n| **No** leader | a \\| b |\n\nEnd * 2.\n";
        let want = ".TH DQ 7\n.SH NAME\ndq \\- about\n\
                    .PP\nBegin with \\fBdq status\\fR, see the \\fIlist\\fR.\n\
                    .SH Steps\n.IP 1. 4\nOne goes on.\n.PP\n.RS 4\n.nf\ndq run \\e\n    \\-\\-dir x\n.fi\n.RE\n\
                    .IP 2. 4\nTwo\n.IP \\(bu 2\n\\&.dot\n\
                    .TP\n\\fBNo\\fR leader\na | b\n.PP\nEnd * 2.\n";
        assert_eq!(page("dq", "about", guide), want);
    }
}
