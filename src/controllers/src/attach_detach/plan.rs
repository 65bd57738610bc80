//! Computes the volumes to attach to and detach from one node. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use objects::nodes::is_ready;
use objects::pods::CachedPod;
use objects::volumes::{attachment_name, attachment_of, unique_name};

use crate::{pod_gc, pods};

/// Volumes are force-detached from a node that has been unreachable for this long.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);
/// Pods get an event if the external-attacher has not responded for this long; it may not be installed.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

/// A volume that pods of the node use.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DesiredAttachment {
    pub(super) driver: String,
    handle: String,
    /// The persistent volume's name.
    pub(super) volume: String,
    /// The volume can be attached to only one node at a time.
    pub(super) exclusive: bool,
    pub(super) pods: Vec<Arc<CachedPod>>,
    /// Other nodes that the volume is attached to, if it is exclusive.
    pub(super) elsewhere: Vec<String>,
}

impl DesiredAttachment {
    /// `None` if the volume is not a CSI volume.
    pub(super) fn from_volume(volume: &PersistentVolume) -> Option<DesiredAttachment> {
        let spec = volume.spec.as_ref()?;
        let source = spec.csi.as_ref()?;
        let modes = spec.access_modes.as_deref().unwrap_or_default();
        let shared = |mode: &String| matches!(mode.as_str(), "ReadWriteMany" | "ReadOnlyMany");
        Some(DesiredAttachment {
            driver: source.driver.clone(),
            handle: source.volume_handle.clone(),
            volume: volume.metadata.name.clone()?,
            exclusive: !modes.is_empty() && !modes.iter().any(shared),
            pods: Vec::new(),
            elsewhere: Vec::new(),
        })
    }

    /// The name of the object that attaches the volume to the node.
    pub(super) fn attachment(&self, node: &str) -> String {
        attachment_name(&self.driver, &self.handle, node)
    }

    fn unique(&self) -> String {
        unique_name(&self.driver, &self.handle)
    }
}

pub(super) fn name_of(attachment: &VolumeAttachment) -> &str {
    attachment.metadata.name.as_deref().unwrap_or_default()
}

/// The current state of one node. Attachments are keyed by name.
pub(super) struct NodeSnapshot<'a> {
    /// `None`: deleted.
    pub(super) node: Option<&'a Node>,
    /// The current Node, or its last known state if it was deleted.
    pub(super) last: Option<&'a Node>,
    pub(super) name: &'a str,
    pub(super) needs: &'a BTreeMap<String, DesiredAttachment>,
    pub(super) attachments: &'a [Arc<VolumeAttachment>],
    /// How long each unneeded attachment has been unneeded.
    pub(super) waited: &'a HashMap<String, Duration>,
    pub(super) now: Timestamp,
}

#[derive(Debug, PartialEq)]
pub(super) enum AttachOutcome {
    Attached,
    /// The CSI attacher did not respond in time.
    TimedOut,
    Failed(String),
    /// Another node has the volume.
    MultiAttach,
}

/// What to do, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct AttachPlan {
    pub(super) outcomes: BTreeMap<String, AttachOutcome>,
    /// The node's `volumesAttached`, if it is to change.
    pub(super) attached: Option<Vec<String>>,
    pub(super) detach: Vec<String>,
    pub(super) attach: Vec<String>,
    pub(super) requeue_after: Option<Duration>,
}

pub(super) fn has_attached_volumes(node: &Node) -> bool {
    !volumes_attached(node).is_empty()
}

fn volumes_attached(node: &Node) -> BTreeSet<String> {
    let status = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    status.map(|volume| volume.name.clone()).collect()
}

