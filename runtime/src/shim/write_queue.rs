//! The data that a non-blocking descriptor has not accepted yet. An empty queue holds no memory.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};

#[derive(Debug, Default)]
pub(super) struct WriteQueue(VecDeque<u8>);

impl WriteQueue {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes `parts` after the queued data. Only the bytes that `to` does not accept now are copied to the queue.
    pub(super) fn write(&mut self, to: &mut impl Write, parts: [&[u8]; 2]) -> io::Result<()> {
        let mut written = if self.is_empty() { write_once(to, parts)? } else { 0 };

        for part in parts {
            let skipped = written.min(part.len());
            self.0.extend(&part[skipped..]);
            written -= skipped;
        }

        Ok(())
    }

    /// Writes as much of the queue as `to` accepts. An error discards the queue.
    pub(super) fn flush(&mut self, to: &mut impl Write) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }

        let (front, back) = self.0.as_slices();
        let result = write_once(to, [front, back]);
        match result {
            Ok(written) if written < self.len() => drop(self.0.drain(..written)),
            _ => *self = Self::default(),
        }

        result.map(drop)
    }
}

/// Returns the number of bytes written, which is zero if the descriptor is full.
fn write_once(to: &mut impl Write, parts: [&[u8]; 2]) -> io::Result<usize> {
    loop {
        match to.write_vectored(&parts.map(IoSlice::new)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_only_what_does_not_fit_and_keeps_the_order() {
        for space in 0..=7 {
            let mut queue = WriteQueue::default();
            let mut first = vec![0; space];
            let mut rest = Vec::new();

            queue.write(&mut first.as_mut_slice(), [b"head", b"body"]).unwrap();
            assert_eq!(queue.len(), 8 - space);
            queue.write(&mut rest, [b"", b"next"]).unwrap();
            queue.flush(&mut rest).unwrap();

            assert_eq!([first, rest].concat(), b"headbodynext");
            assert_eq!(queue.0.capacity(), 0);
        }
    }
}
