//! Describers for roles, role bindings, ServiceAccounts and CertificateSigningRequests.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::SignedDuration;
use objects::duration;
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use serde_json::Value;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

use super::{head, items, labels_and_annotations, str_or_empty, time};
use crate::error::{Result, local_error};
use crate::printers::table::labels;
use crate::resource::rbac_rules::{Rule, rows};

/// Like upstream, omits the namespace of roles and bindings.
fn named(object: &Value) -> String {
    format!("Name:\t{}\n{}", str_or_empty(&object["metadata"]["name"]), labels_and_annotations(object))
}

pub(super) fn role(role: &Value) -> Result<String> {
    let rules: Vec<Rule> = items(&role["rules"]).map(Rule::deserialize).collect::<Result<_, _>>()?;
    let rows: String = rows(&rules).iter().map(|row| format!("  {}\n", row.join("\t"))).collect();
    Ok(format!(
        "{}PolicyRule:\n  Resources\tNon-Resource URLs\tResource Names\tVerbs\n  ---------\t-----------------\t--------------\t-----\n{rows}",
        named(role)
    ))
}

pub(super) fn binding(binding: &Value) -> String {
    let row = |subject: &Value| {
        let cells = ["kind", "name", "namespace"].map(|field| str_or_empty(&subject[field]));
        format!("  {}\n", cells.join("\t"))
    };
    let subjects: String = items(&binding["subjects"]).map(row).collect();
    let [kind, name] = ["kind", "name"].map(|field| str_or_empty(&binding["roleRef"][field]));
    format!(
        "{}Role:\n  Kind:\t{kind}\n  Name:\t{name}\nSubjects:\n  Kind\tName\tNamespace\n  ----\t----\t---------\n{subjects}",
        named(binding)
    )
}

pub(super) fn account(account: &Value) -> String {
    let secrets: Vec<_> = items(&account["imagePullSecrets"]).map(|secret| str_or_empty(&secret["name"])).collect();
    let secrets = if secrets.is_empty() { "<none>".to_owned() } else { secrets.join("\n                   \t") };
    format!("{}{}Image pull secrets:\t{secrets}\n", head(account), labels_and_annotations(account))
}

/// The status of a CertificateSigningRequest.
fn state(status: &Value) -> String {
    let is = |kind: &str| items(&status["conditions"]).any(|condition| condition["type"] == kind);
    let decided = match (is("Denied"), is("Approved")) {
        (true, _) => "Denied",
        (false, true) => "Approved",
        (false, false) => "Pending",
    };
    let failed = if is("Failed") { ",Failed" } else { "" };
    let issued = if str_or_empty(&status["certificate"]).is_empty() { "" } else { ",Issued" };
    format!("{decided}{failed}{issued}")
}

pub(super) fn request(object: &Value) -> Result<String> {
    let (meta, spec) = (&object["metadata"], &object["spec"]);
    let span = spec["expirationSeconds"].as_i64().map(|seconds| duration::human(SignedDuration::from_secs(seconds)));
    let span = span.map(|span| format!("Requested Duration:\t{span}\n")).unwrap_or_default();
    let wrong = || local_error("Error parsing CSR: spec.request is not a PEM-encoded certificate request");
    let pem = STANDARD.decode(str_or_empty(&spec["request"])).map_err(|_| wrong())?;
    let der = CertificateSigningRequestDer::from_pem_slice(&pem).map_err(|_| wrong())?;
    let (_, request) = X509CertificationRequest::from_der(&der).map_err(|_| wrong())?;
    Ok(format!(
        "{}Labels:\t{}\nAnnotations:\t{}\nCreationTimestamp:\t{}\nRequesting User:\t{}\nSigner:\t{}\n{span}Status:\t{}\n{}{}",
        head(object),
        labels(&meta["labels"]),
        labels(&meta["annotations"]),
        time(&meta["creationTimestamp"]),
        str_or_empty(&spec["username"]),
        str_or_empty(&spec["signerName"]),
        state(&object["status"]),
        subject(&request),
        names(&request),
    ))
}

/// Prints the first value next to the title, and the others below it.
fn listed(title: &str, values: &[String]) -> String {
    if values.is_empty() { String::new() } else { format!("\t{title}:\t{}\n", values.join("\n\t\t")) }
}

fn subject(request: &X509CertificationRequest<'_>) -> String {
    fn texts<'a: 'b, 'b>(attributes: impl Iterator<Item = &'b AttributeTypeAndValue<'a>>) -> Vec<String> {
        attributes.filter_map(|attribute| attribute.as_str().ok()).map(str::to_owned).collect()
    }
    let subject = &request.certification_request_info.subject;
    let name = texts(subject.iter_common_name()).pop().unwrap_or_default();
    let mut text = format!("Subject:\n\tCommon Name:\t{name}\n\tSerial Number:\t\n");
    for (title, values) in [
        ("Organization", texts(subject.iter_organization())),
        ("Organizational Unit", texts(subject.iter_organizational_unit())),
        ("Country", texts(subject.iter_country())),
        ("Locality", texts(subject.iter_locality())),
        ("Province", texts(subject.iter_state_or_province())),
    ] {
        text.push_str(&listed(title, &values));
    }
    text
}

