//! Ordered reads at a revision, whole or in steps.

use std::ops::Bound;

use bytes::Bytes;

use super::{Mvcc, Version, Versions};
use crate::error::RangeError;
use crate::types::{KeyValue, RangeRequest, RangeResponse, Revision};

/// A step ends early after it has rebuilt this many bytes from deltas, because that blocks writers.
const STEP_REBUILT_BYTES: usize = 256 << 10;

/// Both ends of a range of keys.
type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The bounds for a key and an optional end, or `None` if the range is empty.
pub(super) fn bounds<'a>(key: &'a [u8], end: Option<&'a [u8]>) -> Option<Bounds<'a>> {
    match end {
        None => Some((Bound::Included(key), Bound::Included(key))),
        Some([]) => Some((Bound::Included(key), Bound::Unbounded)),
        Some(end) if key < end => Some((Bound::Included(key), Bound::Excluded(end))),
        Some(_) => None,
    }
}

/// Whether `candidate` is in the range.
pub(crate) fn contains(key: &[u8], end: Option<&[u8]>, candidate: &[u8]) -> bool {
    match end {
        None => candidate == key,
        Some(end) => candidate >= key && (end.is_empty() || candidate < end),
    }
}

/// A range that is read in steps at one revision, so that a long read does not block writers.
#[derive(Debug)]
pub(crate) struct RangeScan {
    /// Its revision is fixed by the first step.
    request: RangeRequest,
    after: Option<Bytes>,
    response: RangeResponse,
}

impl RangeScan {
    pub(crate) fn new(request: RangeRequest) -> Self {
        Self { request, after: None, response: RangeResponse::default() }
    }

    /// Scans up to `keys` more keys, and returns the response when the scan is complete. Fails if the revision is
    /// compacted meanwhile, even if the request named none.
    pub(crate) fn step(&mut self, mvcc: &Mvcc, keys: usize) -> Result<Option<RangeResponse>, RangeError> {
        mvcc.readable(self.request.revision)?;
        let at = self.request.revision;
        if self.after.is_none() {
            self.response.revision = mvcc.revision;
            self.request.revision = at.or(Some(mvcc.revision));
        }
        // The newest version needs no search.
        let at = at.filter(|at| *at != mvcc.revision);
        let after = self.after.take();
        self.after = mvcc.collect(&self.request, at, after.as_deref(), keys, &mut self.response);
        Ok(self.after.is_none().then(|| std::mem::take(&mut self.response)))
    }
}

