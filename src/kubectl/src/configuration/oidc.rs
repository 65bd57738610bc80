//! Users of a kubeconfig with `auth-provider: oidc`: an `id-token` that is over is renewed by the `refresh-token`, and noted in the
//! kubeconfig, as upstream does.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::cli::flags::Args;
use crate::commands::config::entries::put_in;
use crate::configuration::kubeconfig::Config;
use crate::error::{Result, told};
use crate::transport::api::segment;
use crate::transport::fetch::{Form, call};

/// Seconds before its end from which on a token counts as over: clocks differ.
const MARGIN: i64 = 10;

/// To be called before the kubeconfig is read for a request.
pub(crate) async fn renew(args: &Args) -> Result<()> {
    // What is wrong with the kubeconfig is told by who needs it.
    let Ok(config) = Config::load(args) else { return Ok(()) };
    let context = config.named("contexts", config.current(args));
    let name = args.filled("user").or_else(|| context?["context"]["user"].as_str());
    let Some(name) = name.filter(|_| args.filled("token").is_none()) else { return Ok(()) };
    let provider = config.named("users", name).map(|entry| &entry["user"]["auth-provider"]);
    let Some(provider) = provider.filter(|provider| provider["name"] == "oidc") else { return Ok(()) };
    let known = &provider["config"];
    if let Some(token) = known["id-token"].as_str().filter(|token| !token.is_empty())
        && !is_over(token, Timestamp::now())?
    {
        return Ok(());
    }
    let provider = json!({"config": renewed(known).await?});
    put_in(args, ("users", "user"), name, &Map::from_iter([("auth-provider".to_owned(), provider)]))
}

fn is_over(token: &str, now: Timestamp) -> Result<bool> {
    let claims = token.split('.').nth(1).and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    let claims = claims.and_then(|claims| serde_json::from_slice::<Value>(&claims).ok());
    let claims = claims.ok_or_else(|| told("ID Token is not a valid JWT"))?;
    Ok(claims["exp"].as_f64().is_none_or(|end| end <= (now.as_second() + MARGIN) as f64))
}

/// What the kubeconfig is to say from now on.
async fn renewed(known: &Value) -> Result<Value> {
    let text = |name: &str| known[name].as_str().unwrap_or_default();
    if text("refresh-token").is_empty() {
        return Err(told("No valid id-token, and cannot refresh without refresh-token"));
    }
    let authority = authority(known)?;
    let about = format!("{}/.well-known/openid-configuration", text("idp-issuer-url").trim_end_matches('/'));
    let about: Value = serde_json::from_slice(&call(&about, authority.as_deref(), None).await?)?;
    let endpoint = about["token_endpoint"].as_str();
    let endpoint = endpoint.ok_or_else(|| told("oidc: discovery object doesn't contain a token_endpoint"))?;
    let answer = call(endpoint, authority.as_deref(), Some(&question(&about, known))).await;
    let answer: Value = serde_json::from_slice(&answer.map_err(|error| error.during("failed to refresh token"))?)?;
    let Some(token) = answer["id_token"].as_str() else {
        return Err(told("token response did not contain an id_token: log in again, and ask for the scope openid"));
    };
    let mut renewed = json!({"id-token": token});
    if let Some(next) = answer["refresh_token"].as_str().filter(|next| !next.is_empty()) {
        renewed["refresh-token"] = next.into();
    }
    Ok(renewed)
}

/// Of whom the provider's certificate is, PEM.
fn authority(known: &Value) -> Result<Option<Vec<u8>>> {
    let text = |name: &str| known[name].as_str().filter(|text| !text.is_empty());
    if let Some(data) = text("idp-certificate-authority-data") {
        let wrong = |error| told(format!("idp-certificate-authority-data: {error}"));
        return STANDARD.decode(data).map(Some).map_err(wrong);
    }
    let read = |file: &str| std::fs::read(file).map_err(|error| told(format!("read {file}: {error}")));
    text("idp-certificate-authority").map(read).transpose()
}

/// Who asks is said in a header, unless the provider takes it among the rest or there is no secret.
fn question(about: &Value, known: &Value) -> Form {
    let [client, secret, refresh] =
        ["client-id", "client-secret", "refresh-token"].map(|name| segment(known[name].as_str().unwrap_or_default()));
    let content = format!("grant_type=refresh_token&refresh_token={refresh}");
    let mut ways = about["token_endpoint_auth_methods_supported"].as_array().into_iter().flatten();
    if secret.is_empty() {
        Form { content: format!("{content}&client_id={client}"), authorization: None }
    } else if ways.any(|way| way == "client_secret_post") {
        Form { content: format!("{content}&client_id={client}&client_secret={secret}"), authorization: None }
    } else {
        Form { content, authorization: Some(format!("Basic {}", STANDARD.encode(format!("{client}:{secret}")))) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[test]
    fn a_token_is_over_a_little_before_its_end() {
        let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(r#"{"exp": 1000}"#));
        let is_over = |second: i64| is_over(&token, Timestamp::from_second(second).unwrap()).unwrap();
        assert!(!is_over(980) && is_over(990) && is_over(2000));
        assert!(super::is_over("opaque", Timestamp::UNIX_EPOCH).is_err());
    }

    #[test]
    fn a_provider_is_told_who_asks_as_it_wants_it() {
        let known = json!({"client-id": "rk", "client-secret": "a/b", "refresh-token": "r"});
        let by_header = question(&json!({}), &known);
        assert_eq!(by_header.content, "grant_type=refresh_token&refresh_token=r");
        assert_eq!(by_header.authorization, Some(format!("Basic {}", STANDARD.encode("rk:a%2Fb"))));
        let among_the_rest =
            question(&json!({"token_endpoint_auth_methods_supported": ["client_secret_post"]}), &known);
        assert!(among_the_rest.content.ends_with("&client_id=rk&client_secret=a%2Fb"));
        assert_eq!(among_the_rest.authorization, None);
    }

    #[tokio::test]
    async fn a_refresh_token_gets_a_new_token() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let about = json!({"token_endpoint": format!("{issuer}/token")}).to_string();
        let serving = tokio::spawn(async move {
            let mut asked = Vec::new();
            for body in [about, json!({"id_token": "new", "refresh_token": "next"}).to_string()] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                // The second has a form behind its head.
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
