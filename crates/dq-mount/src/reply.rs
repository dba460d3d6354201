//! Turns results into replies to the kernel, for this mount and that of `dq-volume`.

use std::time::Duration;

use fuser::{
    FileAttr, FileHandle, FopenFlags, Generation, ReplyAttr, ReplyCreate, ReplyData, ReplyEmpty,
    ReplyEntry, ReplyOpen, ReplyWrite,
};

use crate::Result;

/// A file's attributes, and for how long the kernel may cache them and the name that led to them.
pub struct Entry {
    pub attributes: FileAttr,
    pub lifetime: Duration,
    pub name_lifetime: Duration,
}

impl Entry {
    pub fn new(attributes: FileAttr, lifetime: Duration) -> Entry {
        Entry {
            attributes,
            lifetime,
            name_lifetime: lifetime,
        }
    }
}

/// A handle, and how the kernel may cache what goes through it.
pub type Opened = (FileHandle, FopenFlags);

pub trait Reply: Send + 'static {
    type Value: Send + 'static;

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
reply! { ReplyOpen, Opened, |reply, (id, caching)| reply.opened(id, caching) }
reply! { ReplyAttr, Entry, |reply, it| reply.attr(&it.lifetime, &it.attributes) }
reply! { ReplyEntry, Entry, |reply, it| {
    reply.entry_with_ttls(&it.lifetime, &it.name_lifetime, &it.attributes, Generation(0))
} }
reply! { ReplyCreate, (Entry, Opened), |reply, (it, (id, caching))| {
    reply.created(&it.lifetime, &it.attributes, Generation(0), id, caching)
} }
