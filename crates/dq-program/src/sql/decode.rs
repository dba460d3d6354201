//! Decodes input to UTF-8, and refuses what is not text in its encoding.
//!
//! `encoding_rs_io` would put U+FFFD in place of a broken character, which valid text may also contain.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::splitter::BOM;

/// Bytes per read.
const CHUNK: usize = 64 << 10;

/// What the user can do about input that is refused.
struct Advice {
    malformed: &'static str,
    /// For a NUL on the first line, where UTF-16 has one.
    utf16: &'static str,
    nul: &'static str,
}

const USE_OPTION: Advice = Advice {
    malformed: "name the file's encoding, as in --encoding windows-1252",
    utf16: "if the file is UTF-16, add --encoding utf-16le or utf-16be; if it is UTF-32, convert it to UTF-8 with iconv",
    nul: "if it belongs to a CSV value, add --encoding utf-8, and convert a file in another encoding to UTF-8 with iconv first",
};

const CONVERT: Advice = Advice {
    malformed: "convert the file from its encoding, as in `iconv -f windows-1252 -t utf-8`",
    utf16: "convert UTF-16 with `iconv -f utf-16le -t utf-8`, or from utf-16be",
    nul: "SQL cannot contain one, so write it as char(0)",
};

/// SQLite stores text unchecked, so a dump may mix encodings.
const MIXED_DUMP: &str =
    "if this is a dump of sqlite3, run `sqlite3 FILE < DUMP`, then `dq-server import FILE`";

/// Buffered, decoded input.
pub(crate) type Text<R> = BufReader<Source<R>>;

/// A decoding reader. It fails only after all text before the error has been read, so that its caller knows the line.
pub(crate) struct Source<R> {
    input: BufReader<R>,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
    /// UTF-16 without a byte order mark can be valid UTF-8 with NULs, so they are data only if the user has named UTF-8.
    allows_nul: bool,
    /// Some text has followed a line feed.
    is_past_first_line: bool,
    advice: &'static Advice,
    decoded: Cursor<Vec<u8>>,
    /// Why the rest cannot be decoded.
    broken: Option<String>,
}

/// Decodes input for which the user can name an encoding. The default is UTF-8, and a byte order mark overrides either.
pub(crate) fn text<R: Read>(input: R, encoding: Option<&'static Encoding>) -> Text<R> {
    let source = Source {
        input: BufReader::with_capacity(CHUNK, input),
        decoder: Some(encoding.unwrap_or(UTF_8).new_decoder()),
        allows_nul: encoding == Some(UTF_8),
        is_past_first_line: false,
        advice: &USE_OPTION,
        decoded: Cursor::default(),
        broken: None,
    };
    BufReader::with_capacity(CHUNK, source)
}

/// Like [`text`], where there is no option for the encoding.
pub(crate) fn text_without_option<R: Read>(input: R) -> Text<R> {
    let mut text = text(input, None);
    text.get_mut().advice = &CONVERT;
    text
}

/// Returns the encoding with this name.
pub(crate) fn encoding(name: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(name.as_bytes()).ok_or_else(|| {
        "use a web encoding name, such as windows-1252, utf-16le, macintosh or shift_jis".to_owned()
    })
}

/// The message for a file that [`utf8`] refuses.
pub(crate) const NOT_UTF8: &str = "this is not UTF-8: save the file as UTF-8";

/// Returns the text of a file of settings, without a byte order mark.
///
/// # Errors
/// The number of the first line that is not UTF-8, or has a NUL.
pub(crate) fn utf8(bytes: &[u8]) -> Result<&str, usize> {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = valid.split_once('\0').map_or(valid, |(before, _)| before);
    if text.len() < bytes.len() {
        return Err(text.split('\n').count());
    }
    Ok(text.trim_start_matches(BOM))
}

impl<R: Read> Read for Source<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            if let Some(reason) = &self.broken {
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason.clone()));
            }
            let Some(decoder) = &mut self.decoder else {
                break;
            };
            let raw = self.input.fill_buf()?;
            let room = decoder.max_utf8_buffer_length_without_replacement(raw.len());
            let mut text = vec![0; room.expect("a chunk is small")];
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(raw, &mut text, raw.is_empty());
            text.truncate(written);
            let is_utf8 = decoder.encoding() == UTF_8;
            let nul = memchr::memchr(0, &text).filter(|_| !(self.allows_nul && is_utf8));
            text.truncate(nul.unwrap_or(written));
            self.is_past_first_line |= text.split_last().is_some_and(|(_, it)| it.contains(&b'\n'));
            // UTF-16 may be malformed as UTF-8 before its first NUL.
            let mut first_line = raw.iter().take_while(|byte| **byte != b'\n');
            let hides_nul = result != DecoderResult::InputEmpty
                && is_utf8
                && !self.is_past_first_line
                && first_line.any(|byte| *byte == 0);
            if nul.is_some() || hides_nul {
                let advice = if self.is_past_first_line {
                    self.advice.nul
                } else {
                    self.advice.utf16
                };
                let reason = format!("there is a NUL byte: {advice}");
                self.broken = other_format(raw).or(Some(reason));
            } else if let DecoderResult::Malformed(length, behind) = result {
                // The character may have begun in the previous chunk.
                let at = read.checked_sub(usize::from(length + behind));
                let byte = at.map_or("this".to_owned(), |at| format!("byte 0x{:02X}", raw[at]));
                let (used, advice) = (decoder.encoding().name(), self.advice.malformed);
                let reason = format!("{byte} is not {used}: {advice}; {MIXED_DUMP}");
                self.broken = other_format(raw).or(Some(reason));
            }
            self.decoder.take_if(|_| raw.is_empty());
            self.input.consume(read);
            self.decoded = Cursor::new(text);
        }
        self.decoded.read(into)
    }
}

