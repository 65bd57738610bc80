//! Sends the same queries to rk's DNS server and to CoreDNS, which reads the same Services from rk's API. Both forward
//! other names to a mock server.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use rk_tests::cluster::START;
use rk_tests::host::in_namespace;
use rk_tests::need::{self, Need};
use rk_tests::process::Background;
use rk_tests::{Cluster, Host, until};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

const NEEDS: &[Need] =
    &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter"), Need::Program("coredns")];
/// CoreDNS, and rk's server on the pod bridge.
const SERVERS: [&str; 2] = ["127.0.0.1:1053", "10.42.0.1:53"];

/// A name, the record types to query, and options. `~` stands for the Services of the namespace `default`.
const SAME: &[&str] = &[
    "web~ A AAAA SRV TXT CNAME +edns +do +cd +edns1",
    "WEB~ A",
    "a.web~ A AAAA",
    "_http._tcp.web~ SRV",
    "_dns._udp.web~ SRV",
    "_http._udp.web~ SRV",
    "headless~ A AAAA SRV",
    "a.headless~ A AAAA",
    "c.headless~ A AAAA",
    "10-42-9-2.headless~ A",
    "unready.headless~ A",
    "_http._tcp.headless~ SRV",
    "empty~ A SRV",
    "external~ A AAAA CNAME",
    "alias~ A CNAME",
    "missing~ A AAAA SRV +edns +do +cd",
    "default.svc.cluster.local. A",
    "missing.svc.cluster.local. A",
    "svc.cluster.local. A",
    "cluster.local. A SOA",
    "10-42-9-1.default.pod.cluster.local. A AAAA",
    "fd42--1.default.pod.cluster.local. A AAAA",
    "x.default.pod.cluster.local. A",
    "dns-version.cluster.local. TXT",
    "www.example.test.cluster.local. A",
    "www.example.test. A AAAA +edns +do +cd +edns1",
    "missing.example.test. A",
    "10.43.0.80 PTR",
    "10.42.9.1 PTR",
    "10.42.9.2 PTR",
    "10.42.9.3 PTR",
    "10.42.9.9 PTR",
    "fd42::1 PTR",
    "192.0.2.7 PTR",
];

/// docs/reference/compatibility.md lists these differences.
const DIFFERENT: &[&str] = &[
    "dangling~ A",
    "external~ SRV TXT",
    "alias~ AAAA",
    "_tcp.web~ A",
    "dns-version.cluster.local. A",
    "missing~ TXT",
    "_http._tcp.web~ A",
    "a.headless~ SRV",
    "10-42-9-1.missing.pod.cluster.local. A",
];

#[test]
fn responses_match_coredns() {
    if !need::met("responses_match_coredns", NEEDS) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]);
    let (host, directory) = (cluster.server.host.clone(), cluster.server.folder.clone());
    start_mock_upstream(&host);
    let resolv_conf = directory.join("resolv.conf");
    std::fs::write(&resolv_conf, format!("nameserver {}\n", host.address)).expect("write resolv.conf");
    cluster.server.set_flag(&format!("--kubelet-arg=resolv-conf={}", resolv_conf.display()));
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &services().to_string()));

    let corefile = format!(
        ".:1053 {{\n bind 127.0.0.1\n kubernetes cluster.local in-addr.arpa ip6.arpa {{\n  kubeconfig {} default\n  \
         pods insecure\n  fallthrough in-addr.arpa ip6.arpa\n }}\n forward . {}\n}}\n",
        cluster.server.kubeconfig().display(),
        resolv_conf.display(),
    );
    std::fs::write(directory.join("Corefile"), corefile).expect("write the Corefile");
    let mut command = host.command("coredns");
    command.arg("-conf").arg(directory.join("Corefile"));
    let _coredns = Background::start(command, &directory.join("coredns.log"));
    // These names come from the last Service and the last EndpointSlice.
    for (server, name) in SERVERS.iter().flat_map(|server| ["a.headless~", "c.headless~"].map(|name| (server, name))) {
        until("the server has loaded the Services", START, || {
            let response = exchange(&host, server, &query(name, "A")).map_err(|error| error.to_string())?;
            if response.metadata.response_code == ResponseCode::NoError { Ok(()) } else { Err(summary(&response)) }
        });
    }

    let mut differences = Vec::new();
    for (lines, must_match) in [(SAME, true), (DIFFERENT, false)] {
        for line in lines {
            let (name, variants) = line.split_once(' ').expect("a name and a record type");
            for variant in variants.split(' ') {
                let query = query(name, variant);
                let [coredns, rk] = SERVERS
                    .map(|server| summary(&until("the server responds", START, || exchange(&host, server, &query))));
                if (coredns == rk) != must_match {
                    differences.push(format!("{name} {variant}\n    CoreDNS {coredns}\n    rk      {rk}"));
                }
            }
        }
    }
    assert!(differences.is_empty(), "new or fixed differences:\n{}", differences.join("\n"));
}

