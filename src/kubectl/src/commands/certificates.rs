//! `kubectl certificate approve` and `deny`, for CertificateSigningRequests.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::error::{Error, Result, local_error};
use crate::printers::output::OutputFormat;
use crate::resource::manifests;
use crate::resource::session::Session;
use crate::transport::api::ApiRequest;

/// `decision` is `Approved` or `Denied`.
pub(crate) async fn decide(session: &Session, decision: &str) -> Result<()> {
    let args = &session.args;
    let (form, done) = (OutputFormat::from_args(args)?, decision.to_lowercase());
    if args.words.is_empty() && !manifests::are_given(args) {
        return Err(local_error("one or more CSRs must be specified as <name> or -f <filename>"));
    }
    let named =
        |word: &String| if word.contains('/') { word.clone() } else { format!("certificatesigningrequests/{word}") };
    let words: Vec<String> = args.words.iter().map(named).collect();
    for (target, mut request) in session.objects(&words, false).await? {
        let done = async {
            if add_condition(&mut request, decision, args.on("force")) {
                request = session.api.json(ApiRequest::put(format!("{}/approval", target.path()), &request)).await?;
            }
            form.print_result(&target, &done, &request)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// Adds the approval or denial condition. Returns whether the request changed.
fn add_condition(request: &mut Value, decision: &str, again: bool) -> bool {
    let mut conditions = request["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let known = conditions.iter().position(|condition| condition["type"] == decision);
    if known.is_some() && !again {
        return false;
    }
    let (verb, reason) = if decision == "Approved" { ("approve", "KubectlApprove") } else { ("deny", "KubectlDeny") };
    let condition = json!({
        "type": decision, "status": "True", "reason": reason,
        "message": format!("This CSR was {} by kubectl certificate {verb}.", decision.to_lowercase()),
        "lastUpdateTime": format!("{:.0}", Timestamp::now()),
    });
    match known {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }
    request["status"]["conditions"] = conditions.into();
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_the_condition_once() {
        let mut request = json!({"metadata": {"name": "a"}});
        assert!(add_condition(&mut request, "Approved", false));
        assert_eq!(request["status"]["conditions"][0]["reason"], "KubectlApprove");
        assert!(!add_condition(&mut request, "Approved", false) && add_condition(&mut request, "Approved", true));
        assert_eq!(request["status"]["conditions"].as_array().unwrap().len(), 1);
    }
}
