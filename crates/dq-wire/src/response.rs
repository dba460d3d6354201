//! Server responses.
//!
//! The layout of two responses depends on context: SERVER has no ID if the client opened with the legacy protocol word,
//! and SERVERS has roles only if the request asked for format 1. [`Response::decode`] expects the layouts that current
//! clients get; [`Dialect`] selects the others.

use crate::codec::{DecodeError, Reader, WORD, malformed_at, put_text, put_u32, put_u64};
use crate::configuration::{Configuration, Role};
use crate::header::{Header, begin_message, finish_message, response_type};
use crate::rows::Rows;

/// One member of the cluster, with its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerEntry<'a> {
    /// Node id.
    pub id: u64,
    /// Address, as configured.
    pub address: &'a [u8],
    /// Role.
    pub role: Role,
}

/// One member of the cluster, without its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerAddress<'a> {
    /// Node id.
    pub id: u64,
    /// Address, as configured.
    pub address: &'a [u8],
}

/// One file of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct File<'a> {
    /// Its name.
    pub name: &'a [u8],
    /// Its content. The length is a multiple of 8, so there is no padding.
    pub data: &'a [u8],
}

/// A response, borrowed from its body.
#[derive(Debug, Clone, PartialEq)]
pub enum Response<'a> {
    /// The request failed.
    Failure {
        /// An SQLite extended result code, or one of dqlite's own.
        code: u64,
        /// A human-readable message.
        message: &'a [u8],
    },
    /// The leader, or id 0 and no address if there is none.
    Server {
        /// Its node id.
        id: u64,
        /// Its address.
        address: &'a [u8],
    },
    /// The leader, for clients of the legacy protocol.
    ServerLegacy {
        /// Its address, or an empty string.
        address: &'a [u8],
    },
    /// The client has been registered.
    Welcome {
        /// The interval at which clients were once meant to send heartbeats, in milliseconds.
        heartbeat_ms: u64,
    },
    /// The members of the cluster, format 1.
    Servers {
        /// In the order of the configuration.
        list: Vec<ServerEntry<'a>>,
    },
    /// The members of the cluster, format 0.
    ServersV0 {
        /// In the order of the configuration.
        list: Vec<ServerAddress<'a>>,
    },
    /// A database is open.
    Db {
        /// Its id on this connection.
        id: u32,
    },
    /// A statement is prepared.
    Stmt {
        /// Id of its database.
        db: u32,
        /// Its id on this connection.
        id: u32,
        /// The highest parameter index.
        params: u64,
        /// Byte offset of the end of the statement in the SQL string. Only present in response to a PREPARE with schema
        /// 1.
        tail: Option<u64>,
    },
    /// Statements have run.
    Result {
        /// Row id of the connection's last INSERT.
        last_insert_id: u64,
        /// Number of rows that the last INSERT, UPDATE or DELETE changed.
        rows_affected: u64,
    },
    /// A batch of rows. To write one, use [`crate::RowsEncoder`].
    Rows(Rows<'a>),
    /// Done.
    Empty,
    /// The files of a database. To write large ones, use [`encode_files`].
    Files {
        /// The database and its WAL.
        list: Vec<File<'a>>,
    },
    /// Failure domain and weight of the node.
    Metadata {
        /// Its failure domain.
        failure_domain: u64,
        /// Its weight.
        weight: u64,
    },
}

/// The context that determines a response's layout but is not part of the message; see the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dialect {
    /// Whether the client opened with the legacy protocol word.
    pub legacy: bool,
    /// The format in the CLUSTER request, 0 or 1.
    pub cluster_format: u64,
}

impl Default for Dialect {
    fn default() -> Dialect {
        Dialect {
            legacy: false,
            cluster_format: 1,
        }
    }
}

