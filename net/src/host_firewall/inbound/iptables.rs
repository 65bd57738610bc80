//! Evaluates the output of `iptables-legacy -S` for one packet.

use ipnet::IpNet;

use super::{Action, Conditions, InboundVerdict, Packet, Step, Steps};

/// Extensions that select clients by their address or their earlier connections.
pub(super) const CLIENT_MATCHES: [&str; 6] = ["recent", "set", "connlimit", "hashlimit", "mac", "geoip"];
/// Extensions that have no condition except for their options.
const KNOWN_MATCHES: [&str; 8] = ["tcp", "multiport", "comment", "conntrack", "state", "addrtype", "limit", "mark"];

pub(super) fn verdict(tool: &str, listed: &str, packet: &Packet) -> InboundVerdict {
    let (mut steps, mut policy_drops) = (Steps::default(), false);
    for line in listed.lines() {
        // A quoted comment may contain anything.
        let line = line.replace("\\\"", "").split('"').step_by(2).collect::<Vec<_>>().join("comment");
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["-P", "INPUT", policy] => policy_drops = *policy == "DROP",
            ["-A", chain, rule @ ..] => steps.chains.entry((*chain).to_owned()).or_default().extend(step(rule, packet)),
            _ => {}
        }
    }
    let port = packet.destination.port();
    let command = format!("{tool} -I INPUT -p tcp --dport {port} -j ACCEPT");
    steps.verdict(("INPUT", policy_drops), &format!("table filter of {tool}"), port, command)
}

fn step(mut words: &[&str], packet: &Packet) -> Option<Step> {
    let mut conditions = Conditions::default();
    // The options of a match in `CLIENT_MATCHES` are skipped.
    let mut in_client_match = false;
    loop {
        let is_inverted = words.first() == Some(&"!");
        let (option, rest) = words[usize::from(is_inverted)..].split_first()?;
        let count = rest.iter().position(|word| word.starts_with(['-', '!'])).unwrap_or(rest.len());
        let (values, rest) = rest.split_at(count);
        words = rest;
        let value = values.first().copied().unwrap_or_default();
        let is = |holds: bool| Some(holds != is_inverted);
        let lists = |wanted: &str| value.split(',').any(|item| item == wanted);
        let has_address = || value.parse::<IpNet>().is_ok_and(|net| net.contains(&packet.destination.ip()));
        match *option {
            "-j" => return conditions.step(target(value)),
            "-g" => return conditions.step(Action::Goto(value.to_owned())),
            "-m" => {
                in_client_match = CLIENT_MATCHES.contains(&value);
                if in_client_match {
                    conditions.select_clients(false);
                } else if !KNOWN_MATCHES.contains(&value) {
                    conditions.require(None);
                }
            }
            _ if in_client_match => {}
            "--comment" | "--limit" | "--limit-burst" => {}
            "-p" => conditions.require(is(value == "tcp")),
            "-i" => conditions.require(is(match value.strip_suffix('+') {
                Some(prefix) => packet.interface.starts_with(prefix),
                None => packet.interface == value,
            })),
            "-s" => conditions.select_clients(has_address() != is_inverted),
            "-d" => conditions.require(is(has_address())),
            "--dport" | "--dports" | "--ports" => conditions.require_port(is(has_port(value, packet))),
            "--sport" | "--sports" => conditions.select_clients(false),
            "--ctstate" | "--state" => conditions.require(is(lists("NEW"))),
            "--dst-type" => conditions.require(is(lists("LOCAL"))),
            "--src-type" => conditions.require(is(lists("UNICAST"))),
            "--mark" => conditions.require(is(value.split('/').next() == Some("0x0"))),
            "--tcp-flags" => conditions.require(is(values.get(1) == Some(if lists("SYN") { &"SYN" } else { &"NONE" }))),
            _ => conditions.require(None),
        }
    }
}

/// A target such as `LOG` acts like a jump to an empty chain.
fn target(name: &str) -> Action {
    match name {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" => Action::Deny,
        "RETURN" => Action::Return,
        chain => Action::Jump(chain.to_owned()),
    }
}

/// `list` is such as `80,8000:8100`.
fn has_port(list: &str, packet: &Packet) -> bool {
    list.split(',').any(|range| {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last))
            if (first..=last).contains(&packet.destination.port()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UFW: &str = "-P INPUT DROP\n-N ufw-user-input\n-A INPUT -i lo -j ACCEPT\n\
        -A INPUT -i rk0 -m comment --comment \"made by rk: -j DROP\" -j ACCEPT\n\
        -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
        -A INPUT -p icmp -m icmp --icmp-type 8 -j ACCEPT\n-A INPUT -j ufw-not-local\n-A INPUT -j ufw-user-input\n\
        -A INPUT -m limit --limit 3/min -j LOG --log-prefix \"[UFW BLOCK] \"\n\
        -A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN\n-A ufw-not-local -j DROP\n\
        -A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT\n";

    fn with(rule: &str) -> InboundVerdict {
        let packet =
            Packet { destination: "192.0.2.7:80".parse().unwrap(), interface: "eth0".into(), interface_index: 2 };
        verdict("iptables", &format!("{UFW}-A ufw-user-input {rule}\n"), &packet)
    }

    #[test]
    fn a_default_deny_policy_blocks_the_port_until_a_rule_opens_it() {
        let blocked = InboundVerdict::Blocked {
            chain: "table filter of iptables, chain INPUT".into(),
            fix: "ufw allow 80/tcp".into(),
        };
        for rule in [
            "-p udp -m udp --dport 80 -j ACCEPT",
            "-s 10.42.0.0/16 -j ACCEPT",
            "-i docker0 -j ACCEPT",
            "-p tcp -m tcp ! --dport 80 -j ACCEPT",
        ] {
            assert_eq!(with(rule), blocked, "{rule}");
        }
        for rule in [
            "-p tcp -m tcp --dport 80 --tcp-flags FIN,SYN,RST,ACK SYN -j ACCEPT",
            "-p tcp -m multiport --dports 25,70:90 -j ACCEPT",
            "-s 192.0.2.0/24 -j ACCEPT",
            "-s 198.51.100.0/24 -p tcp -m tcp --dport 80 -j ACCEPT",
            "-i eth+ -j ACCEPT",
            "-m recent --update --seconds 30 -j DROP\n-A ufw-user-input -j ACCEPT",
        ] {
            assert_eq!(with(rule), InboundVerdict::Open, "{rule}");
        }
        assert!(matches!(with("-m time --timestart 08:00:00 -j ACCEPT"), InboundVerdict::Unknown { .. }));
    }
}
