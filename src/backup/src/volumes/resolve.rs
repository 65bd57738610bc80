//! `rk volume resolve`: an administrator chooses the replica with which a replicated volume continues.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use host::terminal::format_table;
use k8s_openapi::api::core::v1::PersistentVolume;
use objects::replicated_volumes::{self as shared, Content, Replica, Replication};

use super::{Cluster, Volume};

fn needs_choice(record: &Replication) -> bool {
    record.is_undecided() || record.comparison.is_some_and(|comparison| comparison.differing_bytes > 0)
}

/// What is known about each replica.
fn table(record: &Replication) -> String {
    let mut rows = vec![["NODE", "EPOCH", "LAST PRIMARY", "DATA"].map(str::to_owned)];
    rows.extend(record.replicas.iter().map(|replica| row(record, replica)));
    format_table(&rows)
}

fn row(record: &Replication, replica: &Replica) -> [String; 4] {
    let node = replica.node.clone();
    let yes_or_no = |value| if value { "yes" } else { "no" }.to_owned();
    if !record.is_undecided() {
        let was_primary = record.last_primary.as_ref() == Some(&node);
        return [node, record.epoch.to_string(), yes_or_no(was_primary), format!("{:?}", replica.state)];
    }

    let Some(report) = &replica.report else { return [&node, "-", "-", "not reported"].map(str::to_owned) };
    let data = match report.history.content {
        _ if report.files.is_none() => "the files are missing",
        Content::Ahead => "has continued without the other replica",
        Content::Equal => "was equal to the other replica when they were last connected",
        Content::Behind => "is outdated or new",
        Content::Unknown => "unknown, because an earlier release has written it",
    };
    [node, report.history.epoch.to_string(), yes_or_no(report.history.last_primary), data.to_owned()]
}

/// What happens to the replica on node `other`, whose data is in `image`.
fn consequence(chosen: &Replication, other: &str, image: &Path) -> String {
    if chosen.recovery.is_some() {
        return format!(
            "Writes that only node {other} has will be missing. If that node returns with such writes, the volume stops, \
             and you must choose again. Otherwise, its replica is resynchronized."
        );
    }
    format!(
        "The replica on node {other} is deleted and rebuilt. All data that only node {other} has is lost permanently. To \
         keep that data, first copy the ext4 image {} on node {other}.",
        image.display()
    )
}

fn move_warning(record: &Replication) -> Option<String> {
    let (_, node) = record.moved_replica()?;
    Some(format!("A replica has moved to node {node} since the snapshot. This choice abandons any newer data there."))
}

/// Applies the choice to the record `now`, unless the facts differ from those that were `shown`.
fn choose(shown: &Replication, now: &Replication, keep: &str) -> anyhow::Result<Replication> {
    let facts = |record: &Replication| {
        let replicas = record.replicas.clone().map(|one| (one.node, one.state, one.files, one.report));
        (record.name.clone(), record.recovery, record.comparison, replicas)
    };
    ensure!(facts(shown) == facts(now), "the state of the replicas has changed: run this command again");
    Ok(now.choose(keep)?)
}

impl Cluster {
    /// Continues the volume of a PVC with the replica on node `keep`. Without `keep`, it only shows the replicas.
    #[doc(hidden)]
    pub async fn resolve(&self, (namespace, claim): (&str, &str), keep: Option<&str>, yes: bool) -> anyhow::Result<()> {
        let (object, volume) = self.bound_object(namespace, claim).await?;
        let shown = shared::record(&object).with_context(|| format!("volume {volume} is not replicated"))?;
        print!("{}", table(&shown));
        ensure!(needs_choice(&shown), "volume {volume} has no conflict to resolve; nothing was changed");

        let [first, second] = shown.nodes();
        let keep = keep.with_context(|| format!("choose a replica: pass --keep {first} or --keep {second}"))?;
        let chosen = shown.choose(keep)?;
        self.ready_node(keep).await?;

        let other = if keep == first { second } else { first };
        let mut parent = PathBuf::from(&shown.directory);
        if shown.directory.is_empty() && chosen.recovery.is_none() {
            parent = self.storage_dir(other).await.unwrap_or_else(|_| "DATA_DIR/storage".into()).join("replicated");
        }
        let consequence = consequence(&chosen, other, &parent.join(&shown.name).join("data.img"));
        let moved = move_warning(&shown).unwrap_or_default();
        let warning = format!("volume {volume} continues with the data on node {keep}. {consequence}\n{moved}");
        tokio::task::spawn_blocking(move || host::terminal::confirm(&warning, yes)).await??;

        // The question may have taken long.
        self.ready_node(keep).await?;
        let change = |object: &PersistentVolume, _: &Volume| {
            let now = shared::record(object).context("the volume is no longer replicated")?;
            Ok(shared::record_patch(object, &choose(&shown, &now, keep)?))
        };
        self.update(&volume.name, &change).await?;
        println!("volume {volume} continues with the replica on node {keep}; `rk volume ls` shows both replicas");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use objects::replicated_volumes::{History, Report};

    use super::*;
    use crate::volumes::replicas::tests::healthy;

    #[test]
    fn a_choice_holds_only_for_the_reports_that_were_shown() {
        let history = History { content: Content::Unknown, ..History::default() };
        let report = Report { history, files: Some("1".into()), ..Report::default() };
        let waiting = healthy().restored().with_report("a", report.clone());
        let conflict = waiting.with_report("b", report);
        assert!(!needs_choice(&healthy()) && needs_choice(&waiting));
        assert!(table(&waiting).contains("not reported"));
        assert!(choose(&waiting, &conflict, "a").is_err());

        let warning = |record| consequence(&choose(record, record, "a").unwrap(), "b", Path::new("/v/data.img"));
        assert!(warning(&waiting).contains("choose again"));
        assert!(warning(&conflict).contains("/v/data.img on node b"));
    }

    #[test]
    fn warns_about_a_replica_on_a_third_node() {
        let history = History { content: Content::Equal, peer: "c".into(), ..History::default() };
        let record = healthy().restored().with_report("a", Report { history, ..Report::default() });

        assert!(move_warning(&record).unwrap().contains("node c"));
    }
}
