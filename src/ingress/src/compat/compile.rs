//! The released forms of the compilers, which return the released table entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;

use super::table_delta::{TableEntries, convert};
use crate::compile::{AcmeCertificate, AcmeIssuer, CompileInputs, CompileOutput, Problem, compile_ingresses};
use crate::gateways::{Gateways, StatusUpdate};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compiled {
    pub pieces: TableEntries,
    pub problems: BTreeSet<Problem>,
    pub wanted: Vec<AcmeCertificate>,
    pub authority: Option<AcmeIssuer>,
}

/// `ingresses` must contain only the Ingresses that rk serves.
pub fn compile(ingresses: &[Arc<Ingress>], inputs: &CompileInputs<'_>) -> Compiled {
    let CompileOutput { entries, problems, acme_certificates, acme_issuer } = compile_ingresses(ingresses, inputs);
    Compiled { pieces: convert(&entries), problems, wanted: acme_certificates, authority: acme_issuer }
}

impl Gateways {
    /// Returns the table entries and status updates of rk's Gateways.
    pub fn compile(&self, inputs: &CompileInputs<'_>) -> (TableEntries, Vec<StatusUpdate>) {
        let (entries, updates) = self.compile_routes(inputs);
        (convert(&entries), updates)
    }
}
