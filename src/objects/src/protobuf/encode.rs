//! Encodes JSON text as protobuf in one pass, without building a tree. Unknown members and nulls are omitted.
//!
//! Fields are written in input order, then sorted into table order and prefixed with the message length. The output
//! therefore does not depend on the order of members, except for map entries and for JSON text in raw fields, which
//! keep their order.

use super::table::{Definition, FieldRow, Message, Shape, Type};
use super::wire::{Writer, varint_size};
use super::{MAX_DEPTH, ProtobufError, special_types};
use crate::json_tokenizer::Scanner;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The encoder's working buffers. They are reused, so that encoding a list does not allocate per item.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    segments: Vec<Segment>,
    unordered: Vec<u8>,
}

/// The output range of one field (all items, for a list). `place` is the member's index in its message.
#[derive(Debug, Clone, Copy)]
struct Segment {
    place: u8,
    begin: usize,
    end: usize,
}

pub(super) struct Encoder<'a, 's> {
    pub(super) json: Scanner<'a>,
    pub(super) out: &'s mut Writer,
    scratch: &'s mut Scratch,
    depth: usize,
}

impl<'a, 's> Encoder<'a, 's> {
    pub(super) fn new(json: &'a [u8], out: &'s mut Writer, scratch: &'s mut Scratch) -> Result<Self, ProtobufError> {
        // Clear the state that a failed encoding may have left.
        scratch.segments.clear();
        Ok(Encoder { json: Scanner::new(json)?, out, scratch, depth: 0 })
    }

    /// Writes the next value as a message field. A non-object becomes an empty message.
    pub(super) fn message(&mut self, number: u32, definition: Definition) -> Result<(), ProtobufError> {
        if self.depth > MAX_DEPTH {
            return Err(ProtobufError::TooDeep);
        }
        self.depth += 1;
        self.out.delimited(number);
        let (begin, outer) = (self.out.open(), self.scratch.segments.len());
        let message = definition.message();
        if self.json.consume_if(b'{')? {
            let mut first = true;
            while let Some(name) = self.json.member(&mut first)? {
                match message.members().find(&name) {
                    Some((place, row)) => self.member(outer, place, row, &name)?,
                    None => drop(self.json.value()?),
                }
            }
        } else {
            self.json.value()?;
        }
        self.put_in_order(message, begin, outer);
        self.depth -= 1;
        Ok(())
    }

    fn member(&mut self, outer: usize, place: u8, row: &FieldRow, name: &str) -> Result<(), ProtobufError> {
        // If a name is duplicated, the last member wins.
        let earlier = self.scratch.segments[outer..].iter().position(|segment| segment.place == place);
        if let Some(earlier) = earlier {
            self.scratch.segments.remove(outer + earlier);
        }
        if self.json.peek()? == b'n' {
            self.json.value()?;
            return Ok(());
        }
        let begin = self.out.written().len();
        self.field(row, name)?;
        let end = self.out.written().len();
        self.scratch.segments.push(Segment { place, begin, end });
        Ok(())
    }

    fn field(&mut self, row: &FieldRow, name: &str) -> Result<(), ProtobufError> {
        match row.shape {
            Shape::Single => self.single(row.number, row.ty, name),
            Shape::List => {
                let mut first = true;
                if !self.json.consume_if(b'[')? {
                    return Err(mismatch(name, self.json.value()?, "a list"));
                }
                while self.json.item(b']', &mut first)? {
                    self.single(row.number, row.ty, name)?;
                }
                Ok(())
            }
            Shape::Map => {
                let mut first = true;
                if !self.json.consume_if(b'{')? {
                    return Err(mismatch(name, self.json.value()?, "a map"));
                }
                while let Some(key) = self.json.member(&mut first)? {
                    self.out.delimited(row.number);
                    let begin = self.out.open();
                    self.out.text(1, &key);
                    self.single(2, row.ty, name)?;
                    self.out.close(begin);
                }
                Ok(())
            }
        }
    }

    fn single(&mut self, number: u32, ty: Type, name: &str) -> Result<(), ProtobufError> {
        match ty {
            Type::String => self.string(number, name)?,
            Type::Bool => self.boolean(number, name)?,
            Type::Int => {
                let text = self.json.value()?;
                self.out.integer(number, text.parse().map_err(|_| mismatch(name, text, "an integer"))?);
            }
            Type::Double => {
                let text = self.json.value()?;
                self.out.double(number, text.parse().map_err(|_| mismatch(name, text, "a number"))?);
            }
            Type::Bytes => {
                if self.json.peek()? != b'"' {
                    return Err(mismatch(name, self.json.value()?, "base64"));
                }
                let text = self.json.string()?;
                self.out.delimited(number);
                let begin = self.out.open();
                let decoded = STANDARD.decode_vec(text.as_bytes(), self.out.written());
                decoded.map_err(|_| mismatch(name, "\"", "base64"))?;
                self.out.close(begin);
            }
            Type::Message(definition) => self.message(number, definition)?,
            Type::Special(special) => {
                self.out.delimited(number);
                let begin = self.out.open();
                special_types::encode(self, special)?;
                self.out.close(begin);
            }
        }
        Ok(())
    }

