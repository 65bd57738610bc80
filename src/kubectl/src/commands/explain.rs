//! `kubectl explain`: what a field is for, by the server's own description of it (OpenAPI v3).

mod fold;
mod former;
mod schema;

use crate::cli::flags::Args;
use crate::error::{Result, told};
use crate::printers::output::put;
use crate::resource::resources::Resource;
use crate::resource::session::Session;
use crate::transport::api::Call;
pub use fold::folded;
use schema::{Document, Levels};

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let word = match args.words.as_slice() {
        [word] => word,
        [] => {
            return Err(told(
                "You must specify the type of resource to explain. Use \"kubectl api-resources\" for a complete list of supported resources.",
            ));
        }
        _ => return Err(told("We accept only this format: explain RESOURCE")),
    };
    let form = args.text("output").unwrap_or("plaintext");
    if !["plaintext", "plaintext-openapiv2"].contains(&form) {
        return Err(told(format!("unrecognized format: {form}: there are plaintext and plaintext-openapiv2")));
    }
    let levels = levels(args)?;
    let (mut resource, fields) = meant(session, word).await?;
    if let Some(wanted) = args.text("api-version") {
        let (group, version) = objects::kinds::split_api_version(wanted);
        (resource.group, resource.version) = (group.to_owned(), version.to_owned());
    }
    let path: Vec<&str> = fields.split('.').filter(|field| !field.is_empty()).collect();
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let missing = || told(format!("couldn't find resource for \"{}, Kind={}\"", resource.api_version(), resource.kind));
    let document = session.api.json(Call::get(format!("/openapi/v3/{root}/{}", resource.api_version()))).await;
    let document = document.map_err(|error| if error.is(404) { missing() } else { error })?;
    let document = Document::new(&document);
    let schema = document.of_kind(&resource.group, &resource.version, &resource.kind).ok_or_else(missing)?;
    let text = match form {
        "plaintext" => document.explained(schema, &path, levels).map(|text| format!("{}{text}\n", head(&resource))),
        _ => former::explained(&document, &resource, schema, &path, levels),
    };
    let unknown = || told(format!("field \"{}\" does not exist", path.last().copied().unwrap_or_default()));
    put(&text.ok_or_else(unknown)?)
}

/// `--recursive` and `--max-depth`.
fn levels(args: &Args) -> Result<Levels> {
    let depth = args.number("max-depth")?.unwrap_or(0);
    match usize::try_from(depth) {
        Err(_) => Err(told("--max-depth must be non-negative")),
        Ok(1..) if !args.on("recursive") => Err(told("--max-depth requires --recursive")),
        Ok(depth) => Ok(args.on("recursive").then_some(if depth == 0 { usize::MAX } else { depth })),
    }
}

fn head(resource: &Resource) -> String {
    let group = if resource.group.is_empty() { String::new() } else { format!("GROUP:      {}\n", resource.group) };
    format!("{group}KIND:       {}\nVERSION:    {}\n\n", resource.kind, resource.version)
}

/// The type that a word begins with, and the fields after it: `pods.spec`, `widgets.example.com.spec`.
async fn meant<'w>(session: &Session, word: &'w str) -> Result<(Resource, &'w str)> {
    let Some((first, fields)) = word.split_once('.') else { return Ok((session.resource(word).await?, "")) };
    // A group looks like fields: only the server knows all groups.
    match with_group(session.all_resources().await?, word) {
        Some((resource, fields)) => Ok((resource.clone(), fields)),
        None => Ok((session.resource(first).await?, fields)),
    }
}

/// The type whose name with its group is the longest beginning of a word.
fn with_group<'r, 'w>(resources: &'r [Resource], word: &'w str) -> Option<(&'r Resource, &'w str)> {
    let grouped = resources.iter().filter(|resource| !resource.group.is_empty());
    let begins = grouped.filter_map(|resource| {
        let rest = word.strip_prefix(&resource.full_name())?;
        if rest.is_empty() { Some((resource, rest)) } else { Some((resource, rest.strip_prefix('.')?)) }
    });
    begins.min_by_key(|(_, rest)| rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    #[test]
    fn a_depth_is_for_recursion() {
        let levels = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            levels(&flags::parse(&verbs::flags_of("explain"), &words).unwrap()).ok()
        };
        assert_eq!((levels("pod"), levels("pod --recursive")), (Some(None), Some(Some(usize::MAX))));
        assert_eq!(levels("pod --recursive --max-depth=2"), Some(Some(2)));
        assert_eq!((levels("pod --max-depth=2"), levels("pod --recursive --max-depth=-1")), (None, None));
    }

    #[test]
    fn a_group_is_told_from_fields() {
        let resource = |plural: &str, group: &str, version: &str| Resource {
            plural: plural.into(),
            group: group.into(),
            version: version.into(),
            ..Resource::default()
        };
        let all = [
            resource("pods", "", "v1"),
            resource("widgets", "example.com", "v2"),
            resource("widgets", "example.com", "v1"),
        ];
        let found = |word: &str| with_group(&all, word).map(|(found, rest)| (found.version.clone(), rest.to_owned()));
        assert_eq!(found("widgets.example.com.spec.size"), Some(("v2".into(), "spec.size".into())));
        assert_eq!(found("widgets.example.com"), Some(("v2".into(), String::new())));
        assert_eq!(found("widgets.example.community"), None);
        assert_eq!(found("pods.spec"), None);
    }
}
