//! Validation of ResourceClaim spec and status.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, AllocationResult, DeviceClaim, DeviceConstraint, DeviceRequest,
    DeviceRequestAllocationResult, DeviceSelector, DeviceToleration, NetworkDeviceData, ResourceClaim,
    ResourceClaimSpec, ResourceClaimStatus,
};

use super::{
    MAX_ITEMS, binding, check_max_items, driver, fully_qualified, label, opaque, pool, raw, selectors, share,
    tolerations,
};
use crate::devices::{MAX_CONSUMERS, MAX_RESULTS};
use crate::field::{Errors, Path};
use crate::names;
use crate::status::quote;
use crate::validation::{check, conditions, immutable, required_one_of, unique};

const MAX_ALTERNATIVES: usize = 8;
const REFERENCE: &str = "must be the name of a request in the claim or the name of a request and a subrequest \
                         separated by '/'";

/// The names of a claim's requests, each with those of its alternatives.
struct Requests<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> Requests<'a> {
    fn from_claim(claim: Option<&'a DeviceClaim>) -> Self {
        let requests = claim.into_iter().flat_map(|claim| claim.requests.iter().flatten());
        let alternatives = |request: &'a DeviceRequest| {
            request.first_available.iter().flatten().map(|alternative| alternative.name.as_str()).collect()
        };
        Self(requests.map(|request| (request.name.as_str(), alternatives(request))).collect())
    }

    fn has(&self, reference: &str) -> bool {
        match reference.split_once('/') {
            None => self.0.contains_key(reference),
            Some((request, alternative)) => self.0.get(request).is_some_and(|known| known.contains(&alternative)),
        }
    }

    /// Validates a reference to a request or subrequest.
    fn check(&self, errors: &mut Errors, path: &Path<'_>, reference: &str) {
        if reference.split('/').count() > 2 {
            return errors.invalid(path, reference, REFERENCE);
        }
        reference.split('/').for_each(|name| label(errors, path, name));
        if !self.has(reference) {
            errors.invalid(path, reference, REFERENCE);
        }
    }

    fn check_all(&self, errors: &mut Errors, path: &Path<'_>, references: Option<&Vec<String>>) {
        let path = path.child("requests");
        let references = references.map_or(&[][..], Vec::as_slice);
        if check_max_items(errors, &path, references.len(), MAX_ITEMS) {
            references.iter().enumerate().for_each(|(n, name)| self.check(errors, &path.index(n), name));
            unique(errors, &path, references.iter().map(String::as_str));
        }
    }
}

/// `validateResourceClaimSpec`.
pub fn spec(errors: &mut Errors, path: &Path<'_>, spec: &ResourceClaimSpec) {
    let Some(claim) = &spec.devices else { return };
    let (path, names) = (&path.child("devices"), Requests::from_claim(Some(claim)));
    let list = claim.requests.as_deref().unwrap_or_default();
    let at = path.child("requests");
    if check_max_items(errors, &at, list.len(), MAX_ITEMS) {
        list.iter().enumerate().for_each(|(n, one)| request(errors, &at.index(n), one));
        unique(errors, &at, list.iter().map(|request| request.name.as_str()));
    }
    let list = claim.constraints.as_deref().unwrap_or_default();
    let at = path.child("constraints");
    if check_max_items(errors, &at, list.len(), MAX_ITEMS) {
        list.iter().enumerate().for_each(|(n, one)| constraint(errors, &at.index(n), one, &names));
    }
    let list = claim.config.as_deref().unwrap_or_default();
    let at = path.child("config");
    if check_max_items(errors, &at, list.len(), MAX_ITEMS) {
        for (n, config) in list.iter().enumerate() {
            names.check_all(errors, &at.index(n), config.requests.as_ref());
            opaque(errors, &at.index(n), config.opaque.as_ref());
        }
    }
}

/// The fields that requests and subrequests share.
struct RequestFields<'a> {
    class: &'a str,
    selectors: Option<&'a Vec<DeviceSelector>>,
    mode: Option<&'a String>,
    count: i64,
    tolerations: Option<&'a Vec<DeviceToleration>>,
}

