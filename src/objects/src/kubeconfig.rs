//! The kubeconfig file format: the model and the parser that kubectl, rk's own commands and the API server's webhooks
//! share. The caller reads the files. The types do not implement `Debug`, because they contain credentials.

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::yaml;

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Config {
    pub current_context: String,
    pub contexts: Vec<NamedEntry>,
    pub clusters: Vec<NamedEntry>,
    pub users: Vec<NamedEntry>,
}

/// An entry of `contexts`, `clusters` or `users`. Only the matching field is set.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct NamedEntry {
    pub name: String,
    pub context: Context,
    pub cluster: Cluster,
    pub user: User,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct Context {
    pub cluster: String,
    pub user: String,
    pub namespace: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Cluster {
    pub server: String,
    pub certificate_authority: Option<PathBuf>,
    pub certificate_authority_data: Option<String>,
    pub insecure_skip_tls_verify: bool,
    pub tls_server_name: String,
    pub proxy_url: String,
    pub extensions: Value,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct User {
    pub client_certificate: Option<PathBuf>,
    pub client_certificate_data: Option<String>,
    pub client_key: Option<PathBuf>,
    pub client_key_data: Option<String>,
    pub token: String,
    #[serde(rename = "tokenFile")]
    pub token_file: Option<PathBuf>,
    pub username: String,
    pub password: String,
    pub exec: Value,
    pub auth_provider: Value,
    #[serde(rename = "as")]
    pub as_user: String,
    pub as_uid: String,
    pub as_groups: Value,
    pub as_user_extra: Value,
}

/// Parses a whole file. A field of the wrong type is an error, with its line number.
pub fn parse(text: &str) -> Result<Config, yaml::Error> {
    yaml::configuration(text)
}

/// Parses a file and keeps its unknown fields, for callers that write it back or use only some [entries](entry).
/// Returns `None` for an empty file.
pub fn document(text: &[u8]) -> Result<Option<Value>, yaml::Error> {
    let text = yaml::text(text)?;
    yaml::single(&text)?.map(|document| document.value(None)).transpose()
}

/// Converts a part of a [`document`] to a [`Context`], [`Cluster`] or [`User`]. A number counts as a string. Other
/// fields of the wrong type are ignored.
pub fn entry<T: DeserializeOwned + Default>(part: &Value) -> T {
    let fields = part.as_object().into_iter().flatten().filter_map(|(name, value)| {
        let value = if value.is_number() { value.to_string().into() } else { value.clone() };
        T::deserialize(&json!({name: value})).is_ok().then(|| (name.clone(), value))
    });
    T::deserialize(Value::Object(fields.collect())).unwrap_or_default()
}

/// Decodes a `*-data` field. Whitespace is ignored.
pub fn decode(data: &str) -> Result<Vec<u8>, base64::DecodeError> {
    STANDARD.decode(data.split_whitespace().collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_rejects_a_field_of_the_wrong_type_and_entry_ignores_it() {
        let text = "users: [{name: me, user: {token: 123, username: [a], as: ann, unknown: kept}}]";
        assert!(parse(text).is_err());
        let document = document(text.as_bytes()).unwrap().unwrap();
        assert_eq!(document["users"][0]["user"]["unknown"], "kept");
        let user: User = entry(&document["users"][0]["user"]);
        assert_eq!([user.token, user.username, user.as_user], ["123", "", "ann"]);
    }
}