fn services() -> Value {
    let service = |name: &str, spec: Value| {
        let metadata = json!({"name": name});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    };
    let external = |name: &str, target: &str| service(name, json!({"type": "ExternalName", "externalName": target}));
    let slice = |service: &str, family: &str, endpoints: Value| {
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family,
            "metadata": {"generateName": "slice-", "labels": {"kubernetes.io/service-name": service}},
            "ports": [{"name": "http", "port": 8080}], "endpoints": endpoints,
        })
    };
    let ports = json!([{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
    let endpoints = json!([
        {"addresses": ["10.42.9.1"], "hostname": "a"},
        {"addresses": ["10.42.9.2"]},
        {"addresses": ["10.42.9.3"], "hostname": "unready", "conditions": {"ready": false}},
    ]);
    let items = [
        service("web", json!({"clusterIP": "10.43.0.80", "ports": ports})),
        service("empty", json!({"clusterIP": "None"})),
        external("external", "www.example.test"),
        external("alias", "web.default.svc.cluster.local"),
        external("dangling", "missing.example.test"),
        service("headless", json!({"clusterIP": "None", "ports": [{"name": "http", "port": 80}]})),
        slice("web", "IPv4", json!([{"addresses": ["10.42.9.9"], "hostname": "a"}])),
        slice("headless", "IPv6", json!([{"addresses": ["fd42::1"], "hostname": "c"}])),
        slice("headless", "IPv4", endpoints),
    ];
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

/// Serves one name with one A record, on port 53 of the host. The thread ends with the test's process.
fn start_mock_upstream(host: &Host) {
    let socket = in_namespace(&host.network_namespace(), || UdpSocket::bind((host.address.as_str(), 53)));
    let socket = socket.expect("listen on port 53");
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let mut message = Message::from_vec(&buffer[..length]).expect("parse the query");
            message.metadata.message_type = MessageType::Response;
            message.metadata.recursion_available = true;
            let question = message.queries[0].clone();
            if !question.name().to_ascii().eq_ignore_ascii_case("www.example.test.") {
                message.metadata.response_code = ResponseCode::NXDomain;
            } else if question.query_type() == RecordType::A {
                let address = RData::A(A(Ipv4Addr::new(192, 0, 2, 1)));
                message.answers.push(Record::from_rdata(question.name().clone(), 5, address));
            }
            socket.send_to(&message.to_vec().expect("encode the response"), client).expect("send the response");
        }
    });
}

/// `variant` is a record type, or an option for a query of type A. An IP address stands for its reverse name.
fn query(name: &str, variant: &str) -> Message {
    let name = match name.parse::<IpAddr>() {
        Ok(address) => Name::from(address),
        Err(_) => Name::from_ascii(name.replace('~', ".default.svc.cluster.local.")).expect("parse the name"),
    };
    let record_type = if variant.starts_with('+') { RecordType::A } else { variant.parse().expect("a record type") };
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    message.queries.push(Query::query(name, record_type));
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = variant == "+cd";
    if matches!(variant, "+edns" | "+edns1" | "+do") {
        let mut edns = Edns::new();
        edns.set_max_payload(1232).set_version(u8::from(variant == "+edns1")).set_dnssec_ok(variant == "+do");
        message.edns = Some(edns);
    }
    message
}

fn exchange(host: &Host, server: &str, query: &Message) -> anyhow::Result<Message> {
    let socket = in_namespace(&host.network_namespace(), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    socket.send(&query.to_vec()?)?;
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer)?;
    Ok(Message::from_vec(&buffer[..length])?)
}

/// The response without TTLs, the order of records, SRV weights, the SOA record's data and the RA flag.
fn summary(response: &Message) -> String {
    let describe = |record: &Record| match &record.data {
        RData::SOA(_) => format!("{} SOA", record.name),
        RData::SRV(srv) => format!("{} SRV {} {} {}", record.name, srv.priority, srv.port, srv.target),
        data => format!("{} {} {data}", record.name, record.record_type()),
    };
    let sections = [&response.answers, &response.authorities, &response.additionals].map(|records| {
        let mut lines: Vec<_> = records.iter().map(describe).collect();
        lines.sort();
        lines
    });
    let header = &response.metadata;
    let edns = response.edns.as_ref().map(|edns| (edns.version(), edns.flags().dnssec_ok));
    format!(
        "{:?} AA={} TC={} RD={} CD={} EDNS={edns:?} {sections:?}",
        header.response_code,
        header.authoritative,
        header.truncation,
        header.recursion_desired,
        header.checking_disabled
    )
}