fn request(errors: &mut Errors, path: &Path<'_>, request: &DeviceRequest) {
    label(errors, &path.child("name"), &request.name);
    let alternatives = request.first_available.as_deref().unwrap_or_default();
    match &request.exactly {
        None if alternatives.is_empty() => {
            errors.required(path, "exactly one of `exactly` or `firstAvailable` is required");
        }
        Some(_) if !alternatives.is_empty() => {
            let detail = "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
            errors.invalid(path, crate::field::BadValue::display("null"), detail);
        }
        Some(exact) => {
            let wanted = RequestFields {
                class: &exact.device_class_name,
                selectors: exact.selectors.as_ref(),
                mode: exact.allocation_mode.as_ref(),
                count: exact.count.unwrap_or(0),
                tolerations: exact.tolerations.as_ref(),
            };
            self::common_request(errors, &path.child("exactly"), &wanted);
        }
        None => {
            let path = path.child("firstAvailable");
            if !check_max_items(errors, &path, alternatives.len(), MAX_ALTERNATIVES) {
                return;
            }
            for (n, one) in alternatives.iter().enumerate() {
                label(errors, &path.index(n).child("name"), &one.name);
                let wanted = RequestFields {
                    class: &one.device_class_name,
                    selectors: one.selectors.as_ref(),
                    mode: one.allocation_mode.as_ref(),
                    count: one.count.unwrap_or(0),
                    tolerations: one.tolerations.as_ref(),
                };
                self::common_request(errors, &path.index(n), &wanted);
            }
            unique(errors, &path, alternatives.iter().map(|one| one.name.as_str()));
        }
    }
}

fn common_request(errors: &mut Errors, path: &Path<'_>, wanted: &RequestFields<'_>) {
    match wanted.class {
        "" => errors.required(&path.child("deviceClassName"), ""),
        class => check(errors, &path.child("deviceClassName"), class, names::dns1123_subdomain(class)),
    }
    selectors(errors, &path.child("selectors"), wanted.selectors);
    let count = path.child("count");
    match wanted.mode.map_or("", String::as_str) {
        "All" if wanted.count != 0 => {
            errors.invalid(&count, wanted.count, "must not be specified when allocationMode is 'All'");
        }
        "ExactCount" if wanted.count <= 0 => errors.invalid(&count, wanted.count, "must be greater than zero"),
        "All" | "ExactCount" => {}
        other => errors.not_supported(&path.child("allocationMode"), other, &["All", "ExactCount"]),
    }
    tolerations(errors, &path.child("tolerations"), wanted.tolerations);
}

fn constraint(errors: &mut Errors, path: &Path<'_>, constraint: &DeviceConstraint, names: &Requests<'_>) {
    names.check_all(errors, path, constraint.requests.as_ref());
    match (&constraint.match_attribute, &constraint.distinct_attribute) {
        // Where there are both, upstream takes the first.
        (Some(name), _) => fully_qualified(errors, &path.child("matchAttribute"), name),
        (None, Some(name)) => fully_qualified(errors, &path.child("distinctAttribute"), name),
        (None, None) => errors.required(path, "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required"),
    }
}

/// `validateResourceClaimStatusUpdate`: the allocation is immutable, and only an allocated claim can have consumers.
pub fn status(errors: &mut Errors, new: &ResourceClaim, old: &ResourceClaim) {
    let (path, empty) = (&Path::root("status"), ResourceClaimStatus::default());
    let (status, former) = (new.status.as_ref().unwrap_or(&empty), old.status.as_ref().unwrap_or(&empty));
    consumers(errors, &path.child("reservedFor"), status, former, new.metadata.deletion_timestamp.is_some());
    devices(errors, &path.child("devices"), status);
    let at = path.child("allocation");
    match (&status.allocation, &former.allocation) {
        (Some(_), Some(_)) => immutable(errors, &at, &status.allocation, &former.allocation),
        (Some(allocation), None) => self::allocation(errors, &at, allocation, crate::devices::device_requests(new)),
        (None, _) => {}
    }
}

fn consumers(
    errors: &mut Errors,
    path: &Path<'_>,
    status: &ResourceClaimStatus,
    former: &ResourceClaimStatus,
    going: bool,
) {
    let consumers = status.reserved_for.as_deref().unwrap_or_default();
    if !check_max_items(errors, path, consumers.len(), MAX_CONSUMERS) || consumers.is_empty() {
        return;
    }
    for (n, consumer) in consumers.iter().enumerate() {
        let fields = [("resource", &consumer.resource), ("name", &consumer.name), ("uid", &consumer.uid)];
        for (field, _) in fields.into_iter().filter(|(_, value)| value.is_empty()) {
            errors.required(&path.index(n).child(field), "");
        }
    }
    unique(errors, path, consumers.iter().map(|consumer| consumer.uid.as_str()));
    let known = former.reserved_for.as_deref().unwrap_or_default();
    if status.allocation.is_none() {
        errors.forbidden(path, "may not be specified when `allocated` is not set");
    } else if going && consumers.iter().any(|consumer| !known.contains(consumer)) {
        let detail = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.forbidden(path, detail);
    }
}

