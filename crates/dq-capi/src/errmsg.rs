//! The buffer behind `dqlite_node_errmsg`: a C string at a fixed address.

use std::ffi::c_char;
use std::sync::atomic::{AtomicU8, Ordering};

/// Size of the buffer in bytes, including the terminating NUL, as in C dqlite.
const SIZE: usize = 300;

/// An inline C string. Its address is valid as long as the buffer is, and it is always NUL-terminated, even while
/// another thread writes to it.
#[derive(Debug)]
pub(crate) struct MessageBuffer([AtomicU8; SIZE]);

impl MessageBuffer {
    pub(crate) fn new() -> MessageBuffer {
        MessageBuffer([const { AtomicU8::new(0) }; SIZE])
    }

    /// Replaces the message. It is truncated at a character boundary if it is too long, and ends at the first NUL.
    pub(crate) fn set(&self, text: &str) {
        let mut end = text.len().min(SIZE - 1);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        let text = &text.as_bytes()[..end];
        for (slot, byte) in self.0.iter().zip(text.iter().chain([&0])) {
            slot.store(*byte, Ordering::Relaxed);
        }
    }

    pub(crate) fn as_ptr(&self) -> *const c_char {
        self.0.as_ptr().cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::CStr;

    fn read(buffer: &MessageBuffer) -> String {
        // SAFETY: the last byte of the buffer is always 0, and no other thread writes to it here.
        let text = unsafe { CStr::from_ptr(buffer.as_ptr()) };
        text.to_str().unwrap().to_owned()
    }

    #[test]
    fn set_replaces_the_message() {
        let buffer = MessageBuffer::new();
        assert_eq!(read(&buffer), "");
        buffer.set("a long one");
        buffer.set("short");
        assert_eq!(read(&buffer), "short");
    }

    #[test]
    fn set_truncates_at_a_character_boundary() {
        let buffer = MessageBuffer::new();
        buffer.set(&"x".repeat(400));
        assert_eq!(read(&buffer), "x".repeat(299));
        buffer.set(&"é".repeat(200));
        assert_eq!(read(&buffer), "é".repeat(149));
    }
}
