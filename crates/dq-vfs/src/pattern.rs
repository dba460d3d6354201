//! The patterns of `LIKE` and `GLOB`, with the results of SQLite's functions, also for texts that are not UTF-8.
//!
//! A pattern is a sequence of parts with `%` or `*` between them. Each part stands for a fixed number of characters. The
//! first one has to begin the text, the last one to end it, and each other one is taken where it occurs first. That takes
//! linear time, unless a long part in the middle has `_`, `?` or a set: no simple method finds those in linear time. So
//! the search asks again and again whether it may go on.

use crate::text::{Chars, code};

/// Length of a part in bytes up to which it is compared at each position.
const SHORT: usize = 32;

/// Comparisons between two questions whether to go on: about as long as a thousand steps of a statement.
const ASKED_AFTER: usize = 16 * 1024;

/// The characters that have a meaning in a pattern; 0 where there is none.
#[derive(Clone, Copy)]
pub(crate) struct Syntax {
    /// Stands for any number of characters.
    pub(crate) any: u32,
    /// Stands for one character.
    pub(crate) one: u32,
    /// Begins a set.
    pub(crate) set: u32,
    /// Takes the meaning from the next character.
    pub(crate) escape: u32,
    /// Upper and lower case of ASCII are equal.
    pub(crate) ignores_case: bool,
}

impl Syntax {
    fn fold(&self, char: u32) -> u32 {
        let is_upper = (u32::from(b'A')..=u32::from(b'Z')).contains(&char);
        if is_upper && self.ignores_case {
            char + 0x20
        } else {
            char
        }
    }
}

/// The search was told not to go on.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Stopped;

/// Returns whether the text matches. Neither it nor the pattern has a zero byte.
pub(crate) fn matches(
    pattern: &[u8],
    text: &[u8],
    syntax: &Syntax,
    stops: impl FnMut() -> bool,
) -> Result<bool, Stopped> {
    let mut work = Work { done: 0, stops };
    let mut rest = Items { pattern, syntax };
    let first = rest.part();
    let Some(mut text) = first.strip(text) else {
        return Ok(false);
    };
    if first.is_last {
        return Ok(text.is_empty());
    }
    loop {
        let part = rest.part();
        if part.is_last {
            let end = last_chars(text, part.chars);
            return Ok(end.is_some_and(|end| part.strip(end).is_some()));
        }
        match part.find(text, &mut work)? {
            Some(after) => text = after,
            None => return Ok(false),
        }
    }
}

/// Counts comparisons.
struct Work<F> {
    done: usize,
    stops: F,
}

impl<F: FnMut() -> bool> Work<F> {
    fn add(&mut self, comparisons: usize) -> Result<(), Stopped> {
        self.done += comparisons;
        if self.done < ASKED_AFTER {
            return Ok(());
        }
        self.done = 0;
        if (self.stops)() { Err(Stopped) } else { Ok(()) }
    }
}

/// Takes the first character off a text, and returns its code.
#[inline]
fn take(text: &mut &[u8]) -> Option<u32> {
    let (first, rest) = text.split_first()?;
    if first.is_ascii() {
        *text = rest;
        return Some(u32::from(*first));
    }
    let char = Chars(text).next()?;
    *text = &text[char.len()..];
    Some(code(char))
}

/// Returns the last characters of a text, if it has so many.
fn last_chars(mut text: &[u8], count: usize) -> Option<&[u8]> {
    let end = &text[text.len().checked_sub(count)?..];
    if end.is_ascii() {
        return Some(end);
    }
    // A text that is not UTF-8 can only be read from its beginning.
    for _ in 0..Chars(text).count().checked_sub(count)? {
        take(&mut text);
    }
    Some(text)
}

enum Item<'a> {
    Any,
    One,
    /// In lower case, if the case is ignored.
    Char(u32),
    /// What stands between the brackets.
    Set(&'a [u8]),
    /// An escape at the end of the pattern, or a set without its end. No character matches it.
    Broken,
}

/// The items of a pattern.
#[derive(Clone, Copy)]
struct Items<'a> {
    pattern: &'a [u8],
    syntax: &'a Syntax,
}

impl<'a> Iterator for Items<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        let syntax = self.syntax;
        let plain = |char| Item::Char(syntax.fold(char));
        Some(match take(&mut self.pattern)? {
            char if char == syntax.escape => take(&mut self.pattern).map_or(Item::Broken, plain),
            char if char == syntax.any => Item::Any,
            char if char == syntax.one => Item::One,
            char if char == syntax.set => self.set(),
            char => plain(char),
        })
    }
}

impl<'a> Items<'a> {
    /// Takes a set, whose opening bracket has been taken. Its first member may be a closing one.
    fn set(&mut self) -> Item<'a> {
        let set = std::mem::take(&mut self.pattern);
        let first = usize::from(set.starts_with(b"^"));
        let others = set.get(first + 1..).unwrap_or_default();
        let Some(at) = memchr::memchr(b']', others) else {
            return Item::Broken;
        };
        self.pattern = &others[at + 1..];
        Item::Set(&set[..first + 1 + at])
    }

    /// Takes the next part, and the `%` behind it.
    fn part(&mut self) -> Part<'a> {
        let mut part = Part {
            items: *self,
            chars: 0,
            is_plain: true,
            is_last: true,
        };
        let mut after = self.pattern.len();
        while let Some(item) = self.next() {
            if matches!(item, Item::Any) {
                part.is_last = false;
                break;
            }
            part.chars += 1;
            part.is_plain &= matches!(item, Item::Char(_));
            after = self.pattern.len();
        }
        let whole = part.items.pattern;
        part.items.pattern = &whole[..whole.len() - after];
        part
    }
}

