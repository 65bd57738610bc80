//! `rk crictl images`: finding and formatting images.

use super::options::{Form, ImagesOptions};
use super::output;
use crate::admin_socket::containers::Pod;
use crate::images::human_size;
use anyhow::{Context, ensure};
use host::terminal::format_table;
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

/// Finds an image by name or ID prefix.
pub(super) fn find_image<'i>(images: &'i [ImageRecord], name: &str) -> anyhow::Result<&'i ImageRecord> {
    ensure!(!name.is_empty(), "the image's name is empty");
    let by_name = images.iter().find(|image| is_called(image, name));
    let by_id = || images.iter().find(|image| bare(&image.id).starts_with(bare(name)));
    by_name.or_else(by_id).with_context(|| format!("no such image {name}: list images with `rk crictl images`"))
}

/// The images that are neither in use nor pinned.
pub(super) fn unused(images: &[ImageRecord], pods: &[Pod]) -> Vec<String> {
    let used: HashSet<&str> =
        super::all_containers(pods).map(|(_, container)| container.more.image_id.as_str()).collect();
    let unused = images.iter().filter(|image| !image.pinned && !used.contains(image.id.as_str()));
    unused.map(|image| image.id.clone()).collect()
}

pub(super) fn image_json(image: &ImageRecord) -> Value {
    json!({
        "id": image.id,
        "repoTags": image.names,
        "repoDigests": image.repo_digests,
        "size": image.size.to_string(),
        "username": image.config.user,
        "pinned": image.pinned,
    })
}

pub(super) fn list(images: &[ImageRecord], args: &ImagesOptions) -> anyhow::Result<String> {
    let images: Vec<&ImageRecord> = match &args.image {
        Some(name) => find_image(images, name).into_iter().collect(),
        None => images.iter().collect(),
    };
    match args.output {
        _ if args.quiet => Ok(images.iter().map(|image| format!("{}\n", image.id)).collect()),
        None | Some(Form::Table) => Ok(table(&images, args)),
        Some(form) => {
            let images: Vec<Value> = images.iter().map(|image| image_json(image)).collect();
            output::write(&json!({"images": images}), form, None)
        }
    }
}

fn table(images: &[&ImageRecord], args: &ImagesOptions) -> String {
    let titles = ["IMAGE", "TAG", "DIGEST", "IMAGE ID", "SIZE"].map(str::to_owned);
    let mut rows = vec![titles];
    for image in images {
        let (name, digest) =
            image.repo_digests.first().and_then(|digest| digest.split_once('@')).unwrap_or((NONE, NONE));
        let id = output::short(bare(&image.id), args.no_trunc);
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
    if args.digests {
        return format_table(&rows);
    }
    let rows: Vec<_> = rows.into_iter().map(|[name, tag, _, id, size]| [name, tag, id, size]).collect();
    format_table(&rows)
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
            assert_eq!(find_image(&images, name).unwrap().id, id, "{name}");
        }
        assert!(find_image(&images, "busybox:2").is_err() && find_image(&images, "").is_err());
        let text = list(&images, &ImagesOptions::default()).unwrap();
        let rows: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[2], ["localhost:5000/a/b", "2", "bb22", "2.3MB"]);
        let missing = ImagesOptions { image: Some("nope".to_owned()), quiet: true, ..ImagesOptions::default() };
        assert_eq!(list(&images, &missing).unwrap(), "");
    }

    #[test]
    fn images_used_by_containers_are_not_unused() {
        let mut pods = [pod()];
        pods[0].containers[2].more.image_id = "sha256:aa11".to_owned();
        let pinned = ImageRecord { pinned: true, ..image("cc33", "c:1") };
        assert_eq!(unused(&[image("aa11", "a:1"), image("bb22", "b:1"), pinned], &pods), ["sha256:bb22"]);
    }
}