impl<'a> Response<'a> {
    /// Returns the response to a CLUSTER request, or `None` if the format is unknown.
    pub fn servers(configuration: &'a Configuration, format: u64) -> Option<Response<'a>> {
        let servers = configuration.servers.iter();
        match format {
            0 => Some(Response::ServersV0 {
                list: servers
                    .map(|s| ServerAddress {
                        id: s.id,
                        address: s.address.as_bytes(),
                    })
                    .collect(),
            }),
            1 => Some(Response::Servers {
                list: servers
                    .map(|s| ServerEntry {
                        id: s.id,
                        address: s.address.as_bytes(),
                        role: s.role,
                    })
                    .collect(),
            }),
            _ => None,
        }
    }

    /// Decodes a response from its header and its whole body, in the default [`Dialect`].
    ///
    /// # Errors
    /// The body is truncated, or the type, the schema of a STMT or a role is unknown.
    pub fn decode(header: &Header, body: &'a [u8]) -> Result<Response<'a>, DecodeError> {
        Response::decode_dialect(header, body, Dialect::default())
    }

    /// Reads a response from its header and its whole body.
    ///
    /// # Errors
    /// As [`Response::decode`].
    pub fn decode_dialect(
        header: &Header,
        body: &'a [u8],
        dialect: Dialect,
    ) -> Result<Response<'a>, DecodeError> {
        let mut r = Reader::new(body);
        Ok(match header.kind {
            response_type::FAILURE => Response::Failure {
                code: r.u64()?,
                message: r.text()?,
            },
            response_type::SERVER if dialect.legacy => {
                Response::ServerLegacy { address: r.text()? }
            }
            response_type::SERVER => Response::Server {
                id: r.u64()?,
                address: r.text()?,
            },
            response_type::WELCOME => Response::Welcome {
                heartbeat_ms: r.u64()?,
            },
            response_type::SERVERS if dialect.cluster_format == 0 => Response::ServersV0 {
                list: decode_list(&mut r, decode_server_address)?,
            },
            response_type::SERVERS => Response::Servers {
                list: decode_list(&mut r, decode_server_entry)?,
            },
            response_type::DB => {
                let id = r.u32()?;
                r.u32()?;
                Response::Db { id }
            }
            response_type::STMT => Response::Stmt {
                db: r.u32()?,
                id: r.u32()?,
                params: r.u64()?,
                tail: match header.schema {
                    0 => None,
                    1 => Some(r.u64()?),
                    _ => return Err(malformed_at("schema", 0)),
                },
            },
            response_type::RESULT => Response::Result {
                last_insert_id: r.u64()?,
                rows_affected: r.u64()?,
            },
            response_type::ROWS => Response::Rows(Rows::decode(body)?),
            response_type::EMPTY => {
                r.u64()?;
                Response::Empty
            }
            response_type::FILES => Response::Files {
                list: decode_list(&mut r, decode_file)?,
            },
            response_type::METADATA => Response::Metadata {
                failure_domain: r.u64()?,
                weight: r.u64()?,
            },
            _ => return Err(malformed_at("response type", 0)),
        })
    }

    /// Returns the response's type, one of [`response_type`].
    pub fn kind(&self) -> u8 {
        match self {
            Response::Failure { .. } => response_type::FAILURE,
            Response::Server { .. } | Response::ServerLegacy { .. } => response_type::SERVER,
            Response::Welcome { .. } => response_type::WELCOME,
            Response::Servers { .. } | Response::ServersV0 { .. } => response_type::SERVERS,
            Response::Db { .. } => response_type::DB,
            Response::Stmt { .. } => response_type::STMT,
            Response::Result { .. } => response_type::RESULT,
            Response::Rows(_) => response_type::ROWS,
            Response::Empty => response_type::EMPTY,
            Response::Files { .. } => response_type::FILES,
            Response::Metadata { .. } => response_type::METADATA,
        }
    }

    /// Appends the message, header included.
    ///
    /// # Panics
    /// If the body is larger than 32 GiB, or a file's size is not a multiple of 8.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        let mut schema = 0;
        match self {
            Response::Failure { code, message } => {
                put_u64(out, *code);
                put_text(out, message);
            }
            Response::Server { id, address } => {
                put_u64(out, *id);
                put_text(out, address);
            }
            Response::ServerLegacy { address } => put_text(out, address),
            Response::Welcome { heartbeat_ms } => put_u64(out, *heartbeat_ms),
            Response::Servers { list } => {
                put_u64(out, list.len() as u64);
                for server in list {
                    put_u64(out, server.id);
                    put_text(out, server.address);
                    put_u64(out, server.role.to_wire());
                }
            }
            Response::ServersV0 { list } => {
                put_u64(out, list.len() as u64);
                for server in list {
                    put_u64(out, server.id);
                    put_text(out, server.address);
                }
            }
            Response::Db { id } => {
                put_u32(out, *id);
                put_u32(out, 0);
            }
            Response::Stmt {
                db,
                id,
                params,
                tail,
            } => {
                put_u32(out, *db);
                put_u32(out, *id);
                put_u64(out, *params);
                if let Some(tail) = tail {
                    schema = 1;
                    put_u64(out, *tail);
                }
            }
            Response::Result {
                last_insert_id,
                rows_affected,
            } => {
                put_u64(out, *last_insert_id);
                put_u64(out, *rows_affected);
            }
            Response::Rows(rows) => out.extend_from_slice(rows.as_bytes()),
            Response::Empty => put_u64(out, 0),
            Response::Files { list } => {
                put_u64(out, list.len() as u64);
                list.iter().for_each(|file| put_file(out, file));
            }
            Response::Metadata {
                failure_domain,
                weight,
            } => {
                put_u64(out, *failure_domain);
                put_u64(out, *weight);
            }
        }
        finish_message(out, start, self.kind(), schema);
    }
}

