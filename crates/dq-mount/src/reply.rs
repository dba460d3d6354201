//! Turns results into replies to the kernel.

use std::time::Duration;

use fuser::{
    FileAttr, FileHandle, FileType, FopenFlags, Generation, ReplyAttr, ReplyData, ReplyEmpty,
    ReplyEntry, ReplyOpen, ReplyWrite,
};

use crate::Result;
use crate::inode::{Node, Part};

pub(crate) trait Reply: Send + 'static {
    type Value;

    fn send(self, result: Result<Self::Value>);
}

macro_rules! reply {
    ($type:ty, $value_type:ty, |$reply:ident, $value:pat_param| $send:expr) => {
        impl Reply for $type {
            type Value = $value_type;

            fn send(self, result: Result<$value_type>) {
                let $reply = self;
                match result {
                    Ok($value) => $send,
                    Err(error) => $reply.error(error),
                }
            }
        }
    };
}

reply! { ReplyEmpty, (), |reply, ()| reply.ok() }
reply! { ReplyData, Vec<u8>, |reply, data| reply.data(&data) }
reply! { ReplyWrite, usize, |reply, length| reply.written(length as u32) }
reply! { ReplyOpen, (FileHandle, FopenFlags), |reply, (id, caching)| reply.opened(id, caching) }
reply! { ReplyAttr, FileAttr, |reply, found| reply.attr(&lifetime(&found), &found) }
reply! { ReplyEntry, Entry, |reply, Entry { attributes, is_stable }| {
    let of_name = Duration::from_secs(is_stable.into());
    reply.entry_with_ttls(&lifetime(&attributes), &of_name, &attributes, Generation(0))
} }

/// What a name leads to.
pub(crate) struct Entry {
    pub(crate) attributes: FileAttr,
    /// Whether the kernel may cache the name.
    pub(crate) is_stable: bool,
}

impl From<FileAttr> for Entry {
    fn from(attributes: FileAttr) -> Entry {
        Entry {
            attributes,
            // Any other name can vanish or turn into a link at any moment.
            is_stable: attributes.kind == FileType::Directory,
        }
    }
}

/// How long the kernel may cache attributes. Those of a WAL and its index never change.
fn lifetime(attributes: &FileAttr) -> Duration {
    let is_constant = matches!(
        Node::of(attributes.ino),
        Node::Replicated(_, Part::Wal | Part::Index)
    );
    Duration::from_secs((is_constant || attributes.kind == FileType::Directory).into())
}
