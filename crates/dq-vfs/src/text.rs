//! Functions on texts in linear time, with the results of SQLite's functions of the same names.
//!
//! SQLite's own take time by the product of their arguments' lengths: a single call may run for hours, and nothing can
//! interrupt it.

use std::collections::HashSet;

use memchr::memmem;

/// Length of a set of characters up to which comparing them one by one is faster.
const FEW: usize = 16;

/// Largest number of characters to trim that are not UTF-8.
const ODD_MAX: usize = 256;

/// Returns whether the byte continues a character of several bytes.
fn is_continuation(byte: u8) -> bool {
    byte & 0xC0 == 0x80
}

/// Returns the length of the first character of a text that is not empty. Any byte from C0 on begins one of several
/// bytes, however many follow, as in SQLite.
fn char_len(text: &[u8]) -> usize {
    if text[0] < 0xC0 {
        return 1;
    }
    let rest = text[1..].iter();
    1 + rest.take_while(|byte| is_continuation(**byte)).count()
}

/// `instr`: returns the position of the first occurrence, from 1 on, in characters or in bytes; 0 if there is none.
pub(crate) fn position(text: &[u8], part: &[u8], in_chars: bool) -> usize {
    if part.is_empty() {
        return 1;
    }
    let begins_within_char = in_chars && is_continuation(part[0]);
    let at = if begins_within_char {
        // Only the text's first byte is looked at although it is none of a character.
        text.starts_with(part).then_some(0)
    } else {
        memmem::find(text, part)
    };
    let Some(at) = at else { return 0 };
    if in_chars && at > 0 {
        let before = text[1..=at].iter();
        1 + before.filter(|byte| !is_continuation(**byte)).count()
    } else {
        1 + at
    }
}

/// Where `replace` finds a pattern, and the length of its result.
pub(crate) struct Replacement<'a> {
    text: &'a [u8],
    finder: memmem::Finder<'a>,
    with: &'a [u8],
    /// Bytes of the result.
    pub(crate) len: usize,
}

impl<'a> Replacement<'a> {
    /// Prepares the replacement of a pattern that is not empty. Returns `None` if the text does not contain it.
    pub(crate) fn new(text: &'a [u8], pattern: &'a [u8], with: &'a [u8]) -> Option<Self> {
        let finder = memmem::Finder::new(pattern);
        let count = finder.find_iter(text).count();
        (count > 0).then(|| Replacement {
            text,
            finder,
            with,
            len: text.len() - count * pattern.len() + count * with.len(),
        })
    }

    /// Passes the parts of the result to `put`, in order.
    pub(crate) fn write(&self, mut put: impl FnMut(&[u8])) {
        let mut rest = 0;
        for at in self.finder.find_iter(self.text) {
            put(&self.text[rest..at]);
            put(self.with);
            rest = at + self.finder.needle().len();
        }
        put(&self.text[rest..]);
    }
}

/// The characters that `trim` removes.
pub(crate) enum CharSet<'a> {
    /// Compared one by one, in this order.
    Few(Vec<&'a [u8]>),
    /// Characters of UTF-8: none is the beginning or the end of another one.
    Many(HashSet<&'a [u8]>),
}

impl<'a> CharSet<'a> {
    /// Returns the characters of a text, up to its first zero byte; `None` if they are many and not UTF-8.
    pub(crate) fn new(text: &'a [u8]) -> Option<CharSet<'a>> {
        let text = &text[..memchr::memchr(0, text).unwrap_or(text.len())];
        if text.len() <= FEW {
            return Some(CharSet::Few(Chars(text).collect()));
        }
        if std::str::from_utf8(text).is_ok() {
            return Some(CharSet::Many(Chars(text).collect()));
        }
        let mut chars = Vec::new();
        for char in Chars(text) {
            if !chars.contains(&char) {
                chars.push(char);
            }
            if chars.len() > ODD_MAX {
                return None;
            }
        }
        Some(CharSet::Few(chars))
    }

    /// Returns the text without these characters at its beginning.
    pub(crate) fn trim_start<'t>(&self, mut text: &'t [u8]) -> &'t [u8] {
        while let Some(len) = self.find(|char| text.starts_with(char), |len| text.get(..len)) {
            text = &text[len..];
        }
        text
    }

    /// Returns the text without these characters at its end.
    pub(crate) fn trim_end<'t>(&self, mut text: &'t [u8]) -> &'t [u8] {
        let at = |text: &'t [u8], len| text.len().checked_sub(len).map(|from| &text[from..]);
        while let Some(len) = self.find(|char| text.ends_with(char), |len| at(text, len)) {
            text = &text[..text.len() - len];
        }
        text
    }

    /// Returns the length of the character that `is_there`; `part` returns so many bytes of the place.
    fn find<'t>(
        &self,
        is_there: impl Fn(&[u8]) -> bool,
        part: impl Fn(usize) -> Option<&'t [u8]>,
    ) -> Option<usize> {
        match self {
            CharSet::Few(chars) => {
                let mut chars = chars.iter();
                chars.find(|char| is_there(char)).map(|char| char.len())
            }
            CharSet::Many(chars) => {
                let is_char = |len: &usize| part(*len).is_some_and(|part| chars.contains(part));
                (1..=4).find(is_char)
            }
        }
    }
}

/// The characters of a text.
pub(crate) struct Chars<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Chars<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        if self.0.is_empty() {
            return None;
        }
        let (char, rest) = self.0.split_at(char_len(self.0));
        self.0 = rest;
        Some(char)
    }
}

/// `unhex`: writes the bytes that pairs of hexadecimal digits stand for, up to the first zero byte, and returns their
/// number. Between pairs there may be characters of `ignored`; any other text gives `None`.
pub(crate) fn unhex(text: &[u8], ignored: &[u8], bytes: &mut [u8]) -> Option<usize> {
    let ignored: HashSet<u32> = Chars(ignored).map(code).collect();
    let mut rest = &text[..memchr::memchr(0, text).unwrap_or(text.len())];
    let mut count = 0;
    let digit = |byte: u8| (byte as char).to_digit(16).map(|digit| digit as u8);
    while let Some(first) = rest.first() {
        if let Some(high) = digit(*first) {
            let low = digit(*rest.get(1)?)?;
            bytes[count] = high << 4 | low;
            count += 1;
            rest = &rest[2..];
        } else {
            let (char, others) = rest.split_at(char_len(rest));
            ignored.get(&code(char))?;
            rest = others;
        }
    }
    Some(count)
}

/// Returns the code of a character as SQLite reads it: one that is not UTF-8 has a code too.
pub(crate) fn code(char: &[u8]) -> u32 {
    let first = u32::from(char[0]);
    let bits = match first {
        0..0xC0 => return first,
        0xC0..0xE0 => first & 0x1F,
        0xE0..0xF0 => first & 0x0F,
        0xF0..0xF8 => first & 0x07,
        0xF8..0xFC => first & 0x03,
        0xFC | 0xFD => first & 0x01,
        _ => 0,
    };
    let rest = char[1..].iter();
    let code = rest.fold(bits, |code, byte| code << 6 | u32::from(byte & 0x3F));
    match code {
        0..0x80 | 0xD800..0xE000 => 0xFFFD,
        code => code,
    }
}