    pub(super) fn string(&mut self, number: u32, name: &str) -> Result<(), ProtobufError> {
        if self.json.peek()? != b'"' {
            return Err(mismatch(name, self.json.value()?, "a string"));
        }
        let text = self.json.string()?;
        self.out.text(number, &text);
        Ok(())
    }

    pub(super) fn boolean(&mut self, number: u32, name: &str) -> Result<(), ProtobufError> {
        let flag = match self.json.value()? {
            "true" => true,
            "false" => false,
            other => return Err(mismatch(name, other, "a boolean")),
        };
        self.out.integer(number, i64::from(flag));
        Ok(())
    }

    /// Sorts the fields of the message that starts at `begin`, and writes its length into the byte reserved there.
    fn put_in_order(&mut self, message: &'static Message, begin: usize, outer: usize) {
        let Scratch { segments, unordered } = &mut *self.scratch;
        if !message.members().embeds() && are_in_order(&segments[outer..], begin, self.out.written().len()) {
            segments.truncate(outer);
            self.out.close(begin);
            return;
        }
        segments[outer..].sort_unstable_by_key(|segment| segment.place);
        unordered.clear();
        unordered.extend_from_slice(&self.out.written()[begin..]);
        self.out.written().truncate(begin - 1);
        let ordered = Ordered { segments: &segments[outer..], bytes: unordered, begin };
        self.out.put(ordered.size(message, 0) as u64);
        ordered.write(message, 0, self.out);
        segments.truncate(outer);
    }
}

/// Whether the fields from `begin` to `end` are in table order, with no bytes to discard between them.
fn are_in_order(segments: &[Segment], begin: usize, end: usize) -> bool {
    let mut at = begin;
    let follows = |segment: &Segment| std::mem::replace(&mut at, segment.end) == segment.begin;
    segments.iter().all(follows) && at == end && segments.is_sorted_by_key(|segment| segment.place)
}

/// The fields of one message.
struct Ordered<'a> {
    segments: &'a [Segment],
    bytes: &'a [u8],
    /// The output offset of `bytes` when the segments were recorded.
    begin: usize,
}

impl Ordered<'_> {
    /// The encoded fields of `count` members, starting at index `place`.
    fn member_bytes(&self, place: usize, count: usize) -> impl Iterator<Item = &[u8]> {
        let places = place..place + count;
        let ours = self.segments.iter().filter(move |segment| places.contains(&usize::from(segment.place)));
        ours.map(|segment| &self.bytes[segment.begin - self.begin..segment.end - self.begin])
    }

    /// Size of a message whose first member is at `place`.
    fn size(&self, message: &'static Message, place: usize) -> usize {
        let own: usize = self.member_bytes(place, message.members().len()).map(<[u8]>::len).sum();
        let heads: usize = embedded(message, place)
            .map(|(number, inner, place)| {
                let (size, below) = (self.size(inner, place), self.member_bytes(place, inner.members().len()));
                // The inner fields are counted already.
                let tag = varint_size((number as usize) << 3);
                tag + varint_size(size) + size - below.map(<[u8]>::len).sum::<usize>()
            })
            .sum();
        own + heads
    }

    fn write(&self, message: &'static Message, place: usize, out: &mut Writer) {
        if !message.members().embeds() {
            self.member_bytes(place, message.members().len()).for_each(|field| out.written().extend_from_slice(field));
            return;
        }
        let mut place = place;
        for row in message.fields() {
            if let (None, Type::Message(inner)) = (row.name, row.ty) {
                let inner = inner.message();
                out.delimited(row.number);
                out.put(self.size(inner, place) as u64);
                self.write(inner, place, out);
                place += inner.members().len();
            } else {
                self.member_bytes(place, 1).for_each(|field| out.written().extend_from_slice(field));
                place += 1;
            }
        }
    }
}

/// The structs embedded in a message whose first member is at `place`: number, message, place of its first member.
fn embedded(message: &'static Message, mut place: usize) -> impl Iterator<Item = (u32, &'static Message, usize)> {
    let fields = if message.members().embeds() { message.fields() } else { &[] };
    fields.iter().filter_map(move |row| {
        let here = place;
        match (row.name, row.ty) {
            (None, Type::Message(inner)) => {
                place += inner.message().members().len();
                Some((row.number, inner.message(), here))
            }
            _ => {
                place += 1;
                None
            }
        }
    })
}

pub(super) fn mismatch(name: &str, json: &str, wanted: &'static str) -> ProtobufError {
    let value = match json.as_bytes().first() {
        Some(b'n') | None => "null",
        Some(b't' | b'f') => "a boolean",
        Some(b'"') => "a string",
        Some(b'[') => "a list",
        Some(b'{') => "an object",
        Some(_) => "a number",
    };
    ProtobufError::Type { field: name.to_owned(), value: value.to_owned(), wanted }
}
