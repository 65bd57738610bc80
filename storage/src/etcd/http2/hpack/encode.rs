//! The HPACK encoder for responses.
//!
//! A gRPC server sends two fields repeatedly: `content-type` and `grpc-status: 0`. Only these two are added to the
//! dynamic table, so they are never evicted and take one byte each. If the client's table is too small for both, all
//! fields are sent as literals. Huffman coding is not used, because literals are rare.

use bytes::{BufMut, BytesMut};
use http2::hpack::{write_integer, write_literal};

use super::table::STATIC;
use super::{OVERHEAD, TABLE_SIZE};

const GRPC: (&str, &[u8]) = ("content-type", b"application/grpc");
const OK: (&str, &[u8]) = ("grpc-status", b"0");
/// The table size needed for both fields.
const NEEDED: usize = GRPC.0.len() + GRPC.1.len() + OK.0.len() + OK.1.len() + 2 * OVERHEAD;
/// An indexed field that refers to the newest entry of the client's dynamic table.
const NEWEST: u8 = 0x80 | 62;
const STATUS_200: u8 = 0x80 | 8;
/// Indices of the static table.
const STATUS: u8 = 8;
const CONTENT_LENGTH: u8 = 28;
const CONTENT_TYPE: u8 = 31;

const fn same(left: &str, right: &str) -> bool {
    let (left, right) = (left.as_bytes(), right.as_bytes());
    let mut at = 0;
    while at < left.len() && at < right.len() && left[at] == right[at] {
        at += 1;
    }
    at == left.len() && at == right.len()
}
const _: () = assert!(same(STATIC[STATUS as usize - 1].0, ":status") && same(STATIC[7].1, "200"));
const _: () = assert!(same(STATIC[CONTENT_LENGTH as usize - 1].0, "content-length"));
const _: () = assert!(same(STATIC[CONTENT_TYPE as usize - 1].0, "content-type"));

/// The HPACK encoding state of one connection.
#[derive(Debug)]
pub(in crate::etcd) struct Encoder {
    /// The indexed representation of [`GRPC`], or 0 if it is not in the table or a size update is pending.
    grpc: u8,
    /// The same for [`OK`].
    ok: u8,
    /// The table size last signalled to the client.
    size: usize,
    /// The smallest and the latest limit that the client has set since then.
    lowest: usize,
    limit: usize,
}

impl Default for Encoder {
    fn default() -> Self {
        Self { grpc: 0, ok: 0, size: TABLE_SIZE, lowest: TABLE_SIZE, limit: TABLE_SIZE }
    }
}

impl Encoder {
    /// Applies the client's `SETTINGS_HEADER_TABLE_SIZE`. If required, the next block signals the change (RFC 7541,
    /// 4.2).
    pub(in crate::etcd) fn table_size(&mut self, announced: u32) {
        // A limit above the size in use needs no update.
        self.limit = usize::try_from(announced).map_or(TABLE_SIZE, |announced| announced.min(TABLE_SIZE));
        self.lowest = self.lowest.min(self.limit);
        if self.lowest < self.size {
            // The entries may have been evicted. If not, the stale copies are harmless.
            (self.grpc, self.ok) = (0, 0);
        }
    }

    /// Writes the headers of a gRPC response: `:status` 200 and the content type.
    #[inline]
    pub(in crate::etcd) fn response_head(&mut self, out: &mut BytesMut) {
        if self.grpc == 0 {
            self.block(out).status(200).field(GRPC.0, GRPC.1);
        } else {
            out.put_slice(&[STATUS_200, self.grpc]);
        }
    }

    /// Writes the trailers of a successful call.
    #[inline]
    pub(in crate::etcd) fn ok_trailers(&mut self, out: &mut BytesMut) {
        if self.ok == 0 {
            self.block(out).field(OK.0, OK.1);
        } else {
            out.put_u8(self.ok);
        }
    }

    /// Starts a block of other fields. The caller must send it before starting another.
    pub(in crate::etcd) fn block<'a>(&'a mut self, out: &'a mut BytesMut) -> Block<'a> {
        if self.lowest < self.size {
            write_integer(out, 0x20, 5, self.lowest);
            self.size = self.lowest;
        }
        if self.limit > self.size {
            write_integer(out, 0x20, 5, self.limit);
            self.size = self.limit;
        }
        self.lowest = self.limit;
        Block { encoder: self, out }
    }
}

/// A header block that is being written.
pub(in crate::etcd) struct Block<'a> {
    encoder: &'a mut Encoder,
    out: &'a mut BytesMut,
}

impl Block<'_> {
    /// Writes `:status`, which must be the first field.
    pub(in crate::etcd) fn status(&mut self, code: u16) -> &mut Self {
        match code {
            200 => self.out.put_u8(STATUS_200),
            204 => self.out.put_u8(0x80 | 9),
            400 => self.out.put_u8(0x80 | 12),
            404 => self.out.put_u8(0x80 | 13),
            500 => self.out.put_u8(0x80 | 14),
            _ => {
                write_integer(self.out, 0, 4, usize::from(STATUS));
                write_literal(self.out, code.to_string().as_bytes());
            }
        }
        self
    }

    /// Writes a field. The name must be lower case and the value must be a valid field value.
    pub(in crate::etcd) fn field(&mut self, name: &'static str, value: &[u8]) -> &mut Self {
        debug_assert!(!name.bytes().any(|byte| byte.is_ascii_uppercase()), "{name} is not in lower case");
        let Self { encoder, out } = self;
        let Encoder { grpc, ok, size, .. } = &mut **encoder;
        let repeated = match (name, value) {
            GRPC => Some((grpc, ok)),
            OK => Some((ok, grpc)),
            _ => None,
        };
        match repeated {
            Some((this, _)) if *this != 0 => {
                out.put_u8(*this);
                return self;
            }
            Some((this, other)) if *size >= NEEDED => {
                *this = NEWEST;
                if *other != 0 {
                    *other += 1;
                }
                self.name(0x40, 6, name);
            }
            _ => self.name(0, 4, name),
        }
        write_literal(self.out, value);
        self
    }

    /// Writes a field name. `kind` and `bits` select whether the field is indexed.
    fn name(&mut self, kind: u8, bits: u32, name: &'static str) {
        match name {
            "content-type" => write_integer(self.out, kind, bits, usize::from(CONTENT_TYPE)),
            "content-length" => write_integer(self.out, kind, bits, usize::from(CONTENT_LENGTH)),
            _ => {
                self.out.put_u8(kind);
                write_literal(self.out, name.as_bytes());
            }
        }
    }
}