pub(super) fn decide(view: &NodeSnapshot<'_>) -> AttachPlan {
    let said = view.node.map(volumes_attached).unwrap_or_default();
    let (mut plan, mut attached) = (AttachPlan::default(), BTreeSet::new());
    for attachment in view.attachments {
        let name = name_of(attachment);
        let going = attachment.metadata.deletion_timestamp.is_some();
        match view.needs.get(name) {
            // Recreate it after the deletion completes.
            Some(_) if going => {}
            Some(need) => match attach_outcome(attachment, view.now) {
                // Recreate it for the current PV: the old PV may be deleted, and the attacher would wait for it.
                Ok(AttachOutcome::Failed(_)) if is_for_another(attachment, need) => plan.detach.push(name.to_owned()),
                Ok(news) => {
                    if news == AttachOutcome::Attached {
                        attached.insert(need.unique());
                    }
                    if news != AttachOutcome::Attached || !said.contains(&need.unique()) {
                        plan.outcomes.insert(name.to_owned(), news);
                    }
                }
                Err(again) => plan.requeue_after = plan.requeue_after.into_iter().chain(again).min(),
            },
            // Ignore attachments that this controller did not name.
            None if going || !is_ours(name) => {}
            None => match wait(view, name) {
                DetachWait::Over => plan.detach.push(name.to_owned()),
                DetachWait::Until(again) => {
                    plan.requeue_after = plan.requeue_after.into_iter().chain(again).min();
                    let same = |unique: &&String| attachment_of(unique, view.name).as_deref() == Some(name);
                    attached.extend(said.iter().find(same).cloned());
                }
            },
        }
    }
    for (name, need) in view.needs {
        if view.attachments.iter().any(|attachment| name_of(attachment) == name) || view.node.is_none() {
            continue;
        }
        if need.elsewhere.is_empty() {
            plan.attach.push(name.clone());
        } else {
            plan.outcomes.insert(name.clone(), AttachOutcome::MultiAttach);
        }
    }
    plan.attached = (attached != said && view.node.is_some()).then(|| attached.into_iter().collect());
    plan
}

/// Returns the attachment's outcome, or the time left until it times out.
fn attach_outcome(attachment: &VolumeAttachment, now: Timestamp) -> Result<AttachOutcome, Option<Duration>> {
    let status = attachment.status.as_ref();
    if status.is_some_and(|status| status.attached) {
        return Ok(AttachOutcome::Attached);
    }
    if let Some(error) = status.and_then(|status| status.attach_error.as_ref()) {
        return Ok(AttachOutcome::Failed(error.message.clone().unwrap_or_default()));
    }
    let Some(made) = &attachment.metadata.creation_timestamp else { return Err(None) };
    let waited = Duration::try_from(now.duration_since(made.0)).unwrap_or_default();
    let left = ATTACH_TIMEOUT.saturating_sub(waited);
    if left.is_zero() { Ok(AttachOutcome::TimedOut) } else { Err(Some(left)) }
}

/// Whether the attachment names another volume with the same handle.
fn is_for_another(attachment: &VolumeAttachment, need: &DesiredAttachment) -> bool {
    attachment.spec.source.persistent_volume_name.as_deref() != Some(need.volume.as_str())
}

fn is_ours(name: &str) -> bool {
    name.strip_prefix("csi-").is_some_and(|hash| hash.len() == 64)
}

enum DetachWait {
    Over,
    /// The node still has the volume mounted, and updates its status after unmounting.
    Until(Option<Duration>),
}

/// Whether a volume that no pod needs may be detached.
fn wait(view: &NodeSnapshot<'_>, name: &str) -> DetachWait {
    let Some(node) = view.last else { return DetachWait::Over };
    let mut in_use = node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten());
    if !in_use.any(|unique| attachment_of(unique, view.name).as_deref() == Some(name)) {
        return DetachWait::Over;
    }
    if pod_gc::is_out_of_service(node) {
        return DetachWait::Over;
    }
    // The machine of a deleted Node may still be running and writing.
    if view.node.is_some_and(is_ready) {
        return DetachWait::Until(None);
    }
    let left = FORCE_DETACH_TIMEOUT.saturating_sub(view.waited.get(name).copied().unwrap_or_default());
    if left.is_zero() { DetachWait::Over } else { DetachWait::Until(Some(left)) }
}

