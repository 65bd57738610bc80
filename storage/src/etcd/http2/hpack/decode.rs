//! The HPACK decoder (RFC 7541, section 6).

use http2::hpack::{Field, Name};

use super::table::Table;
use super::{MAX_LIST, Malformed, OVERHEAD, TABLE_SIZE};

/// The capacity of the field buffer that is retained between blocks.
const RETAINED_BUFFER_BYTES: usize = 4096;

/// The HPACK decoding state of one connection.
#[derive(Debug)]
pub(in crate::etcd) struct Decoder {
    table: Table,
    /// The maximum table size that the client may set.
    limit: usize,
    /// A buffer for a literal field: its name followed by its value.
    field: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::with_table(TABLE_SIZE)
    }
}

impl Decoder {
    fn with_table(limit: usize) -> Self {
        Self { table: Table::new(limit), limit, field: Vec::new() }
    }

    /// Decodes a header block and passes each field to `field` in order. An error is a connection error
    /// (`COMPRESSION_ERROR`).
    pub(in crate::etcd) fn decode(
        &mut self,
        block: &[u8],
        mut field: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), Malformed> {
        let (mut input, mut remaining, mut size_updates) = (block, MAX_LIST, 0);
        while let Some(next) = Field::read(&mut input)? {
            let (name, value) = match next {
                Field::Indexed(index) => self.table.get(index).ok_or(Malformed::Index)?,
                Field::Literal { name, value, is_inserted } => {
                    let name = self.start_field(name)?;
                    value.decode_into(&mut self.field)?;
                    if is_inserted {
                        self.table.insert(&self.field, name);
                    }
                    self.field.split_at(name)
                }
                // A block may start with the smallest size since the previous block, and the final size (section 4.2).
                Field::TableSize(size) if remaining == MAX_LIST && size_updates < 2 && size <= self.limit => {
                    size_updates += 1;
                    self.table.resize(size);
                    continue;
                }
                Field::TableSize(_) => return Err(Malformed::TableSize),
            };
            remaining = remaining.checked_sub(name.len() + value.len() + OVERHEAD).ok_or(Malformed::Large)?;
            field(name, value);
        }
        if self.field.capacity() > RETAINED_BUFFER_BYTES {
            self.field = Vec::new();
        }
        Ok(())
    }

    /// Replaces `self.field` with a name, and returns its length.
    fn start_field(&mut self, name: Name<'_>) -> Result<usize, Malformed> {
        self.field.clear();
        match name {
            Name::Literal(name) => name.decode_into(&mut self.field)?,
            Name::Indexed(index) => self.field.extend_from_slice(self.table.get(index).ok_or(Malformed::Index)?.0),
        }
        Ok(self.field.len())
    }
}

#[cfg(test)]
impl Decoder {
    /// A decoder that has announced a non-default table size.
    pub(super) fn announced(limit: usize) -> Self {
        Self::with_table(limit)
    }

    /// Announces a new table size, as a client does.
    pub(super) fn announce(&mut self, limit: usize) {
        self.limit = limit;
    }

    pub(super) fn table(&self) -> &Table {
        &self.table
    }
}
