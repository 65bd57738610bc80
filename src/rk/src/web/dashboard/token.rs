//! `rk dashboard`: prints the dashboard URL and a login token. Browsers cannot use the admin kubeconfig, so the command
//! creates an expiring token for an admin ServiceAccount.

use super::PREFIX;
use crate::cli::dashboard::DashboardArgs;
use crate::manifests;
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::Api;
use http::{Request, StatusCode};
use jiff::SignedDuration;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::https::ErrorResponse;
use membership::kubeconfig;

/// The ServiceAccount that `embedded::DASHBOARD_ACCOUNT` defines.
const ACCOUNT: (&str, &str) = ("kube-system", "dashboard-admin");
/// The minimum that the TokenRequest API allows.
const MIN_TTL: SignedDuration = SignedDuration::from_mins(10);

pub(crate) async fn run(args: DashboardArgs) -> anyhow::Result<()> {
    let life = life(&args.ttl)?;
    let config = kubeconfig::load(&args.api.kubeconfig)?;
    let https = config.https_client()?;
    if let Err(error) = https.send(Request::get(PREFIX).body(Bytes::new())?).await {
        if error.downcast_ref::<ErrorResponse>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND) {
            bail!(
                "the dashboard is not available on this server: remove dashboard from --disable or from the \
                 disable list in config.yaml, or upgrade the server"
            );
        }
        return Err(error);
    }
    let fallback = config.server.clone();
    let client = client::https(config.into_https())?;
    manifests::create_missing(&client, embedded::DASHBOARD_ACCOUNT).await?;
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let servers = slices.get_opt("kubernetes").await.context("cannot get the API server addresses")?;
    let accounts: Api<ServiceAccount> = Api::namespaced(client, ACCOUNT.0);
    let wanted = TokenRequest {
        spec: Some(TokenRequestSpec { expiration_seconds: Some(life.as_secs()), ..TokenRequestSpec::default() }),
        ..TokenRequest::default()
    };
    let made = accounts.create_token_request(ACCOUNT.1, &wanted).await.context("cannot create a token")?;
    let token = made.status.unwrap_or_default().token.unwrap_or_default();
    for address in servers.map(|slice| addresses(&slice)).filter(|all| !all.is_empty()).unwrap_or(vec![fallback]) {
        println!("{address}{PREFIX}");
    }
    println!("\n{token}");
    eprintln!("\nrk: sign in with this token; it has full admin access and is valid for {}", args.ttl);
    Ok(())
}

fn life(ttl: &str) -> anyhow::Result<SignedDuration> {
    let life = host::duration::parse_signed(ttl).with_context(|| format!("invalid --ttl {ttl:?}"))?;
    ensure!(life >= MIN_TTL, "--ttl must be 10m or more");
    Ok(life)
}

/// The external URLs of the API servers.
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
    fn formats_a_url_for_every_server() {
        let slice = json!({"addressType": "IPv4", "ports": [{"port": 7443}],
            "endpoints": [{"addresses": ["192.0.2.1"]}, {"addresses": ["fd00::1"]}]});
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        assert_eq!(addresses(&slice), ["https://192.0.2.1:7443", "https://[fd00::1]:7443"]);
    }

    #[test]
    fn rejects_a_ttl_below_the_minimum() {
        assert_eq!(life("1d").unwrap(), SignedDuration::from_hours(24));
        assert_eq!(life("8h").unwrap(), SignedDuration::from_hours(8));
        for bad in ["5m", "soon", "-1h"] {
            assert!(life(bad).is_err(), "{bad}");
        }
    }
}