impl AttachOutcome {
    /// The event for the pods that use the volume; `others` have it on other nodes.
    pub(super) fn event(
        &self,
        need: &DesiredAttachment,
        others: &[Arc<CachedPod>],
    ) -> (EventType, &'static str, String) {
        let volume = &need.volume;
        let failed = |text: String| (EventType::Warning, "FailedAttachVolume", text);
        match self {
            AttachOutcome::Attached => {
                let text = format!("AttachVolume.Attach succeeded for volume \"{volume}\" ");
                (EventType::Normal, "SuccessfulAttachVolume", text)
            }
            AttachOutcome::Failed(why) => failed(format!("AttachVolume.Attach failed for volume \"{volume}\" : {why}")),
            AttachOutcome::TimedOut => failed(format!(
                "AttachVolume.Attach failed for volume \"{volume}\" : timed out waiting for external-attacher of {} CSI \
                 driver to attach volume {}",
                need.driver, need.handle
            )),
            AttachOutcome::MultiAttach if others.is_empty() => failed(format!(
                "Multi-Attach error for volume \"{volume}\" Volume is already exclusively attached to one node and can't \
                 be attached to another"
            )),
            AttachOutcome::MultiAttach => {
                let names: Vec<&str> = others.iter().map(|pod| pods::name(pod)).collect();
                let names = names.join(", ");
                failed(format!("Multi-Attach error for volume \"{volume}\" Volume is already used by pod(s) {names}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use serde_json::{Value, from_value, json};

    const UNIQUE: &str = "kubernetes.io/csi/d^h";

    fn need() -> DesiredAttachment {
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": ["ReadWriteOnce"],
                            "csi": {"driver": "d", "volumeHandle": "h"}}});
        DesiredAttachment::from_volume(&from_value(volume).unwrap()).unwrap()
    }

    fn node(attached: bool, in_use: bool, ready: &str) -> Node {
        let attached = if attached { json!([{"name": UNIQUE, "devicePath": ""}]) } else { Value::Null };
        let in_use = if in_use { json!([UNIQUE]) } else { Value::Null };
        from_value(json!({"metadata": {"name": "n"}, "status": {"volumesAttached": attached, "volumesInUse": in_use,
                          "conditions": [{"type": "Ready", "status": ready}]}}))
        .unwrap()
    }

    fn object(status: Value) -> Arc<VolumeAttachment> {
        let name = need().attachment("n");
        Arc::new(
            from_value(json!({"metadata": {"name": name}, "status": status,
                "spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "pv"}}}))
            .unwrap(),
        )
    }

    fn plan(
        node: Option<&Node>,
        need: Option<DesiredAttachment>,
        there: &[Arc<VolumeAttachment>],
        waited: u64,
    ) -> AttachPlan {
        let name = self::need().attachment("n");
        let needs = need.into_iter().map(|need| (name.clone(), need)).collect();
        let (waited, now) = (HashMap::from([(name, Duration::from_secs(waited))]), Timestamp::UNIX_EPOCH);
        decide(&NodeSnapshot { node, last: node, name: "n", needs: &needs, attachments: there, waited: &waited, now })
    }

    #[test]
    fn deleted_node_keeps_volumes_until_timeout() {
        let (name, there, needs) = (need().attachment("n"), [object(json!({"attached": true}))], BTreeMap::new());
        let after = |last: &Node, seconds: u64| {
            let (waited, now) = (HashMap::from([(name.clone(), Duration::from_secs(seconds))]), Timestamp::UNIX_EPOCH);
            let last = Some(last);
            decide(&NodeSnapshot {
                node: None,
                last,
                name: "n",
                needs: &needs,
                attachments: &there,
                waited: &waited,
                now,
            })
        };
        let used = node(true, true, "True");
        assert_eq!(
            after(&used, 60),
            AttachPlan { requeue_after: Some(Duration::from_secs(300)), ..AttachPlan::default() }
        );
        assert_eq!(after(&used, 360).detach, [name.as_str()]);
        assert_eq!(after(&node(true, false, "True"), 0).detach, [name.as_str()], "it had unmounted it");
    }

    #[test]
    fn attaches_volume_then_reports_it() {
        let name = need().attachment("n");
        let fresh = node(false, false, "True");
        assert_eq!(
            plan(Some(&fresh), Some(need()), &[], 0),
            AttachPlan { attach: vec![name.clone()], ..AttachPlan::default() }
        );
        let pending = plan(Some(&fresh), Some(need()), &[object(Value::Null)], 0);
        assert_eq!(pending, AttachPlan::default());
        let attached = plan(Some(&fresh), Some(need()), &[object(json!({"attached": true}))], 0);
        assert_eq!(attached.attached, Some(vec![UNIQUE.to_owned()]));
        assert_eq!(attached.outcomes[&name], AttachOutcome::Attached);
        let known = node(true, true, "True");
        assert_eq!(plan(Some(&known), Some(need()), &[object(json!({"attached": true}))], 0), AttachPlan::default());
        let failed = object(json!({"attached": false, "attachError": {"message": "no"}}));
        let failed = plan(Some(&fresh), Some(need()), &[failed], 0);
        let (_, reason, text) = failed.outcomes[&name].event(&need(), &[]);
        assert_eq!(
            (reason, text.as_str()),
            ("FailedAttachVolume", "AttachVolume.Attach failed for volume \"pv\" : no")
        );
    }

    #[test]
    fn reports_attacher_timeout() {
        let after = |seconds: i64| {
            let mut silent = VolumeAttachment::clone(&object(json!({"attached": false})));
            let made = Timestamp::UNIX_EPOCH.checked_sub(SignedDuration::from_secs(seconds)).unwrap();
            silent.metadata.creation_timestamp = Some(Time(made));
            plan(Some(&node(false, false, "True")), Some(need()), &[Arc::new(silent)], 0)
        };
        assert_eq!(after(100), AttachPlan { requeue_after: Some(Duration::from_secs(20)), ..AttachPlan::default() });
        let text = after(120).outcomes[&need().attachment("n")].event(&need(), &[]).2;
        let why = "timed out waiting for external-attacher of d CSI driver to attach volume h";
        assert_eq!(text, format!("AttachVolume.Attach failed for volume \"pv\" : {why}"));
    }

    #[test]
    fn does_not_detach_volume_in_use() {
        let (name, there) = (need().attachment("n"), [object(json!({"attached": true}))]);
        assert_eq!(plan(Some(&node(true, true, "True")), None, &there, 9999), AttachPlan::default());
        let unused = plan(Some(&node(true, false, "True")), None, &there, 0);
        assert_eq!((unused.attached, unused.detach), (Some(vec![]), vec![name.clone()]));
        let silent = node(true, true, "Unknown");
        assert_eq!(plan(Some(&silent), None, &there, 60).requeue_after, Some(Duration::from_secs(300)));
        assert_eq!(plan(Some(&silent), None, &there, 360).detach, [name.as_str()]);
        let mut given_up = silent;
        let taints = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
        given_up.spec = from_value(json!({"taints": taints})).unwrap();
        assert_eq!(plan(Some(&given_up), None, &there, 0).detach, [name.as_str()]);
        assert_eq!(plan(None, None, &there, 0).detach, [name.as_str()]);
    }

    #[test]
    fn recreates_failed_attachment_of_replaced_pv() {
        let (fresh, anew) = (node(false, false, "True"), DesiredAttachment { volume: "anew".into(), ..need() });
        let failed =
            || object(json!({"attached": false, "attachError": {"message": "persistentvolume \"pv\" not found"}}));
        assert_eq!(plan(Some(&fresh), Some(anew.clone()), &[failed()], 0).detach, [need().attachment("n")]);
        assert!(plan(Some(&fresh), Some(need()), &[failed()], 0).detach.is_empty());
        let attached = plan(Some(&fresh), Some(anew), &[object(json!({"attached": true}))], 0);
        assert_eq!((attached.detach.len(), attached.attached), (0, Some(vec![UNIQUE.to_owned()])));
    }

    #[test]
    fn one_node_at_a_time_has_an_exclusive_volume() {
        let taken = DesiredAttachment { elsewhere: vec!["m".into()], ..need() };
        let plan = plan(Some(&node(false, false, "True")), Some(taken.clone()), &[], 0);
        assert!(plan.attach.is_empty());
        let news = &plan.outcomes[&taken.attachment("n")];
        assert!(news.event(&taken, &[]).2.ends_with("can't be attached to another"));
        let other = Arc::new(pods::fixture::ready("web", "m", 0));
        let text = news.event(&taken, &[other]).2;
        assert_eq!(text, "Multi-Attach error for volume \"pv\" Volume is already used by pod(s) web");
    }

    #[test]
    fn nodes_and_attachments_name_a_volume_alike() {
        assert_eq!(attachment_of(&need().unique(), "n"), Some(need().attachment("n")));
        assert!(is_ours(&need().attachment("n")) && !is_ours("csi-made-by-hand"));
    }
}
