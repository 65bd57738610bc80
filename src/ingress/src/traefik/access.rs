//! Middlewares that restrict access without authentication: `ipAllowList` and `encodedCharacters`.

use std::collections::BTreeMap;

use ipnet::IpNet;
use proxy::extension::IpAllowList;
use proxy::internal::Options;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::middlewares::read;
use crate::annotations::ranges;

const FORBIDDEN: u16 = 403;
/// The fields of `encodedCharacters`, and the encoding that each allows.
const ENCODINGS: [(&str, &str); 7] = [
    ("allowEncodedBackSlash", "%5C"),
    ("allowEncodedHash", "%23"),
    ("allowEncodedNullCharacter", "%00"),
    ("allowEncodedPercent", "%25"),
    ("allowEncodedQuestionMark", "%3F"),
    ("allowEncodedSemicolon", "%3B"),
    ("allowEncodedSlash", "%2F"),
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct IpAllowListSpec {
    source_range: Vec<String>,
    #[serde(default)]
    ip_strategy: IpStrategy,
    #[serde(default)]
    reject_status_code: u16,
}

/// Selects the client's address among those that proxies report.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct IpStrategy {
    depth: usize,
    #[serde(rename = "excludedIPs")]
    excluded: Vec<String>,
    /// The client's whole address is compared.
    #[serde(rename = "ipv6Subnet")]
    _subnet: Option<IgnoredAny>,
}

fn read_allow_list(spec: &Value) -> Result<IpAllowList, String> {
    let IpAllowListSpec { source_range, ip_strategy, reject_status_code: status } = read(spec)?;
    let cidrs = |field: &str, list: &[String]| {
        ranges(&list.join(",")).ok_or_else(|| format!("{field} must be a non-empty list of IP addresses or CIDRs"))
    };
    let excluded =
        if ip_strategy.excluded.is_empty() { Vec::new() } else { cidrs("excludedIPs", &ip_strategy.excluded)? };
    let status = if (200..600).contains(&status) { status } else { FORBIDDEN };
    Ok(IpAllowList { ranges: cidrs("sourceRange", &source_range)?, depth: ip_strategy.depth, excluded, status })
}

/// Whether the list reads the client's address from `X-Forwarded-For`.
pub(crate) fn has_ip_strategy(list: &IpAllowList) -> bool {
    list.depth > 0 || !list.excluded.is_empty()
}

/// The allowed addresses of a MiddlewareTCP.
pub(super) fn listed_addresses(spec: &Value) -> Result<Vec<IpNet>, String> {
    let list = read_allow_list(spec)?;
    if has_ip_strategy(&list) { Err("ipStrategy does not apply to TCP".to_owned()) } else { Ok(list.ranges) }
}

pub(super) fn apply_allow_list(options: &mut Options, spec: &Value) -> Result<(), String> {
    let list = read_allow_list(spec)?;
    if options.allow.is_empty() && !has_ip_strategy(&list) {
        // Older nodes enforce this field too.
        options.allow.clone_from(&list.ranges);
        if list.status == FORBIDDEN {
            return Ok(());
        }
    } else {
        options.extension_restricts_access = true;
    }
    options.traefik.ip_allow_lists.push(list);
    Ok(())
}

pub(super) fn apply_encoded_characters(options: &mut Options, spec: &Value) -> Result<(), String> {
    let mut allowed: BTreeMap<String, bool> = read(spec)?;
    let rejected = ENCODINGS.into_iter().filter(|(field, _)| allowed.remove(*field) != Some(true));
    let rejected: Vec<String> = rejected.map(|(_, code)| code.to_owned()).collect();
    if let Some(field) = allowed.keys().next() {
        return Err(format!("unknown field {field:.99}"));
    }
    options.extension_restricts_access = true;
    options.traefik.rejected_encodings.extend(rejected);
    Ok(())
}