/// Validates the device status that drivers report.
fn devices(errors: &mut Errors, path: &Path<'_>, status: &ResourceClaimStatus) {
    const MAX_CONDITIONS: usize = 8;
    let devices = status.devices.as_deref().unwrap_or_default();
    let given =
        status.allocation.iter().flat_map(|all| all.devices.iter().flat_map(|all| all.results.iter().flatten()));
    let given: HashSet<_> = given.map(|one| (&one.driver, &one.pool, &one.device, &one.share_id)).collect();
    let id = |one: &AllocatedDeviceStatus| {
        let share = one.share_id.as_ref().map(|id| format!("/{id}")).unwrap_or_default();
        format!("{}/{}/{}{share}", one.driver, one.pool, one.device)
    };
    for (n, device) in devices.iter().enumerate() {
        let path = path.index(n);
        driver(errors, &path.child("driver"), &device.driver);
        pool(errors, &path.child("pool"), &device.pool);
        label(errors, &path.child("device"), &device.device);
        if !given.contains(&(&device.driver, &device.pool, &device.device, &device.share_id)) {
            errors.invalid(&path, &id(device), "must be an allocated device in the claim");
        }
        let conditions = device.conditions.as_deref().unwrap_or_default();
        let at = path.child("conditions");
        if check_max_items(errors, &at, conditions.len(), MAX_CONDITIONS) {
            conditions::conditions(errors, &at, conditions);
        }
        share(errors, &path, device.share_id.as_ref());
        if let Some(data) = device.data.as_ref().filter(|data| !data.0.is_null()) {
            raw(errors, &path.child("data"), data);
        }
        if let Some(data) = &device.network_data {
            network(errors, &path.child("networkData"), data);
        }
    }
    let ids: Vec<String> = devices.iter().map(id).collect();
    unique(errors, path, ids.iter().map(String::as_str));
}

fn network(errors: &mut Errors, path: &Path<'_>, data: &NetworkDeviceData) {
    let lengths = [("interfaceName", &data.interface_name, 256), ("hardwareAddress", &data.hardware_address, 128)];
    for (field, text, most) in lengths {
        if text.as_ref().is_some_and(|text| text.len() > most) {
            errors.too_long(&path.child(field), most);
        }
    }
    let (path, addresses) = (path.child("ips"), data.ips.as_deref().unwrap_or_default());
    if check_max_items(errors, &path, addresses.len(), 16) {
        for (n, address) in addresses.iter().enumerate() {
            let canonical = address.parse().map(canonical);
            match canonical.as_ref() {
                Ok(canonical) if canonical == address => {}
                Ok(canonical) => {
                    let detail = format!("must be in canonical form ({})", quote(canonical));
                    errors.invalid(&path.index(n), address, &detail);
                }
                Err(_) => {
                    let detail = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
                    errors.invalid(&path.index(n), address, detail);
                }
            }
        }
        unique(errors, &path, addresses.iter().map(String::as_str));
    }
}

/// Formats an address as Go does, with IPv4-mapped IPv6 addresses as IPv4.
fn canonical(address: IpNet) -> String {
    match address.addr() {
        IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some() && address.prefix_len() > 96 => {
            format!("{}/{}", IpAddr::V6(ip).to_canonical(), address.prefix_len() - 96)
        }
        _ => address.to_string(),
    }
}

fn allocation(errors: &mut Errors, path: &Path<'_>, allocation: &AllocationResult, claim: Option<&DeviceClaim>) {
    let (names, at) = (Requests::from_claim(claim), path.child("devices"));
    let given = allocation.devices.clone().unwrap_or_default();
    let (results, configs) = (given.results.unwrap_or_default(), given.config.unwrap_or_default());
    let path_of_results = at.child("results");
    if check_max_items(errors, &path_of_results, results.len(), MAX_RESULTS) {
        results.iter().enumerate().for_each(|(n, one)| result(errors, &path_of_results.index(n), one, &names));
    }
    let path_of_configs = at.child("config");
    if check_max_items(errors, &path_of_configs, configs.len(), 2 * MAX_ITEMS) {
        for (n, config) in configs.iter().enumerate() {
            let path = path_of_configs.index(n);
            required_one_of(errors, &path.child("source"), Some(&config.source), &["FromClaim", "FromClass"]);
            names.check_all(errors, &path, config.requests.as_ref());
            opaque(errors, &path, config.opaque.as_ref());
        }
    }
    if let Some(selector) = &allocation.node_selector {
        crate::validation::pod::node_selector(errors, &path.child("nodeSelector"), selector);
    }
}

fn result(errors: &mut Errors, path: &Path<'_>, result: &DeviceRequestAllocationResult, names: &Requests<'_>) {
    names.check(errors, &path.child("request"), &result.request);
    driver(errors, &path.child("driver"), &result.driver);
    pool(errors, &path.child("pool"), &result.pool);
    label(errors, &path.child("device"), &result.device);
    binding(errors, path, result.binding_conditions.as_ref(), result.binding_failure_conditions.as_ref());
    share(errors, path, result.share_id.as_ref());
}
