//! `rk dashboard`: where the dashboard is, and a token for a person. Browsers cannot use the administrator's kubeconfig, so the
//! token is one of a service account with his rights, which ends by itself.

use super::PREFIX;
use crate::cli::dashboard::DashboardArgs;
use crate::manifests;
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::{Api, tls};
use http::{Request, StatusCode};
use jiff::SignedDuration;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::https::{Https, Refused};
use membership::kubeconfig;

/// As in `embedded::DASHBOARD_ACCOUNT`.
const ACCOUNT: (&str, &str) = ("kube-system", "dashboard-admin");
/// The API makes none that ends sooner.
const SHORTEST: SignedDuration = SignedDuration::from_mins(10);

pub(crate) async fn run(args: DashboardArgs) -> anyhow::Result<()> {
    let life = life(&args.ttl)?;
    let config = kubeconfig::read(&args.api.kubeconfig)?;
    let https = Https::new(&config.server, tls::trusting(&config.ca_pem, Some(config.identity()))?);
    if let Err(error) = https.send(Request::get(PREFIX).body(Bytes::new())?).await {
        if error.downcast_ref::<Refused>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND) {
            bail!("this server has no dashboard: take dashboard out of --disable, or update it");
        }
        return Err(error);
    }
    let fallback = config.server.clone();
    let client = client::https(config.into_https())?;
    manifests::supply(&client, embedded::DASHBOARD_ACCOUNT).await?;
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let servers = slices.get_opt("kubernetes").await.context("ask for the servers' addresses")?;
    let accounts: Api<ServiceAccount> = Api::namespaced(client, ACCOUNT.0);
    let wanted = TokenRequest {
        spec: Some(TokenRequestSpec { expiration_seconds: Some(life.as_secs()), ..TokenRequestSpec::default() }),
        ..TokenRequest::default()
    };
    let made = accounts.create_token_request(ACCOUNT.1, &wanted).await.context("make a token")?;
    let token = made.status.unwrap_or_default().token.unwrap_or_default();
    for address in servers.map(|slice| addresses(&slice)).filter(|all| !all.is_empty()).unwrap_or(vec![fallback]) {
        println!("{address}{PREFIX}");
    }
    println!("\n{token}");
    eprintln!("\nrk: sign in with this token; it has all rights, for {}", args.ttl);
    Ok(())
}

fn life(ttl: &str) -> anyhow::Result<SignedDuration> {
    let life = objects::duration::parse(ttl).with_context(|| format!("--ttl {ttl:?} must look like 30m or 8h"))?;
    ensure!(life >= SHORTEST, "--ttl must be 10m or more");
    Ok(life)
}

/// Where the API's servers are, as others reach them.
fn addresses(slice: &EndpointSlice) -> Vec<String> {
    let port = slice.ports.iter().flatten().find_map(|port| port.port).unwrap_or(6443);
    let all = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    all.map(|address| match address.contains(':') {
        true => format!("https://[{address}]:{port}"),
        false => format!("https://{address}:{port}"),
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_server_is_named_as_a_browser_wants_it() {
        let slice = json!({"addressType": "IPv4", "ports": [{"port": 7443}],
            "endpoints": [{"addresses": ["192.0.2.1"]}, {"addresses": ["fd00::1"]}]});
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        assert_eq!(addresses(&slice), ["https://192.0.2.1:7443", "https://[fd00::1]:7443"]);
    }

    #[test]
    fn a_life_that_the_api_would_change_is_refused() {
        assert_eq!(life("8h").unwrap(), SignedDuration::from_hours(8));
        for bad in ["5m", "soon", "-1h"] {
            assert!(life(bad).is_err(), "{bad}");
        }
    }
}
