//! The `oidc` auth provider. Like upstream, it renews an expired `id-token` with the `refresh-token` and saves it in
//! the kubeconfig.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::cli::flags::Args;
use crate::commands::config::entries::upsert;
use crate::configuration::kubeconfig::Config;
use crate::error::{Result, local_error};
use crate::transport::api::segment;
use crate::transport::fetch::{FormPost, call};

/// A token counts as expired this many seconds early, to allow for clock skew.
const EXPIRY_MARGIN_SECONDS: i64 = 10;

/// Renews the token if needed. Call this before loading the kubeconfig for a request.
pub(crate) async fn renew(args: &Args) -> Result<()> {
    // Kubeconfig errors are reported later, by the code that needs the kubeconfig.
    let Ok(config) = Config::load(args) else { return Ok(()) };
    let context = config.named("contexts", config.current(args));
    let name = args.non_empty("user").or_else(|| context?["context"]["user"].as_str());
    let Some(name) = name.filter(|_| args.non_empty("token").is_none()) else { return Ok(()) };
    let provider = config.named("users", name).map(|entry| &entry["user"]["auth-provider"]);
    let Some(provider) = provider.filter(|provider| provider["name"] == "oidc") else { return Ok(()) };
    let known = &provider["config"];
    if let Some(token) = known["id-token"].as_str().filter(|token| !token.is_empty())
        && !is_expired(token, Timestamp::now())?
    {
        return Ok(());
    }
    let provider = json!({"config": renewed(known).await?});
    upsert(args, ("users", "user"), name, &Map::from_iter([("auth-provider".to_owned(), provider)]))
}

fn is_expired(token: &str, now: Timestamp) -> Result<bool> {
    let claims = token.split('.').nth(1).and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    let claims = claims.and_then(|claims| serde_json::from_slice::<Value>(&claims).ok());
    let claims = claims.ok_or_else(|| local_error("ID Token is not a valid JWT"))?;
    Ok(claims["exp"].as_f64().is_none_or(|end| end <= (now.as_second() + EXPIRY_MARGIN_SECONDS) as f64))
}

/// Refreshes the token and returns the new provider configuration.
async fn renewed(known: &Value) -> Result<Value> {
    let text = |name: &str| known[name].as_str().unwrap_or_default();
    if text("refresh-token").is_empty() {
        return Err(local_error("No valid id-token, and cannot refresh without refresh-token"));
    }
    let ca_pem = provider_ca(known)?;
    let discovery = format!("{}/.well-known/openid-configuration", text("idp-issuer-url").trim_end_matches('/'));
    let discovery: Value = serde_json::from_slice(&call(&discovery, ca_pem.as_deref(), None).await?)?;
    let endpoint = discovery["token_endpoint"].as_str();
    let endpoint = endpoint.ok_or_else(|| local_error("oidc: discovery object doesn't contain a token_endpoint"))?;
    let response = call(endpoint, ca_pem.as_deref(), Some(&refresh_request(&discovery, known))).await;
    let response: Value = serde_json::from_slice(&response.map_err(|error| error.context("failed to refresh token"))?)?;
    let Some(token) = response["id_token"].as_str() else {
        return Err(local_error(
            "token response did not contain an id_token: log in again and request the openid scope",
        ));
    };
    let mut renewed = json!({"id-token": token});
    if let Some(next) = response["refresh_token"].as_str().filter(|next| !next.is_empty()) {
        renewed["refresh-token"] = next.into();
    }
    Ok(renewed)
}

/// The identity provider's CA certificate in PEM format.
fn provider_ca(known: &Value) -> Result<Option<Vec<u8>>> {
    let text = |name: &str| known[name].as_str().filter(|text| !text.is_empty());
    if let Some(data) = text("idp-certificate-authority-data") {
        let wrong = |error| local_error(format!("idp-certificate-authority-data: {error}"));
        return STANDARD.decode(data).map(Some).map_err(wrong);
    }
    let read = |file: &str| std::fs::read(file).map_err(|error| local_error(format!("read {file}: {error}")));
    text("idp-certificate-authority").map(read).transpose()
}

/// Builds the refresh request. Client credentials go in a header, unless the provider accepts them in the body or there
/// is no secret.
fn refresh_request(discovery: &Value, known: &Value) -> FormPost {
    let [client, secret, refresh] =
        ["client-id", "client-secret", "refresh-token"].map(|name| segment(known[name].as_str().unwrap_or_default()));
    let content = format!("grant_type=refresh_token&refresh_token={refresh}");
    let mut ways = discovery["token_endpoint_auth_methods_supported"].as_array().into_iter().flatten();
    if secret.is_empty() {
        FormPost { content: format!("{content}&client_id={client}"), authorization: None }
    } else if ways.any(|way| way == "client_secret_post") {
        FormPost { content: format!("{content}&client_id={client}&client_secret={secret}"), authorization: None }
    } else {
        FormPost { content, authorization: Some(format!("Basic {}", STANDARD.encode(format!("{client}:{secret}")))) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[test]
    fn token_expires_early_by_the_margin() {
        let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(r#"{"exp": 1000}"#));
        let is_over = |second: i64| is_expired(&token, Timestamp::from_second(second).unwrap()).unwrap();
        assert!(!is_over(980) && is_over(990) && is_over(2000));
        assert!(super::is_expired("opaque", Timestamp::UNIX_EPOCH).is_err());
    }

    #[test]
    fn uses_the_provider_client_auth_method() {
        let known = json!({"client-id": "rk", "client-secret": "a/b", "refresh-token": "r"});
        let by_header = refresh_request(&json!({}), &known);
        assert_eq!(by_header.content, "grant_type=refresh_token&refresh_token=r");
        assert_eq!(by_header.authorization, Some(format!("Basic {}", STANDARD.encode("rk:a%2Fb"))));
        let among_the_rest =
            refresh_request(&json!({"token_endpoint_auth_methods_supported": ["client_secret_post"]}), &known);
        assert!(among_the_rest.content.ends_with("&client_id=rk&client_secret=a%2Fb"));
        assert_eq!(among_the_rest.authorization, None);
    }

    #[tokio::test]
    async fn refresh_token_renews_id_token() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let discovery = json!({"token_endpoint": format!("{issuer}/token")}).to_string();
        let serving = tokio::spawn(async move {
            let mut asked = Vec::new();
            for body in [discovery, json!({"id_token": "new", "refresh_token": "next"}).to_string()] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                // The second request has a form body.
                while !request.ends_with(if asked.is_empty() { b"\r\n\r\n".as_slice() } else { b"client_id=rk" }) {
                    request.push(stream.read_u8().await.unwrap());
                }
                asked.push(String::from_utf8(request).unwrap());
                let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
            asked
        });
        let known = json!({"idp-issuer-url": issuer, "client-id": "rk", "refresh-token": "old"});
        assert_eq!(renewed(&known).await.unwrap(), json!({"id-token": "new", "refresh-token": "next"}));
        let asked = serving.await.unwrap();
        assert!(asked[0].starts_with("GET /.well-known/openid-configuration HTTP/1.1\r\n"), "{asked:?}");
        assert!(asked[1].starts_with("POST /token ") && asked[1].contains("refresh_token=old"), "{asked:?}");
        assert!(renewed(&json!({})).await.is_err());
    }
}
