//! A JSON writer that fails at the first array or object that is nested too deeply. The check is free, because writing
//! walks the value anyway.

use std::io::{self, Write};

use objects::{
    field::{Errors, Path},
    nesting::{self, MAX_LEVELS},
    status::{Qualified, Status},
};
use serde::Serialize;
use serde_json::{Serializer, Value, ser::Formatter};

/// A compact JSON formatter that counts the remaining nesting levels.
struct DepthLimitedFormatter {
    remaining: usize,
}

impl DepthLimitedFormatter {
    fn enter(&mut self) -> io::Result<()> {
        self.remaining = self.remaining.checked_sub(1).ok_or(io::ErrorKind::QuotaExceeded)?;
        Ok(())
    }
}

impl Formatter for DepthLimitedFormatter {
    fn begin_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter()?;
        writer.write_all(b"[")
    }

    fn end_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.remaining += 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter()?;
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.remaining += 1;
        writer.write_all(b"}")
    }
}

/// Appends the JSON text of `value`.
pub(super) fn write(out: &mut Vec<u8>, value: &Value, levels: usize) -> serde_json::Result<()> {
    value.serialize(&mut Serializer::with_formatter(out, DepthLimitedFormatter { remaining: levels }))
}

/// The client error for an object that could not be encoded.
pub(super) fn to_status(error: serde_json::Error, object: &Value, api_version: &str, kind: &str) -> Status {
    if !error.is_io() {
        return Status::internal(error);
    }
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let detail = format!("exceeds the maximum nesting depth of {MAX_LEVELS} levels");
    let mut errors = Errors::default();
    errors.forbidden(&Path::root(&nesting::too_deep_path(object, MAX_LEVELS)), &detail);
    Status::invalid(Qualified::new(group, kind), super::meta_str(object, "name"), errors.as_slice())
}