impl Mvcc {
    /// Whether `revision` can be read now.
    pub(super) fn readable(&self, revision: Option<Revision>) -> Result<(), RangeError> {
        match revision {
            Some(revision) if revision > self.revision => Err(RangeError::Future { revision, current: self.revision }),
            Some(revision) if revision < self.compacted => {
                Err(RangeError::Compacted { revision, oldest: self.compacted })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, RangeError> {
        self.readable(request.revision)?;
        Ok(self.read(request, self.revision))
    }

    /// The range, with `current` reported as the store's revision.
    pub(super) fn read(&self, request: &RangeRequest, current: Revision) -> RangeResponse {
        let mut response = RangeResponse { revision: current, ..RangeResponse::default() };
        if request.end.is_none() {
            if let Some((key, versions)) = self.keys.get(&request.key)
                && let Some(position) = versions.position_at(request.revision)
            {
                response.count = 1;
                // Allocate for one element; `extend` would allocate for four.
                response.kvs = answer(request, key, versions, position).map_or_else(Vec::new, |kv| vec![kv]);
            }
            return response;
        }
        self.collect(request, request.revision, None, usize::MAX, &mut response);
        response
    }

    /// Scans up to `keys` keys at revision `at` (or the newest) into `response`. Returns the last key scanned, or
    /// `None` at the end of the range.
    fn collect(
        &self,
        request: &RangeRequest,
        at: Option<Revision>,
        after: Option<&[u8]>,
        keys: usize,
        response: &mut RangeResponse,
    ) -> Option<Bytes> {
        let (from, to) = bounds(&request.key, request.end.as_deref())?;
        let from = after.map_or(from, Bound::Excluded);
        let limit = if request.limit == 0 { usize::MAX } else { request.limit };
        let is_step = keys != usize::MAX;
        let mut rebuilt_bytes = 0;
        let mut last: Option<&Bytes> = None;
        for (seen, (key, versions)) in self.keys.range((from, to)).enumerate() {
            if seen == keys || (is_step && rebuilt_bytes >= STEP_REBUILT_BYTES) {
                return Some(last?.clone());
            }
            last = Some(key);
            let Some(position) = versions.position_at(at) else { continue };
            response.count += 1;
            if response.kvs.len() < limit {
                let version = &versions.all()[position];
                if version.whole_value().is_none() {
                    rebuilt_bytes += version.value_len();
                }
                response.kvs.extend(answer(request, key, versions, position));
            }
        }
        response.more = !request.count_only && response.count > response.kvs.len() as u64;
        None
    }

    /// The newest version of a key, if it is not deleted.
    pub(super) fn newest(&self, key: &Bytes) -> Option<&Version> {
        self.keys.get(key).and_then(|(_, versions)| versions.live())
    }
}

fn answer(request: &RangeRequest, key: &Bytes, versions: &Versions, position: usize) -> Option<KeyValue> {
    if request.count_only {
        return None;
    }
    if request.keys_only {
        return Some(versions.all()[position].kv(key, Bytes::new()));
    }
    versions.kv(key, position)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Op, Txn};

    fn apply(mvcc: &mut Mvcc, op: Op) {
        mvcc.txn(&Txn { success: vec![op], ..Txn::default() }, &mut Vec::new()).unwrap();
    }

    fn filled() -> Mvcc {
        let mut mvcc = Mvcc::default();
        for number in 0..20 {
            apply(&mut mvcc, Op::put(format!("k{number:02}"), "old"));
        }
        mvcc
    }

    #[test]
    fn a_step_rebuilds_few_old_values() {
        let mut mvcc = Mvcc::default();
        let mut write_all = |last_byte| {
            for number in 0..20 {
                apply(&mut mvcc, Op::put(format!("k{number:02}"), [vec![0; 60_000], vec![last_byte]].concat()));
            }
            mvcc.revision
        };
        let old = write_all(1);
        write_all(2);

        let request = RangeRequest { revision: Some(old), ..RangeRequest::prefix("k") };
        let mut scan = RangeScan::new(request.clone());
        let steps: Vec<_> = (0..4).map(|_| scan.step(&mvcc, 1024).unwrap()).collect();

        assert!(steps[..3].iter().all(Option::is_none));
        assert_eq!(steps[3].as_ref().unwrap().kvs, mvcc.range(&request).unwrap().kvs);
    }

    #[test]
    fn scan_sees_one_revision_despite_concurrent_writes() {
        let mut mvcc = filled();
        let request = RangeRequest { limit: 15, ..RangeRequest::prefix("k") };
        let before = mvcc.range(&request).unwrap();
        let mut reading = RangeScan::new(request);
        let mut steps = 0;
        let response = loop {
            if let Some(response) = reading.step(&mvcc, 3).unwrap() {
                break response;
            }
            apply(&mut mvcc, Op::put(format!("k{:02}", 19 - steps), "new"));
            apply(&mut mvcc, Op::put(format!("k{steps:02}x"), "new"));
            apply(&mut mvcc, Op::delete(format!("k{:02}", 12 + steps)));
            steps += 1;
        };
        assert!(steps >= 6, "{steps}");
        assert_eq!(response, before);
        assert_eq!((response.kvs.len(), response.count, response.more), (15, 20, true));
    }

    #[test]
    fn a_revision_that_is_compacted_between_steps_is_an_error() {
        let mut mvcc = filled();
        let mut reading = RangeScan::new(RangeRequest::prefix("k"));
        assert!(reading.step(&mvcc, 5).unwrap().is_none());
        mvcc.compact(20).unwrap();
        assert!(reading.step(&mvcc, 5).unwrap().is_none());
        apply(&mut mvcc, Op::put("k19", "new"));
        mvcc.compact(21).unwrap();
        assert_eq!(reading.step(&mvcc, 5), Err(RangeError::Compacted { revision: 20, oldest: 21 }));
    }

    #[test]
    fn an_empty_range_is_read_in_one_step() {
        let mvcc = filled();
        let request = RangeRequest { key: "z".into(), end: Some("a".into()), ..RangeRequest::default() };
        assert_eq!(RangeScan::new(request.clone()).step(&mvcc, 1), Ok(Some(mvcc.range(&request).unwrap())));
    }
}
