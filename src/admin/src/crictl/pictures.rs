//! `rk crictl images`, and which of them are meant. Pure.

use super::form;
use super::options::{Form, ImagesOptions};
use crate::images::human_size;
use crate::local::containers::Pod;
use anyhow::{Context, ensure};
use host::screen::aligned;
use runtime::{ImageRecord, ImageRef};
use serde_json::{Value, json};
use std::collections::HashSet;

const NONE: &str = "<none>";

fn is_called(image: &ImageRecord, name: &str) -> bool {
    let canonical = name.parse::<ImageRef>().map(|name| name.to_string());
    canonical.is_ok_and(|name| image.names.contains(&name) || image.repo_digests.contains(&name))
}

fn bare(id: &str) -> &str {
    id.strip_prefix("sha256:").unwrap_or(id)
}

/// The image of this name, or whose id begins so.
pub(super) fn meant<'i>(images: &'i [ImageRecord], name: &str) -> anyhow::Result<&'i ImageRecord> {
    ensure!(!name.is_empty(), "the image's name is empty");
    let by_name = images.iter().find(|image| is_called(image, name));
    let by_id = || images.iter().find(|image| bare(&image.id).starts_with(bare(name)));
    by_name.or_else(by_id).with_context(|| format!("no such image {name}: rk crictl images lists them"))
}

/// Those that no container has, and that can be had again.
pub(super) fn unused(images: &[ImageRecord], pods: &[Pod]) -> Vec<String> {
    let used: HashSet<&str> = super::each(pods).map(|(_, container)| container.more.image_id.as_str()).collect();
    let unused = images.iter().filter(|image| !image.pinned && !used.contains(image.id.as_str()));
    unused.map(|image| image.id.clone()).collect()
}

pub(super) fn told(image: &ImageRecord) -> Value {
    json!({
        "id": image.id,
        "repoTags": image.names,
        "repoDigests": image.repo_digests,
        "size": image.size.to_string(),
        "username": image.config.user,
        "pinned": image.pinned,
    })
}

pub(super) fn list(images: &[ImageRecord], asked: &ImagesOptions) -> anyhow::Result<String> {
    let images: Vec<&ImageRecord> = match &asked.image {
        Some(name) => meant(images, name).into_iter().collect(),
        None => images.iter().collect(),
    };
    match asked.output {
        _ if asked.quiet => Ok(images.iter().map(|image| format!("{}\n", image.id)).collect()),
        None | Some(Form::Table) => Ok(table(&images, asked)),
        Some(form) => {
            let images: Vec<Value> = images.iter().map(|image| told(image)).collect();
            form::write(&json!({"images": images}), form, None)
        }
    }
}

fn table(images: &[&ImageRecord], asked: &ImagesOptions) -> String {
    let titles = ["IMAGE", "TAG", "DIGEST", "IMAGE ID", "SIZE"].map(str::to_owned);
    let mut rows = vec![titles];
    for image in images {
        let (name, digest) =
            image.repo_digests.first().and_then(|digest| digest.split_once('@')).unwrap_or((NONE, NONE));
        let id = form::short(bare(&image.id), asked.no_trunc);
        let mut row = |name: &str, tag: &str| {
            rows.push([name, tag, digest, &id, &human_size(image.size).replace(' ', "")].map(str::to_owned));
        };
        if image.names.is_empty() {
            row(name, NONE);
        }
        for tagged in &image.names {
            let (name, tag) = tagged.rsplit_once(':').unwrap_or((tagged, NONE));
            row(name, tag);
        }
    }
    if asked.digests {
        return aligned(&rows);
    }
    let rows: Vec<_> = rows.into_iter().map(|[name, tag, _, id, size]| [name, tag, id, size]).collect();
    aligned(&rows)
}

#[cfg(test)]
mod tests {
    use super::super::tests::pod;
    use super::*;

    fn image(id: &str, name: &str) -> ImageRecord {
        let record = json!({
            "id": format!("sha256:{id}"), "names": [name], "repo_digests": [], "size": 2_340_000, "config": {},
            "diff_ids": [], "added_at": "2026-06-01T00:00:00Z",
        });
        serde_json::from_value(record).unwrap()
    }

    #[test]
    fn images_are_found_by_name_and_id() {
        let images = [image("aa11", "docker.io/library/busybox:1"), image("bb22", "localhost:5000/a/b:2")];
        for (name, id) in [("busybox:1", "sha256:aa11"), ("localhost:5000/a/b:2", "sha256:bb22"), ("bb", "sha256:bb22")]
        {
            assert_eq!(meant(&images, name).unwrap().id, id, "{name}");
        }
        assert!(meant(&images, "busybox:2").is_err() && meant(&images, "").is_err());
        let text = list(&images, &ImagesOptions::default()).unwrap();
        let rows: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[2], ["localhost:5000/a/b", "2", "bb22", "2.3MB"]);
        let missing = ImagesOptions { image: Some("nope".to_owned()), quiet: true, ..ImagesOptions::default() };
        assert_eq!(list(&images, &missing).unwrap(), "");
    }

    #[test]
    fn images_of_containers_are_not_unused() {
        let mut pods = [pod()];
        pods[0].containers[2].more.image_id = "sha256:aa11".to_owned();
        let pinned = ImageRecord { pinned: true, ..image("cc33", "c:1") };
        assert_eq!(unused(&[image("aa11", "a:1"), image("bb22", "b:1"), pinned], &pods), ["sha256:bb22"]);
    }
}
