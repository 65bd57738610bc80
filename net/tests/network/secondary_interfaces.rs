//! Tests of secondary pod interfaces created by the built-in plugins.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use net::cni::{Cni, Network, NetworkAttachment};

use crate::lab::{Host, Segment, can_run, eventually};

/// Each call opens a new `Cni`, so only the records carry state, as after a restart.
fn with<T, F>(host: &Host, records: &Path, call: impl FnOnce(Cni) -> F + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    let records = records.to_owned();
    host.ns.enter(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { call(Cni::open(Vec::new(), records).unwrap()).await })
    })
}

fn connect(host: &Host, records: &Path, pod: &'static str, netns: PathBuf, network: &str) -> IpAddr {
    let network = Network::parse(network, "lab").unwrap();
    let wire = NetworkAttachment {
        interface: "net1".into(),
        network,
        own: true,
        args: Vec::new(),
        runtime: Default::default(),
    };
    let wired = with(host, records, async move |cni| cni.connect(pod, &netns, wire).await).unwrap();
    assert!(wired.mac.is_some());
    wired.ips[0].addr()
}

#[test]
fn pods_connect_over_secondary_bridge_and_subinterface() {
    if !can_run() {
        return;
    }
    let segment = Segment::new();
    let mut host = segment.host(1);
    let (a, b, c) = (host.pod("a"), host.pod("b"), host.pod("c"));
    let folder = tempfile::tempdir().unwrap();
    let (records, data) = (folder.path().join("records"), folder.path().join("networks"));
    let ipam = |range: &str| format!(r#"{{"type": "host-local", "dataDir": "{}", {range}}}"#, data.display());

    let bridge = format!(
        r#"{{"name": "lab", "type": "bridge", "bridge": "lab0", "ipam": {}}}"#,
        ipam(r#""subnet": "10.9.0.0/24""#)
    );
    let first = connect(&host, &records, "a", a.ns.path(), &bridge);
    let second = connect(&host, &records, "b", b.ns.path(), &bridge);
    let _server = b.ns.serve("b", 80);
    let answer = eventually("pods on one bridge", || a.ns.ask((second, 80)));
    assert_eq!(answer, ("b".to_owned(), first));

    let range = ipam(r#""subnet": "192.0.2.0/24", "rangeStart": "192.0.2.100", "gateway": "192.0.2.254""#);
    let macvlan = format!(r#"{{"name": "wan", "type": "macvlan", "master": "eth0", "ipam": {range}}}"#);
    let third = connect(&host, &records, "c", c.ns.path(), &macvlan);
    let outside = Ipv4Addr::new(192, 0, 2, 254);
    let (netns, inside) = (c.ns.path(), vec!["10.42.0.0/16".parse().unwrap()]);
    with(&host, &records, async move |cni| cni.lead_out(&netns, "net1", &[outside.into()], &inside).await).unwrap();
    let routes = c.ns.ip(&["route"]);
    assert!(routes.contains("default via 192.0.2.254 dev net1"), "{routes}");
    assert!(routes.contains("10.42.0.0/16 via 10.42.1.1 dev eth0"), "{routes}");
    let _outside = segment.ns.serve("outside", 82);
    let answer = eventually("a pod beside its node", || c.ns.ask((outside, 82)));
    assert_eq!(answer, ("outside".to_owned(), third), "it is there by itself, not by its node");

    for pod in ["a", "c"] {
        with(&host, &records, async move |cni| cni.disconnect(pod).await).unwrap();
    }
    assert!(!a.ns.ip(&["-o", "link"]).contains("net1") && !c.ns.ip(&["-o", "link"]).contains("net1"));
    assert!(!data.join("lab").join(first.to_string()).exists(), "the address is free");
    assert!(data.join("lab").join(second.to_string()).exists());

    host.stop();
    let remove = || {
        let config = host.config();
        host.ns.enter(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(net::Net::remove(&config)).unwrap();
        });
        host.ns.ip(&["-o", "link"]).contains("lab0:")
    };
    host.ns.ip(&["link", "add", "guest0", "type", "veth", "peer", "name", "guest1"]);
    host.ns.ip(&["link", "set", "guest0", "master", "lab0"]);
    assert!(remove(), "somebody else uses the bridge");
    host.ns.ip(&["link", "del", "guest0"]);
    assert!(!remove(), "the bridge was rk's");
}
