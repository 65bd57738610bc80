//! The KV service: ranges, puts, deletions, transactions, compaction.

use crate::types::{Op, OpResult, Txn, TxnResponse};

use super::serve::Call;
use super::status::{Code, Status};
use super::{Endpoint, grpc, range, txn, wire};

/// Whether the response may hold more than one value.
pub(super) fn may_be_large(request: &wire::DeleteRangeRequest) -> bool {
    request.prev_kv && !request.range_end.is_empty()
}

/// The result of a single-operation transaction.
fn only(response: TxnResponse) -> Result<OpResult, Status> {
    response.results.into_iter().next().ok_or_else(|| Status::new(Code::Internal, "an operation without a result"))
}

fn put_response(response: TxnResponse, endpoint: &Endpoint) -> Result<wire::PutResponse, Status> {
    let header = endpoint.header(response.revision);
    let prev = if let OpResult::Put { prev } = only(response)? { prev } else { None };
    Ok(txn::put_response(prev, header))
}

fn delete_response(response: TxnResponse, endpoint: &Endpoint) -> Result<wire::DeleteRangeResponse, Status> {
    let header = endpoint.header(response.revision);
    let (deleted, prev) =
        if let OpResult::Delete { deleted, prev } = only(response)? { (deleted, prev) } else { (0, Vec::new()) };
    Ok(txn::delete_response(deleted, prev, header))
}

fn txn_response(response: TxnResponse, forms: &txn::TxnFormat, endpoint: &Endpoint) -> wire::TxnResponse {
    let header = endpoint.header(response.revision);
    forms.write(response, header)
}

impl Endpoint {
    pub(super) async fn keys(&self, method: &str, call: Call) {
        match method {
            "Range" => call.unary_limited(range::may_be_large, async |request| self.range(request).await).await,
            "Put" => call.unary(async |request| self.put(request).await).await,
            "DeleteRange" => call.unary_limited(may_be_large, async |request| self.delete_range(request).await).await,
            "Txn" => call.unary_limited(txn::may_be_large, async |request| self.txn(request).await).await,
            "Compact" => call.unary(async |request| self.compact(request).await).await,
            _ => call.unknown(method),
        }
    }

    async fn range(&self, request: wire::RangeRequest) -> Result<wire::RangeResponse, Status> {
        let (serializable, single) = (request.serializable, request.range_end.is_empty());
        let (read, shape) = range::split(request)?;
        if !serializable {
            self.store().read_barrier().await?;
        }
        let endpoint = self.clone();
        let work = move || {
            let response = endpoint.store().range(&read)?;
            let header = endpoint.header(response.revision);
            Ok(wire::RangeResponse { header: Some(header), ..shape.apply(response) })
        };
        // A range with a limit still counts all its keys.
        if single { work() } else { grpc::offload(work).await }
    }

    /// Runs one operation as a transaction.
    async fn run_single_op(&self, op: Op) -> Result<TxnResponse, Status> {
        self.record_write_result(self.store().txn(Txn { success: vec![op], ..Txn::default() }).await)
    }

    async fn put(&self, request: wire::PutRequest) -> Result<wire::PutResponse, Status> {
        put_response(self.run_single_op(txn::put(request)?).await?, self)
    }

    async fn delete_range(&self, request: wire::DeleteRangeRequest) -> Result<wire::DeleteRangeResponse, Status> {
        delete_response(self.run_single_op(txn::delete(request)?).await?, self)
    }

    async fn txn(&self, request: wire::TxnRequest) -> Result<wire::TxnResponse, Status> {
        let (txn, forms) = txn::split(request)?;
        Ok(txn_response(self.record_write_result(self.store().txn(txn).await)?, &forms, self))
    }

    async fn compact(&self, request: wire::CompactionRequest) -> Result<wire::HeaderOnly, Status> {
        let revision = u64::try_from(request.revision).unwrap_or(0);
        // The store treats a repeated compaction as a no-op, but etcd rejects it.
        if revision <= self.store().compacted() {
            return Err(Status::compacted());
        }
        self.store().compact(revision).await?;
        if request.physical {
            self.store().purge().await;
        }
        Ok(wire::HeaderOnly { header: Some(self.header_now()) })
    }
}
