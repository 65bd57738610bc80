//! One entry of a log in the CRI format: `<RFC 3339 time> <stdout|stderr> <tags> <text>`. Pure.

use jiff::Timestamp;

use crate::http::query::LogStream;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogEntry<'a> {
    time: &'a [u8],
    stderr: bool,
    /// The line continues in the stream's next entry.
    pub(super) partial: bool,
    text: &'a [u8],
}

impl<'a> LogEntry<'a> {
    /// Parses a line without its line feed. Returns `None` if the line is malformed, as after a torn write.
    pub(super) fn parse(line: &'a [u8]) -> Option<LogEntry<'a>> {
        let mut fields = line.splitn(4, |b| *b == b' ');
        let (time, stream, tags) = (fields.next()?, fields.next()?, fields.next()?);
        let stderr = match stream {
            b"stdout" => false,
            b"stderr" => true,
            _ => return None,
        };
        // Tags are separated by colons. The first one marks the line as full or partial.
        let partial = match tags.split(|b| *b == b':').next() {
            Some(b"F") => false,
            Some(b"P") => true,
            _ => return None,
        };
        Some(LogEntry { time, stderr, partial, text: fields.next().unwrap_or_default() })
    }

    pub(super) fn is_from(&self, which: LogStream) -> bool {
        match which {
            LogStream::All => true,
            LogStream::Stdout => !self.stderr,
            LogStream::Stderr => self.stderr,
        }
    }

    /// Whether the entry was written before `since`. Compares parsed times, because their text does not sort correctly.
    pub(super) fn is_before(&self, since: Timestamp) -> bool {
        let time = std::str::from_utf8(self.time).ok().and_then(|t| t.parse::<Timestamp>().ok());
        time.is_some_and(|time| time < since)
    }

    /// Formats the entry for the client. `fresh` is true if it starts a line.
    pub(super) fn print(&self, out: &mut Vec<u8>, timestamps: bool, fresh: bool) {
        if timestamps && fresh {
            out.extend_from_slice(self.time);
            out.push(b' ');
        }
        out.extend_from_slice(self.text);
        if !self.partial {
            out.push(b'\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &[u8] = b"2026-01-02T03:04:05.000000006Z stderr F two  words";

    #[test]
    fn entry_is_parsed_and_printed() {
        let entry = LogEntry::parse(LINE).unwrap();
        assert!(entry.is_from(LogStream::Stderr) && entry.is_from(LogStream::All) && !entry.is_from(LogStream::Stdout));
        let mut out = Vec::new();
        entry.print(&mut out, true, true);
        assert_eq!(out, b"2026-01-02T03:04:05.000000006Z two  words\n");
    }

    #[test]
    fn partial_entries_print_without_newline_and_with_one_timestamp() {
        let first = LogEntry::parse(b"2026-01-02T03:04:05Z stdout P ab").unwrap();
        let second = LogEntry::parse(b"2026-01-02T03:04:05Z stdout F:x cd").unwrap();
        let mut out = Vec::new();
        first.print(&mut out, true, true);
        second.print(&mut out, true, !first.partial);
        assert_eq!(out, b"2026-01-02T03:04:05Z abcd\n");
    }

    #[test]
    fn empty_message_is_valid_and_garbage_is_not() {
        let mut out = Vec::new();
        LogEntry::parse(b"2026-01-02T03:04:05Z stdout F ").unwrap().print(&mut out, false, true);
        assert_eq!(out, b"\n");
        for rubbish in [&b""[..], b"hello", b"2026-01-02T03:04:05Z stdin F x", b"2026-01-02T03:04:05Z stdout Q x"] {
            assert_eq!(LogEntry::parse(rubbish), None);
        }
    }

    #[test]
    fn times_compare_by_value() {
        let entry = LogEntry::parse(LINE).unwrap();
        assert!(entry.is_before("2026-01-02T03:04:05.000000007Z".parse().unwrap()));
        assert!(!entry.is_before("2026-01-02T03:04:05.000000006Z".parse().unwrap()));
        assert!(!entry.is_before("2026-01-02T04:04:05+01:00".parse().unwrap()));
    }
}
