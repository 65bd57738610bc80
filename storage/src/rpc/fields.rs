//! Encoding of fields that several messages share.

use openraft::{CommittedLeaderId, LogId, Vote};

use crate::codec::{DecodeError, Decoder, put_bytes, put_u64};

pub(super) fn put_log_id(out: &mut Vec<u8>, id: Option<LogId<u64>>) {
    match id {
        None => out.push(0),
        Some(id) => {
            out.push(1);
            put_u64(out, id.leader_id.term);
            put_u64(out, id.leader_id.node_id);
            put_u64(out, id.index);
        }
    }
}

pub(super) fn log_id(input: &mut Decoder<'_>) -> Result<Option<LogId<u64>>, DecodeError> {
    if !input.bool()? {
        return Ok(None);
    }
    let leader = CommittedLeaderId::new(input.u64()?, input.u64()?);
    Ok(Some(LogId::new(leader, input.u64()?)))
}

pub(super) fn put_vote(out: &mut Vec<u8>, vote: &Vote<u64>) {
    put_u64(out, vote.leader_id.term);
    put_u64(out, vote.leader_id.node_id);
    out.push(u8::from(vote.committed));
}

/// Elections never reach this term, and incrementing it cannot overflow.
const MAX_TERM: u64 = u64::MAX / 4;

pub(super) fn vote(input: &mut Decoder<'_>) -> Result<Vote<u64>, DecodeError> {
    let (term, node) = (input.u64()?, input.u64()?);
    if term > MAX_TERM {
        return Err(DecodeError("term"));
    }
    Ok(if input.bool()? { Vote::new_committed(term, node) } else { Vote::new(term, node) })
}

pub(super) fn put_texts(out: &mut Vec<u8>, texts: &[String]) {
    put_u64(out, texts.len() as u64);
    texts.iter().for_each(|text| put_bytes(out, text.as_bytes()));
}

pub(super) fn texts(input: &mut Decoder<'_>) -> Result<Vec<String>, DecodeError> {
    (0..input.len()?).map(|_| text(input)).collect()
}

pub(super) fn text(input: &mut Decoder<'_>) -> Result<String, DecodeError> {
    String::from_utf8(input.bytes()?.to_vec()).map_err(|_| DecodeError("text"))
}