/// Returns what to do with undecodable input that `import` would take.
fn other_format(raw: &[u8]) -> Option<String> {
    if raw.starts_with(&crate::gzip::MAGIC) {
        Some("this is a gzip file: decompress it with gunzip or zcat".to_owned())
    } else if raw.starts_with(dq_wire::sqlite_header::MAGIC) {
        Some("this is an SQLite file: load it with `dq-server import`".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], encoding: Option<&str>) -> Result<String, String> {
        let encoding = encoding.map(|name| super::encoding(name).expect("a known name"));
        let mut all = String::new();
        let read = text(Slow(bytes), encoding).read_to_string(&mut all);
        read.map_err(|error| format!("{all}|{error}"))?;
        Ok(all)
    }

    /// Yields one byte at a time, like a slow pipe.
    struct Slow<'a>(&'a [u8]);

    impl Read for Slow<'_> {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut into[..1])
        }
    }

    #[test]
    fn bom_selects_the_encoding() {
        for (bytes, want) in [
            (&b"a\xC3\xA4"[..], "aä"),
            (b"\xEF\xBB\xBFa\xC3\xA4", "aä"),
            (b"\xFF\xFEa\0\xE4\0", "aä"),
            (b"\xFE\xFF\0a\0\xE4", "aä"),
            (b"\xFF\xFE\xFD\xFF", "\u{fffd}"),
            (b"", ""),
            (b"\xEF\xBB\xBF", ""),
        ] {
            assert_eq!(read(bytes, None).as_deref(), Ok(want), "{bytes:?}");
        }
    }

    #[test]
    fn other_encodings_are_read_on_request() {
        let text = b"Stra\xDFe, M\xFCnchen, \x80 5";
        let error = read(text, None).expect_err("not UTF-8");
        assert!(error.starts_with("Stra|this is not UTF-8"), "{error}");
        let named = read(text, Some("cp1252"));
        assert_eq!(named.as_deref(), Ok("Straße, München, € 5"));
        assert_eq!(read(b"a\0b\0", Some("utf-16le")).as_deref(), Ok("ab"));
    }

    #[test]
    fn invalid_bytes_are_refused() {
        let error = read(b"a\0b\0\0\xD8c\0", Some("utf-16le")).expect_err("half a character");
        assert!(error.starts_with("ab|this is not UTF-16LE"), "{error}");
        assert!(read(b"\x82\xA0\x82 ", Some("shift_jis")).is_err());
        assert!(read(b"a\xC3", None).is_err(), "the end is missing");
    }

    #[test]
    fn nul_is_data_only_if_utf8_is_named() {
        for (bytes, encoding) in [
            (&b"i\0d\0"[..], None),
            (b"\0i\0d", None),
            // UTF-32, whose mark begins with that of UTF-16.
            (b"\xFF\xFE\0\0i\0\0\0", None),
            (b"\xFF\xFE\0\0i\0\0\0", Some("utf-16le")),
            (b"\xFF\xFE\0\0i\0\0\0", Some("utf-8")),
            (b"i\0d\0", Some("cp1252")),
        ] {
            let error = read(bytes, encoding).expect_err("it has a NUL");
            assert!(error.contains("--encoding utf-16le"), "{error}");
        }
        let error = io::read_to_string(text(&b"\xC9\0b\0"[..], None)).expect_err("it has a NUL");
        assert!(error.to_string().contains("--encoding utf-16le"), "{error}");
        assert_eq!(read(b"a\0b", Some("utf-8")).as_deref(), Ok("a\0b"));
    }

    #[test]
    fn later_nul_does_not_suggest_utf16() {
        for (bytes, advice) in [
            (&b"id\na\0b"[..], "add --encoding utf-8"),
            (b"f\xFCr\na\0b", "--encoding windows-1252"),
        ] {
            let error = io::read_to_string(text(bytes, None)).expect_err("it is refused");
            assert!(error.to_string().contains(advice), "{error}");
        }
    }

    #[test]
    fn settings_are_utf8() {
        assert_eq!(utf8(b"\xEF\xBB\xBFa\n\xC3\xA4"), Ok("a\nä"));
        assert_eq!(utf8(b""), Ok(""));
        assert_eq!(utf8(b"a\n\xE4"), Err(2));
        assert_eq!(utf8(b"\xFF\xFEa\0"), Err(1));
        assert_eq!(utf8(b"a\0\n\0"), Err(1));
    }
}