/// Returns whether a set has a character. A `-` between two members makes a range of them.
fn is_in(set: &[u8], char: u32) -> bool {
    let is_inverted = set.starts_with(b"^");
    let mut rest = &set[usize::from(is_inverted)..];
    let (mut found, mut start) = (false, None);
    while let Some(member) = take(&mut rest) {
        let begins = start.take().filter(|_| member == u32::from(b'-'));
        if let Some(range) = begins.and_then(|first| Some(first..=take(&mut rest)?)) {
            found |= range.contains(&char);
        } else {
            found |= member == char;
            start = Some(member).filter(|member| *member != u32::from(b']'));
        }
    }
    found != is_inverted
}

/// The items between two `%`.
struct Part<'a> {
    items: Items<'a>,
    /// The number of characters that it stands for.
    chars: usize,
    /// Each item is a character.
    is_plain: bool,
    /// The pattern ends with it.
    is_last: bool,
}

impl Part<'_> {
    /// Returns the text behind this part, if the text begins with it.
    #[inline]
    fn strip<'t>(&self, mut text: &'t [u8]) -> Option<&'t [u8]> {
        for item in self.items {
            let char = take(&mut text)?;
            let is_match = match item {
                Item::Char(wanted) => wanted == self.items.syntax.fold(char),
                Item::One => true,
                Item::Set(set) => is_in(set, char),
                Item::Any | Item::Broken => false,
            };
            if !is_match {
                return None;
            }
        }
        Some(text)
    }

    /// Returns the text behind the first occurrence of this part.
    fn find<'t>(
        &self,
        mut text: &'t [u8],
        work: &mut Work<impl FnMut() -> bool>,
    ) -> Result<Option<&'t [u8]>, Stopped> {
        let len = self.items.pattern.len();
        if self.is_plain && len > SHORT {
            return self.find_plain(text, work);
        }
        let first = self.first_bytes();
        loop {
            if let Some([lower, upper]) = first {
                let Some(at) = memchr::memchr2(lower, upper, text) else {
                    return Ok(None);
                };
                text = &text[at..];
            }
            if let Some(after) = self.strip(text) {
                return Ok(Some(after));
            }
            if take(&mut text).is_none() {
                return Ok(None);
            }
            work.add(len)?;
        }
    }

    /// Returns the bytes with which an occurrence may begin, if its first character is ASCII.
    fn first_bytes(&self) -> Option<[u8; 2]> {
        let mut items = self.items;
        let Item::Char(char) = items.next()? else {
            return None;
        };
        let byte = u8::try_from(char).ok().filter(u8::is_ascii)?;
        Some(if items.syntax.ignores_case {
            [byte, byte.to_ascii_uppercase()]
        } else {
            [byte; 2]
        })
    }

    /// As [`Part::find`], by the method of Knuth, Morris and Pratt. `memmem` cannot ignore the case.
    fn find_plain<'t>(
        &self,
        mut text: &'t [u8],
        work: &mut Work<impl FnMut() -> bool>,
    ) -> Result<Option<&'t [u8]>, Stopped> {
        let chars = self.items.filter_map(|item| match item {
            Item::Char(char) => Some(char),
            _ => None,
        });
        let chars: Vec<u32> = chars.collect();
        // For each beginning of the part, the length of the longest shorter beginning that it ends with.
        let mut borders = vec![0; chars.len()];
        let extend = |borders: &[usize], mut len: usize, char: u32| {
            while len > 0 && chars[len] != char {
                len = borders[len - 1];
            }
            len + usize::from(chars[len] == char)
        };
        for at in 1..chars.len() {
            borders[at] = extend(&borders, borders[at - 1], chars[at]);
        }
        let mut len = 0;
        while let Some(char) = take(&mut text) {
            len = extend(&borders, len, self.items.syntax.fold(char));
            if len == chars.len() {
                return Ok(Some(text));
            }
            work.add(1)?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIKE: Syntax = Syntax {
        any: b'%' as u32,
        one: b'_' as u32,
        set: 0,
        escape: 0,
        ignores_case: true,
    };

    #[test]
    fn long_parts_without_wildcards_take_one_comparison_for_each_character() {
        let (text, part) = ("a".repeat(100 * ASKED_AFTER), "A".repeat(1000));
        for (pattern, wanted) in [
            (format!("%{part}b%"), false),
            (format!("%{part}b"), false),
            (format!("%{part}_"), true),
            (format!("%{part}%{part}%b%"), false),
        ] {
            let mut questions = 0;
            let found = matches(pattern.as_bytes(), text.as_bytes(), &LIKE, || {
                questions += 1;
                questions > 100
            });
            assert_eq!(found, Ok(wanted));
        }
    }

    #[test]
    fn a_long_part_with_wildcards_is_stopped() {
        let (text, pattern) = ("a".repeat(100_000), format!("%{}b%", "a_".repeat(1000)));
        let found = matches(pattern.as_bytes(), text.as_bytes(), &LIKE, || true);
        assert_eq!(found, Err(Stopped));
    }
}
