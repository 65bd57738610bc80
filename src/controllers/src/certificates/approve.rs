//! Auto-approves kubelet client CSRs from authorized requesters (the node itself or a bootstrap identity), and kubelet
//! serving CSRs for the node's own address.

use std::net::IpAddr;

use client::retry::optional;
use client::{Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Endpoints, Node};
use kube::api::PostParams;
use pki::request::Request;

use super::{
    KUBELET_CLIENT, KUBELET_SERVING, condition, is_issued, not_kubelet_client, serving, true_condition, usages,
};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

struct Controller {
    context: Context,
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
}

pub(super) fn start(context: &Context) {
    let requests = context.informers.of::<CertificateSigningRequest>();
    let queue = context.queue("certificatesigningrequest-approving");
    context.feed_own(&requests, &queue);
    let nodes = context.informers.of::<Node>();
    let ready = vec![synced(&requests), synced(&nodes)];
    context.run(queue, Controller { context: context.clone(), requests, nodes }, ready);
}

fn is_decided(csr: &CertificateSigningRequest) -> bool {
    condition(csr, "Approved").is_some() || condition(csr, "Denied").is_some() || is_issued(csr)
}

/// The subresources that authorize approval, each with its approval message.
fn permissions(csr: &CertificateSigningRequest) -> Vec<(&'static str, &'static str)> {
    if is_decided(csr) || csr.spec.signer_name != KUBELET_CLIENT {
        return Vec::new();
    }
    let pem = String::from_utf8_lossy(&csr.spec.request.0);
    let Ok(request) = Request::parse(&pem) else { return Vec::new() };
    if not_kubelet_client(&request, &usages(csr)).is_some() {
        return Vec::new();
    }
    let own = ("selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview.");
    let any = ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview.");
    if csr.spec.username.as_deref() == Some(&request.subject.user) { vec![own, any] } else { vec![any] }
}

impl Controller {
    async fn is_authorized(&self, csr: &CertificateSigningRequest, subresource: &str) -> Result<bool, ReconcileError> {
        let spec = &csr.spec;
        let attributes = ResourceAttributes {
            group: Some("certificates.k8s.io".to_owned()),
            resource: Some("certificatesigningrequests".to_owned()),
            subresource: Some(subresource.to_owned()),
            verb: Some("create".to_owned()),
            version: Some("*".to_owned()),
            ..ResourceAttributes::default()
        };
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: spec.username.clone(),
                uid: spec.uid.clone(),
                groups: spec.groups.clone(),
                extra: spec.extra.clone(),
                resource_attributes: Some(attributes),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        let api = self.context.cluster_api::<SubjectAccessReview>();
        let responded = api.create(&PostParams::default(), &review).await?;
        Ok(responded.status.is_some_and(|status| status.allowed))
    }
}

impl Controller {
    async fn approve(&self, csr: &CertificateSigningRequest, message: &str) -> Result<(), ReconcileError> {
        let mut approved = csr.clone();
        let condition = true_condition("Approved", "AutoApproved", message.to_owned(), Timestamp::now());
        approved.status.get_or_insert_default().conditions.get_or_insert_default().push(condition);
        let name = csr.metadata.name.as_deref().unwrap_or_default();
        let api = self.context.cluster_api::<CertificateSigningRequest>();
        optional(api.replace_subresource("approval", name, &PostParams::default(), &approved).await)?;
        Ok(())
    }

    /// Whether this is a serving CSR that its node is entitled to.
    async fn may_serve(&self, csr: &CertificateSigningRequest) -> Result<bool, ReconcileError> {
        if is_decided(csr) || csr.spec.signer_name != KUBELET_SERVING {
            return Ok(false);
        }
        let Ok(request) = Request::parse(&String::from_utf8_lossy(&csr.spec.request.0)) else { return Ok(false) };
        let api = self.context.api::<Endpoints>("default").get_opt("kubernetes").await?;
        let subsets = api.into_iter().flat_map(|endpoints| endpoints.subsets.unwrap_or_default());
        let found = subsets.flat_map(|subset| subset.addresses.unwrap_or_default());
        let mut servers: Vec<IpAddr> = found.filter_map(|address| address.ip.parse().ok()).collect();
        servers.extend(&self.context.config.api_addresses);
        let who = csr.spec.username.as_deref();
        Ok(serving::is_own(&request, who, &usages(csr), &self.nodes.list(), &servers))
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(csr) = self.requests.get_key(&key) else { return Ok(Next::Done) };
        for (subresource, message) in permissions(&csr) {
            if self.is_authorized(&csr, subresource).await? {
                self.approve(&csr, message).await?;
                return Ok(Next::Done);
            }
        }
        if self.may_serve(&csr).await? {
            self.approve(&csr, "Auto approving kubelet serving certificate for the node's own address.").await?;
        }
        Ok(Next::Done)
    }
}