/// Formats the requested subject alternative names.
fn names(request: &X509CertificationRequest<'_>) -> String {
    let mut found: [Vec<String>; 4] = Default::default();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(names) = extension else { continue };
        for name in &names.general_names {
            match name {
                GeneralName::DNSName(name) => found[0].push((*name).to_owned()),
                GeneralName::RFC822Name(name) => found[1].push((*name).to_owned()),
                GeneralName::URI(name) => found[2].push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => found[3].extend(address(bytes).map(|ip| ip.to_string())),
                _ => {}
            }
        }
    }
    if found.iter().all(Vec::is_empty) {
        return String::new();
    }
    let titles = ["DNS Names", "Email Addresses", "URIs", "IP Addresses"];
    let lines: String = titles.iter().zip(&found).map(|(title, values)| listed(title, values)).collect();
    format!("Subject Alternative Names:\n{lines}")
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A CSR for user `system:node:n` in group `system:nodes`, with the SANs `n.lab` and 10.0.0.7.
    const REQUEST: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlJQkV6Q0J1Z0lCQURBdk1SVXdFd1lEVlFRS0RBeHplWE4wWlcwNmJtOWtaWE\
        14RmpBVUJnTlZCQU1NRFhONQpjM1JsYlRwdWIyUmxPbTR3V1RBVEJnY3Foa2pPUFFJQkJnZ3Foa2pPUFFNQkJ3TkNBQVR0Ulc4bStSanE3cGwv\
        CkRQMkFkL1NCWUtlZWxoUktRNzhJa1UxSWxRU3ZYRmR4QTFCNkxmWlk0S0IzV2tkR24yZmkxTWwzcTlsanhCMGcKaWVucWhsdkRvQ2t3SndZSk\
        tvWklodmNOQVFrT01Sb3dHREFXQmdOVkhSRUVEekFOZ2dWdUxteGhZb2NFQ2dBQQpCekFLQmdncWhrak9QUVFEQWdOSUFEQkZBaUVBOEVBN2Qr\
        YWU3eTQ3RUtTcEdXTmpuUFZPTmk0RG84Ry93TDV5CldUSlBNRzBDSUh3aGRNeWVRK3U5YXpIV1ZlY0lRaG9tN1FzMHRKTm8yS3YwM2Vlb2g3bF\
        gKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==";

    #[test]
    fn csr_shows_subject_and_alternative_names() {
        let spec = json!({"request": REQUEST, "username": "ann", "signerName": "kubernetes.io/kubelet-serving", "expirationSeconds": 3600});
        let status = json!({"conditions": [{"type": "Approved"}], "certificate": "YQ=="});
        let text = request(&json!({"metadata": {"name": "csr"}, "spec": spec, "status": status})).unwrap();
        for line in [
            "Requesting User:\tann",
            "Requested Duration:\t60m",
            "Status:\tApproved,Issued",
            "\tCommon Name:\tsystem:node:n",
            "\tOrganization:\tsystem:nodes",
            "\tDNS Names:\tn.lab",
            "\tIP Addresses:\t10.0.0.7",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
        assert!(request(&json!({"spec": {"request": "YQ=="}})).is_err());
    }

    #[test]
    fn roles_and_bindings_are_tables() {
        let rules = json!([{"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["get", "list"]}]);
        let text = role(&json!({"metadata": {"name": "r", "namespace": "n"}, "rules": rules})).unwrap();
        assert!(
            text.starts_with("Name:\tr\nLabels:") && text.ends_with("\n  deployments.apps\t[]\t[]\t[get list]\n"),
            "{text}"
        );
        let subjects = json!([{"kind": "ServiceAccount", "name": "a", "namespace": "n"}]);
        let text = binding(
            &json!({"metadata": {"name": "b"}, "roleRef": {"kind": "Role", "name": "r"}, "subjects": subjects}),
        );
        assert!(
            text.contains("Role:\n  Kind:\tRole\n  Name:\tr\n") && text.ends_with("  ServiceAccount\ta\tn\n"),
            "{text}"
        );
    }

    #[test]
    fn service_account_shows_image_pull_secrets() {
        let text = account(&json!({"metadata": {"name": "a"}, "imagePullSecrets": [{"name": "x"}, {"name": "y"}]}));
        assert!(text.ends_with("Image pull secrets:\tx\n                   \ty\n"), "{text}");
    }
}
