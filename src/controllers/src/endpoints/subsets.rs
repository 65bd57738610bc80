//! Packs addresses into Endpoints subsets. Ports with the same addresses share a subset, and subsets are sorted by
//! upstream's hash, because clients compare whole objects. No I/O.

use std::collections::BTreeMap;
use std::fmt::{Display, Formatter, Result, Write};

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, ObjectReference};

use super::backend::{Port, Ports};

/// Addresses one object may list.
const CAPACITY: usize = 1_000;

/// Pods with the same ports.
#[derive(Default)]
pub(super) struct Group {
    pub(super) ready: Vec<EndpointAddress>,
    pub(super) unready: Vec<EndpointAddress>,
}

/// The subsets for groups that have no pod in common.
pub(super) fn pack(groups: &BTreeMap<Ports, Group>) -> Vec<EndpointSubset> {
    let mut places: BTreeMap<&Port, Vec<usize>> = BTreeMap::new();
    let mut together: BTreeMap<Vec<usize>, Vec<&Port>> = BTreeMap::new();
    for (at, ports) in groups.keys().enumerate() {
        ports.iter().for_each(|port| places.entry(port).or_default().push(at));
        if ports.is_empty() {
            together.insert(vec![at], Vec::new());
        }
    }
    // Ports in the same groups have the same addresses.
    for (port, places) in places {
        together.entry(places).or_default().push(port);
    }
    let groups: Vec<&Group> = groups.values().collect();
    let mut subsets: Vec<EndpointSubset> = together
        .into_iter()
        .map(|(places, ports)| {
            let of = |list: fn(&Group) -> &[EndpointAddress]| {
                sorted(places.iter().flat_map(|at| list(groups[*at])).cloned().collect())
            };
            let mut ports: Vec<EndpointPort> = ports.into_iter().map(listed).collect();
            ports.sort_by_cached_key(|port| hash(&format_args!("(v1.EndpointPort){}", GoFormat(port))));
            EndpointSubset {
                addresses: of(|group| &group.ready),
                not_ready_addresses: of(|group| &group.unready),
                ports: Some(ports).filter(|ports| !ports.is_empty()),
            }
        })
        .collect();
    subsets.sort_by_cached_key(|subset| hash(&GoFormat(subset)));
    subsets
}

fn sorted(mut addresses: Vec<EndpointAddress>) -> Option<Vec<EndpointAddress>> {
    addresses.sort_by(|a, b| a.ip.cmp(&b.ip).then_with(|| uid(a).cmp(&uid(b))));
    Some(addresses).filter(|addresses| !addresses.is_empty())
}

/// The UID of the address's pod. Host-network pods share an address.
fn uid(address: &EndpointAddress) -> Option<&str> {
    address.target_ref.as_ref()?.uid.as_deref()
}

fn listed(port: &Port) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()).filter(|name| !name.is_empty()),
        port: port.port,
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    }
}

/// Truncates the subsets proportionally, unready addresses first. Returns whether anything was removed.
pub(super) fn truncate(subsets: &mut [EndpointSubset]) -> bool {
    let count = |list: &Option<Vec<EndpointAddress>>| list.as_ref().map_or(0, Vec::len);
    let ready: usize = subsets.iter().map(|subset| count(&subset.addresses)).sum();
    let unready: usize = subsets.iter().map(|subset| count(&subset.not_ready_addresses)).sum();
    if ready + unready <= CAPACITY {
        return false;
    }
    let (remaining, all) = if ready > CAPACITY { (CAPACITY, ready) } else { (CAPACITY - ready, unready) };
    let mut left = remaining;
    for subset in subsets {
        if ready > CAPACITY {
            subset.not_ready_addresses = None;
        }
        let list = if ready > CAPACITY { &mut subset.addresses } else { &mut subset.not_ready_addresses };
        let share = (count(list) * remaining).div_ceil(all).min(left);
        if let Some(list) = list {
            list.truncate(share);
            left -= list.len();
        }
        if count(list) == 0 {
            *list = None;
        }
    }
    true
}

/// FNV-1a with 128 bits.
struct Hash(u128);

impl Write for Hash {
    fn write_str(&mut self, text: &str) -> Result {
        let step = |hash: u128, byte: u8| (hash ^ u128::from(byte)).wrapping_mul(0x0100_0000_0000_0000_0000_013b);
        self.0 = text.bytes().fold(self.0, step);
        Ok(())
    }
}

fn hash(value: &impl Display) -> u128 {
    let mut hash = Hash(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d);
    write!(hash, "{value}").unwrap_or_default();
    hash.0
}

/// Formats a value as upstream does before hashing it.
struct GoFormat<'a, T: ?Sized>(&'a T);

impl Display for GoFormat<'_, EndpointSubset> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let EndpointSubset { addresses, not_ready_addresses, ports } = self.0;
        write!(f, "(v1.EndpointSubset){{Addresses:([]v1.EndpointAddress){} ", GoFormat(addresses))?;
        write!(f, "NotReadyAddresses:([]v1.EndpointAddress){} ", GoFormat(not_ready_addresses))?;
        write!(f, "Ports:([]v1.EndpointPort){}}}", GoFormat(ports))
    }
}

impl<T: 'static> Display for GoFormat<'_, Option<Vec<T>>>
where
    for<'a> GoFormat<'a, T>: Display,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let Some(list) = self.0 else { return f.write_str("<nil>") };
        for (at, one) in list.iter().enumerate() {
            write!(f, "{}{}", if at == 0 { "[" } else { " " }, GoFormat(one))?;
        }
        f.write_str("]")
    }
}

