//! `kubectl explain`: prints field documentation from the server's OpenAPI v3 schema.

mod openapi_v2;
mod schema;
mod word_wrap;

use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::printers::output::print_text;
use crate::resource::resources::Resource;
use crate::resource::session::Session;
use crate::transport::api::ApiRequest;
use schema::{Document, Levels};
pub use word_wrap::wrap_text;

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let word = match args.words.as_slice() {
        [word] => word,
        [] => {
            return Err(local_error(
                "You must specify the type of resource to explain. Use \"kubectl api-resources\" for a complete list of supported resources.",
            ));
        }
        _ => return Err(local_error("We accept only this format: explain RESOURCE")),
    };
    let form = args.text("output").unwrap_or("plaintext");
    if !["plaintext", "plaintext-openapiv2"].contains(&form) {
        return Err(local_error(format!(
            "unrecognized format: {form}: valid formats are plaintext and plaintext-openapiv2"
        )));
    }
    let levels = levels(args)?;
    let (mut resource, fields) = split_resource(session, word).await?;
    if let Some(wanted) = args.text("api-version") {
        let (group, version) = objects::kinds::split_api_version(wanted);
        (resource.group, resource.version) = (group.to_owned(), version.to_owned());
    }
    let path: Vec<&str> = fields.split('.').filter(|field| !field.is_empty()).collect();
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let missing =
        || local_error(format!("couldn't find resource for \"{}, Kind={}\"", resource.api_version(), resource.kind));
    let document = session.api.json(ApiRequest::get(format!("/openapi/v3/{root}/{}", resource.api_version()))).await;
    let document = document.map_err(|error| if error.has_code(404) { missing() } else { error })?;
    let document = Document::new(&document);
    let schema = document.of_kind(&resource.group, &resource.version, &resource.kind).ok_or_else(missing)?;
    let text = match form {
        "plaintext" => document.explained(schema, &path, levels).map(|text| format!("{}{text}\n", head(&resource))),
        _ => openapi_v2::explained(&document, &resource, schema, &path, levels),
    };
    let unknown = || local_error(format!("field \"{}\" does not exist", path.last().copied().unwrap_or_default()));
    print_text(&text.ok_or_else(unknown)?)
}

/// `--recursive` and `--max-depth`.
fn levels(args: &Args) -> Result<Levels> {
    let depth = args.number("max-depth")?.unwrap_or(0);
    match usize::try_from(depth) {
        Err(_) => Err(local_error("--max-depth must be non-negative")),
        Ok(1..) if !args.on("recursive") => Err(local_error("--max-depth requires --recursive")),
        Ok(depth) => Ok(args.on("recursive").then_some(if depth == 0 { usize::MAX } else { depth })),
    }
}

fn head(resource: &Resource) -> String {
    let group = if resource.group.is_empty() { String::new() } else { format!("GROUP:      {}\n", resource.group) };
    format!("{group}KIND:       {}\nVERSION:    {}\n\n", resource.kind, resource.version)
}

/// Splits an argument into a resource and a field path: `pods.spec`, `widgets.example.com.spec`.
async fn split_resource<'w>(session: &Session, word: &'w str) -> Result<(Resource, &'w str)> {
    let Some((first, fields)) = word.split_once('.') else { return Ok((session.resource(word).await?, "")) };
    // A group name looks like a field path, so discovery is needed to distinguish them.
    match with_group(session.all_resources().await?, word) {
        Some((resource, fields)) => Ok((resource.clone(), fields)),
        None => Ok((session.resource(first).await?, fields)),
    }
}

/// Finds the resource whose group-qualified name is the longest prefix of `word`.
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
    fn max_depth_requires_recursive() {
        let levels = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            levels(&flags::parse(&verbs::flags_of("explain"), &words).unwrap()).ok()
        };
        assert_eq!((levels("pod"), levels("pod --recursive")), (Some(None), Some(Some(usize::MAX))));
        assert_eq!(levels("pod --recursive --max-depth=2"), Some(Some(2)));
        assert_eq!((levels("pod --max-depth=2"), levels("pod --recursive --max-depth=-1")), (None, None));
    }

    #[test]
    fn distinguishes_group_from_field_path() {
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