/// Reads a count and that many items, each at least two words long.
fn decode_list<'a, T>(
    reader: &mut Reader<'a>,
    item: impl Fn(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.count(2 * WORD)?;
    (0..count).map(|_| item(reader)).collect()
}

fn decode_server_address<'a>(r: &mut Reader<'a>) -> Result<ServerAddress<'a>, DecodeError> {
    Ok(ServerAddress {
        id: r.u64()?,
        address: r.text()?,
    })
}

fn decode_server_entry<'a>(r: &mut Reader<'a>) -> Result<ServerEntry<'a>, DecodeError> {
    let ServerAddress { id, address } = decode_server_address(r)?;
    let role = Role::from_wire(r.u64()?).ok_or(r.malformed("role", WORD))?;
    Ok(ServerEntry { id, address, role })
}

fn decode_file<'a>(r: &mut Reader<'a>) -> Result<File<'a>, DecodeError> {
    let name = r.text()?;
    let size = r.u64()?;
    let size = usize::try_from(size).map_err(|_| r.malformed("file size", WORD))?;
    Ok(File {
        name,
        data: r.bytes(size)?,
    })
}

/// Name and size of a file that is sent without copying its pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileHead<'a> {
    /// Its name.
    pub name: &'a [u8],
    /// Its size in bytes, a multiple of 8.
    pub size: u64,
}

fn put_file(out: &mut Vec<u8>, file: &File<'_>) {
    put_text(out, file.name);
    put_u64(out, file.data.len() as u64);
    out.extend_from_slice(file.data);
}

/// Encodes a FILES response without the file contents. Returns one chunk per file: send each chunk followed by that
/// file's bytes. Returns `None` if the body would exceed `max` bytes or a size is not a multiple of 8.
pub fn encode_files(files: &[FileHead<'_>], max: u64) -> Option<Vec<Vec<u8>>> {
    let mut chunks = vec![Vec::new(); files.len().max(1)];
    put_u64(&mut chunks[0], files.len() as u64);
    let mut size = 0u64;
    for (chunk, file) in chunks.iter_mut().zip(files) {
        if !file.size.is_multiple_of(WORD as u64) {
            return None;
        }
        put_text(chunk, file.name);
        put_u64(chunk, file.size);
        size = size.checked_add(file.size)?;
    }
    let size = chunks
        .iter()
        .try_fold(size, |size, p| size.checked_add(p.len() as u64))?;
    let words = u32::try_from(size / WORD as u64)
        .ok()
        .filter(|_| size <= max)?;
    let header = Header::new(words, response_type::FILES, 0);
    chunks[0].splice(..0, header.encode());
    Some(chunks)
}

#[cfg(test)]
mod tests;
