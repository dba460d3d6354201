//! Decodes input to UTF-8. Handles byte order marks and other encodings, and reports bytes that cannot be decoded.

use std::io::{self, BufReader, Read};

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Bytes per read.
const CHUNK: usize = 64 << 10;

/// Already decoded bytes that are kept for error messages: the length of the longest character.
const KEPT: usize = 4;

/// Maximum UTF-8 bytes per input byte, in any encoding.
const GROWTH: usize = 3;

/// Buffered, decoded input.
pub(crate) type Text<R> = BufReader<Source<R>>;

/// A decoding reader. A byte order mark overrides the encoding, and is dropped.
pub(crate) struct Source<R> {
    input: R,
    decoder: Decoder,
    /// The encoding that the user chose.
    named: Option<&'static Encoding>,
    /// The bytes read, and how many of them have been decoded.
    raw: Vec<u8>,
    done: usize,
    /// Decoded text, and how much of it has been consumed.
    text: Vec<u8>,
    taken: usize,
    /// Nothing is left to read.
    ended: bool,
    /// Nothing has been read yet.
    fresh: bool,
    /// Why the rest cannot be decoded.
    broken: Option<String>,
}

/// Wraps an input in a decoder. The default encoding is UTF-8, or that of a byte order mark.
pub(crate) fn text<R: Read>(input: R, encoding: Option<&'static Encoding>) -> Text<R> {
    let source = Source {
        input,
        decoder: encoding.unwrap_or(UTF_8).new_decoder(),
        named: encoding,
        raw: Vec::new(),
        done: 0,
        text: Vec::new(),
        taken: 0,
        ended: false,
        fresh: true,
        broken: None,
    };
    BufReader::with_capacity(CHUNK, source)
}

/// Returns the encoding with this name.
pub(crate) fn encoding(name: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(name.as_bytes()).ok_or_else(|| {
        "use a web encoding name, such as windows-1252, utf-16le, macintosh or shift_jis".to_owned()
    })
}

impl<R: Read> Read for Source<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.taken == self.text.len() {
            if let Some(reason) = &self.broken {
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason.clone()));
            }
            if self.ended && self.done == self.raw.len() {
                return Ok(0);
            }
            if self.done == self.raw.len() {
                self.fill()?;
            }
            if self.broken.is_none() {
                self.decode();
            }
        }
        let count = into.len().min(self.text.len() - self.taken);
        into[..count].copy_from_slice(&self.text[self.taken..self.taken + count]);
        self.taken += count;
        Ok(count)
    }
}

impl<R: Read> Source<R> {
    fn fill(&mut self) -> io::Result<()> {
        // An error message may need a byte from the end of the previous chunk.
        let kept = self.raw.len().min(KEPT);
        self.raw.drain(..self.raw.len() - kept);
        self.raw.extend_from_slice(&[0; CHUNK]);
        self.done = kept;
        let count = loop {
            match self.input.read(&mut self.raw[kept..]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read,
            }
        };
        self.raw.truncate(kept + count.as_ref().unwrap_or(&0));
        self.ended = count? == 0;
        let is_first = std::mem::take(&mut self.fresh);
        if is_first && self.raw.starts_with(&crate::gzip::MAGIC) {
            self.broken = Some("this is a gzip file: decompress it with gunzip or zcat".to_owned());
        } else if is_first && self.raw.starts_with(dq_wire::sqlite_header::MAGIC) {
            self.broken =
                Some("this is an SQLite file: load it with `dq-server import`".to_owned());
        } else if is_first && self.named.is_none() {
            self.broken = unmarked_utf16(&self.raw).map(|found| {
                let name = found.name().to_ascii_lowercase();
                format!("this looks like {name}: add --encoding {name}")
            });
        }
        Ok(())
    }

    fn decode(&mut self) {
        self.taken = 0;
        self.text = vec![0; self.raw.len() * GROWTH + 16];
        let raw = &self.raw[self.done..];
        let (result, read, written) =
            self.decoder
                .decode_to_utf8_without_replacement(raw, &mut self.text, self.ended);
        self.done += read;
        self.text.truncate(written);
        if let DecoderResult::Malformed(length, behind) = result {
            let at = self
                .done
                .saturating_sub(usize::from(length) + usize::from(behind));
            self.broken = Some(self.complaint(at));
        }
    }

    /// Returns the message for a byte that cannot be decoded.
    fn complaint(&self, at: usize) -> String {
        let used = self.decoder.encoding();
        let byte = self.raw.get(at).copied().unwrap_or_default();
        let reason = format!("byte 0x{byte:02X} is not {}", used.name());
        if used != UTF_8 {
            return reason;
        }
        let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
        detector.feed(&self.raw, true);
        let likely = detector.guess(None, Utf8Detection::Deny).name();
        let likely = likely.to_ascii_lowercase();
        let remedy = match self.named {
            Some(_) => format!("convert it with `iconv -f {likely} -t utf-8`"),
            None => format!("add --encoding {likely}"),
        };
        format!(
            "{reason}: if this is a dump of sqlite3, run `sqlite3 FILE < DUMP`, then `dq-server import FILE`; \
             if all of it is {likely}, {remedy}"
        )
    }
}

/// Detects UTF-16 without a byte order mark, in which every other byte of ordinary text is zero.
fn unmarked_utf16(raw: &[u8]) -> Option<&'static Encoding> {
    let zeros = |offset| {
        let bytes = raw.iter().skip(offset).step_by(2);
        bytes.filter(|byte| **byte == 0).count()
    };
    let (even, odd) = (zeros(0), zeros(1));
    let most = raw.len() / 2 * 3 / 4;
    match () {
        () if most == 0 || Encoding::for_bom(raw).is_some() => None,
        () if odd >= most && even == 0 => Some(UTF_16LE),
        () if even >= most && odd == 0 => Some(UTF_16BE),
        () => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], encoding: Option<&str>) -> Result<String, String> {
        let encoding = encoding.map(|name| super::encoding(name).expect("a known name"));
        let mut all = String::new();
        let read = text(Slow(bytes), encoding).read_to_string(&mut all);
        read.map_err(|error| error.to_string())?;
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
            (b"", ""),
            (b"\xEF\xBB\xBF", ""),
        ] {
            assert_eq!(read(bytes, None).as_deref(), Ok(want), "{bytes:?}");
        }
    }

    #[test]
    fn other_encodings_are_named_and_read_on_request() {
        let text = b"Stra\xDFe, M\xFCnchen, \x80 5";
        let error = read(text, None).expect_err("not UTF-8");
        assert!(error.starts_with("byte 0xDF is not UTF-8"), "{error}");
        let named = read(text, Some("cp1252"));
        assert_eq!(named.as_deref(), Ok("Straße, München, € 5"));
        assert_eq!(read(b"a\0b\0", Some("utf-16le")).as_deref(), Ok("ab"));
    }

    #[test]
    fn invalid_bytes_are_refused() {
        let error = read(b"a\0b\0\0\xD8c\0", Some("utf-16le")).expect_err("half a character");
        assert!(error.contains("is not UTF-16LE"), "{error}");
        assert!(read(b"a\xC3", None).is_err(), "the end is missing");
    }

    #[test]
    fn utf16_without_bom_is_detected() {
        assert_eq!(unmarked_utf16(b"i\0d\0,\0\xE4\0"), Some(UTF_16LE));
        assert_eq!(unmarked_utf16(b"\0i\0d\0,"), Some(UTF_16BE));
        assert_eq!(unmarked_utf16(b"id,name"), None);
        assert_eq!(unmarked_utf16(b"\0\0\0\0"), None);
    }
}
