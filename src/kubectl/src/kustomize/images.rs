//! The image transformer, which replaces the names, tags and digests of container images.

use regex_lite::Regex;
use serde_json::Value;

use super::field_spec::FieldSpec;
use super::kustomization::Image;
use super::resource::{Resource, text};
use crate::error::Result;

pub(super) fn change(resources: &mut [Resource], image: &Image, places: &[FieldSpec]) -> Result<()> {
    // Like Kustomize, treat the name as a regular expression. An invalid one matches nothing.
    let pattern =
        format!("^{}(:[a-zA-Z0-9_.{{}}-]*)?(@[a-zA-Z0-9]+([.+_-][a-zA-Z0-9]+)*:[a-zA-Z0-9_.{{}}-]*)?$", image.name);
    let Ok(pattern) = Regex::new(&pattern) else { return Ok(()) };
    let mut set = |value: &mut Value| {
        if let Some(old) = value.as_str().filter(|old| pattern.is_match(old)) {
            *value = changed(old, image).into();
        }
        Ok(())
    };
    for resource in resources {
        if text(&resource.object, "/kind") == "CustomResourceDefinition" {
            continue;
        }
        containers(&mut resource.object, &mut set)?;
        let id = resource.id();
        for place in places.iter().filter(|place| place.matches(&id)) {
            place.change(&mut resource.object, None, &mut set)?;
        }
    }
    Ok(())
}

/// Visits the images in all `containers` and `initContainers` lists, at any depth.
fn containers(value: &mut Value, set: &mut dyn FnMut(&mut Value) -> Result<()>) -> Result<()> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(|item| containers(item, set)),
        Value::Object(members) => members.iter_mut().try_for_each(|(name, member)| {
            containers(member, set)?;
            let items = member.as_array_mut().filter(|_| ["containers", "initContainers"].contains(&name.as_str()));
            items.into_iter().flatten().filter_map(|item| item.get_mut("image")).try_for_each(&mut *set)
        }),
        _ => Ok(()),
    }
}

fn changed(old: &str, image: &Image) -> String {
    let (name, tag, digest) = parts(old);
    let (mut tag, mut digest) = (tag.to_owned(), digest);
    match (image.new_tag.as_str(), image.digest.as_str()) {
        ("", "") if image.tag_suffix.is_empty() => {}
        ("", "") => {
            tag.push_str(&image.tag_suffix);
            digest = "";
        }
        (new_tag, new_digest) => {
            new_tag.clone_into(&mut tag);
            digest = new_digest;
        }
    }
    let mut whole = if image.new_name.is_empty() { name.to_owned() } else { image.new_name.clone() };
    for (sign, part) in [(':', tag.as_str()), ('@', digest)] {
        if !part.is_empty() {
            whole.push(sign);
            whole.push_str(part);
        }
    }
    whole
}

/// Splits an image into name, tag and digest. A colon before the first slash starts a port.
fn parts(image: &str) -> (&str, &str, &str) {
    let (rest, digest) = image.split_once('@').unwrap_or((image, ""));
    let host = rest.find('/').unwrap_or(0);
    match rest[host..].find(':') {
        Some(colon) => (&rest[..host + colon], &rest[host + colon + 1..], digest),
        None => (rest, "", digest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_tags_and_digests_are_replaced() {
        let set = |old: &str, image: Image| {
            let pod = json!({"kind": "Foo", "spec": {"deep": [{"containers": [{"image": old}]}]}});
            let mut resources = [Resource::new(pod)];
            change(&mut resources, &image, &[]).unwrap();
            text(&resources[0].object, "/spec/deep/0/containers/0/image").to_owned()
        };
        let image = |name: &str| Image { name: name.into(), ..Image::default() };
        let tag = || Image { new_tag: "2".into(), ..image("nginx") };
        assert_eq!(set("nginx", tag()), "nginx:2");
        assert_eq!(set("nginx:1@sha256:ab", tag()), "nginx:2");
        assert_eq!(set("my/nginx:1", tag()), "my/nginx:1");
        let digest = Image { digest: "sha256:cd".into(), ..image("r:5000/a") };
        assert_eq!(set("r:5000/a:1", digest), "r:5000/a@sha256:cd");
        let renamed = Image { new_name: "r:5000/b".into(), ..image("r:5000/a") };
        assert_eq!(set("r:5000/a:1@sha256:ab", renamed), "r:5000/b:1@sha256:ab");
        let suffix = Image { tag_suffix: "-x".into(), ..image("a") };
        assert_eq!(set("a:1@sha256:ab", suffix), "a:1-x");
        assert_eq!(set("a:1", Image { new_tag: "2".into(), ..image("[") }), "a:1");
    }
}