impl Display for GoFormat<'_, EndpointPort> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let EndpointPort { name, port, protocol, app_protocol } = self.0;
        write!(f, "{{Name:(string){} Port:(int32){port} ", or_empty(name))?;
        write!(f, "Protocol:(v1.Protocol){} AppProtocol:(*string){}}}", or_empty(protocol), or_nil(app_protocol))
    }
}

impl Display for GoFormat<'_, EndpointAddress> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let EndpointAddress { ip, hostname, node_name, target_ref } = self.0;
        write!(f, "{{IP:(string){ip} Hostname:(string){} ", or_empty(hostname))?;
        write!(f, "NodeName:(*string){} TargetRef:(*v1.ObjectReference)", or_nil(node_name))?;
        match target_ref {
            Some(target) => write!(f, "{}}}", GoFormat(target)),
            None => f.write_str("<nil>}"),
        }
    }
}

impl Display for GoFormat<'_, ObjectReference> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let ObjectReference { kind, namespace, name, uid, api_version, resource_version, field_path } = self.0;
        write!(f, "{{Kind:(string){} Namespace:(string){} ", or_empty(kind), or_empty(namespace))?;
        write!(f, "Name:(string){} UID:(types.UID){} ", or_empty(name), or_empty(uid))?;
        write!(
            f,
            "APIVersion:(string){} ResourceVersion:(string){} ",
            or_empty(api_version),
            or_empty(resource_version)
        )?;
        write!(f, "FieldPath:(string){}}}", or_empty(field_path))
    }
}

fn or_empty(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or_default()
}

fn or_nil(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or("<nil>")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str, port: i32) -> Port {
        Port { name: name.into(), protocol: "TCP".into(), port, app_protocol: None }
    }

    fn addresses(range: std::ops::Range<usize>) -> Vec<EndpointAddress> {
        let address = |n: usize| EndpointAddress { ip: format!("10.0.{}.{}", n / 250, n % 250), ..Default::default() };
        range.map(address).collect()
    }

    #[test]
    fn hashes_are_upstreams() {
        assert_eq!(hash(&""), 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d);
        assert_eq!(hash(&"abc"), 0xa68d_622c_ec8b_5822_836d_bc79_77af_7f3b);
        let target = ObjectReference { kind: Some("Pod".into()), uid: Some("u".into()), ..Default::default() };
        let address = EndpointAddress { ip: "10.0.0.1".into(), target_ref: Some(target), ..Default::default() };
        let ports = Some(vec![listed(&port("web", 80))]);
        let subset = EndpointSubset { addresses: Some(vec![address]), not_ready_addresses: None, ports };
        assert_eq!(
            GoFormat(&subset).to_string(),
            "(v1.EndpointSubset){Addresses:([]v1.EndpointAddress)[{IP:(string)10.0.0.1 Hostname:(string) \
             NodeName:(*string)<nil> TargetRef:(*v1.ObjectReference){Kind:(string)Pod Namespace:(string) Name:(string) \
             UID:(types.UID)u APIVersion:(string) ResourceVersion:(string) FieldPath:(string)}}] \
             NotReadyAddresses:([]v1.EndpointAddress)<nil> Ports:([]v1.EndpointPort)[{Name:(string)web Port:(int32)80 \
             Protocol:(v1.Protocol)TCP AppProtocol:(*string)<nil>}]}"
        );
    }

    #[test]
    fn groups_ports_with_same_addresses() {
        let all = vec![port("metrics", 9090), port("https", 443), port("http", 80)];
        let groups = BTreeMap::from([
            (Ports::from(all), Group { ready: addresses(1..2), unready: addresses(2..3) }),
            (Ports::from(vec![port("http", 80)]), Group { ready: addresses(0..1), unready: Vec::new() }),
        ]);
        let subsets = pack(&groups);
        let of = |name: &str| {
            let has =
                |subset: &&EndpointSubset| subset.ports.iter().flatten().any(|port| port.name.as_deref() == Some(name));
            let [subset] = subsets.iter().filter(has).collect::<Vec<_>>()[..] else { panic!("{name} is there once") };
            let names = subset.ports.iter().flatten().filter_map(|port| port.name.clone()).collect::<Vec<_>>();
            let ips =
                |list: &Option<Vec<EndpointAddress>>| list.iter().flatten().map(|a| a.ip.clone()).collect::<Vec<_>>();
            (names.join(" "), ips(&subset.addresses).join(" "), ips(&subset.not_ready_addresses).join(" "))
        };
        assert_eq!(of("http"), ("http".into(), "10.0.0.0 10.0.0.1".into(), "10.0.0.2".into()));
        assert_eq!(of("https"), ("https metrics".into(), "10.0.0.1".into(), "10.0.0.2".into()));
    }

    #[test]
    fn unready_addresses_are_left_out_first() {
        let cut = |ready: usize, unready: usize| {
            let group = Group { ready: addresses(0..ready), unready: addresses(ready..ready + unready) };
            let mut subsets = pack(&BTreeMap::from([(Ports::from(vec![port("", 80)]), group)]));
            let was_cut = truncate(&mut subsets);
            let count = |list: &Option<Vec<EndpointAddress>>| list.as_ref().map_or(0, Vec::len);
            (was_cut, count(&subsets[0].addresses), count(&subsets[0].not_ready_addresses))
        };
        assert_eq!(cut(600, 400), (false, 600, 400));
        assert_eq!(cut(600, 500), (true, 600, 400));
        assert_eq!(cut(1_200, 500), (true, 1_000, 0));
    }
}
