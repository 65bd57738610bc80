//! `kubectl certificate`: requests for certificates, approved and denied.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::error::{Error, Result, told};
use crate::printers::output::Form;
use crate::resource::manifests;
use crate::resource::session::Session;
use crate::transport::api::Call;

/// `decision` is `Approved` or `Denied`.
pub(crate) async fn decide(session: &Session, decision: &str) -> Result<()> {
    let args = &session.args;
    let (form, done) = (Form::of(args)?, decision.to_lowercase());
    if args.words.is_empty() && !manifests::are_named(args) {
        return Err(told("one or more CSRs must be specified as <name> or -f <filename>"));
    }
    let named =
        |word: &String| if word.contains('/') { word.clone() } else { format!("certificatesigningrequests/{word}") };
    let words: Vec<String> = args.words.iter().map(named).collect();
    for (target, mut request) in session.objects(&words, false).await? {
        let done = async {
            if decided(&mut request, decision, args.on("force")) {
                request = session.api.json(Call::put(format!("{}/approval", target.path()), &request)).await?;
            }
            form.tell(&target, &done, &request)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// Notes a decision. Whether there is something new in it.
fn decided(request: &mut Value, decision: &str, again: bool) -> bool {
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
    fn a_decision_is_noted_once() {
        let mut request = json!({"metadata": {"name": "a"}});
        assert!(decided(&mut request, "Approved", false));
        assert_eq!(request["status"]["conditions"][0]["reason"], "KubectlApprove");
        assert!(!decided(&mut request, "Approved", false) && decided(&mut request, "Approved", true));
        assert_eq!(request["status"]["conditions"].as_array().unwrap().len(), 1);
    }
}
