//! The Kubernetes IP address and CIDR libraries.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Function, Opaque, row, text};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

pub(super) const TABLE: &[Function] = &[
    row("ip", "(string):IP", CostRule::Read(1), |_, args| Ok(Value::Opaque(Opaque::Ip(ip(text(&args[0])?)?)))),
    row("ip", "CIDR.():IP", CostRule::Fixed(1), |_, args| Ok(Value::Opaque(Opaque::Ip(as_cidr(&args[0])?.addr())))),
    row("isIP", "(string):bool", CostRule::Read(1), |_, args| Ok(ip(text(&args[0])?).is_ok().into())),
    row("ip.isCanonical", "(string):bool", CostRule::Read(2), |_, args| {
        let text = text(&args[0])?;
        Ok((ip(text)?.to_string() == text).into())
    }),
    row("family", "IP.():int", CostRule::Fixed(1), |_, args| {
        Ok(Value::Int(if as_ip(&args[0])?.is_ipv4() { 4 } else { 6 }))
    }),
    row("isUnspecified", "IP.():bool", CostRule::Fixed(1), |_, args| Ok(as_ip(&args[0])?.is_unspecified().into())),
    row("isLoopback", "IP.():bool", CostRule::Fixed(1), |_, args| Ok(as_ip(&args[0])?.is_loopback().into())),
    row(
        "isLinkLocalMulticast",
        "IP.():bool",
        CostRule::Fixed(1),
        |_, args| Ok(link_multicast(as_ip(&args[0])?).into()),
    ),
    row("isLinkLocalUnicast", "IP.():bool", CostRule::Fixed(1), |_, args| Ok(link_unicast(as_ip(&args[0])?).into())),
    row("isGlobalUnicast", "IP.():bool", CostRule::Fixed(1), |_, args| {
        let ip = as_ip(&args[0])?;
        let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
        Ok((!(broadcast || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || link_unicast(ip))).into())
    }),
    row("cidr", "(string):CIDR", CostRule::Read(1), |_, args| Ok(Value::Opaque(Opaque::Cidr(cidr(text(&args[0])?)?)))),
    row("isCIDR", "(string):bool", CostRule::Read(1), |_, args| Ok(cidr(text(&args[0])?).is_ok().into())),
    row("containsIP", "CIDR.(IP):bool | CIDR.(string):bool", CostRule::Address, |_, args| {
        let ip = match &args[1] {
            Value::Opaque(Opaque::Ip(ip)) => *ip,
            other => ip(text(other)?)?,
        };
        Ok(as_cidr(&args[0])?.contains(&ip).into())
    }),
    row("containsCIDR", "CIDR.(CIDR):bool | CIDR.(string):bool", CostRule::Network, |_, args| {
        let inner = match &args[1] {
            Value::Opaque(Opaque::Cidr(cidr)) => *cidr,
            other => cidr(text(other)?)?,
        };
        Ok(as_cidr(&args[0])?.contains(&inner).into())
    }),
    row("prefixLength", "CIDR.():int", CostRule::Fixed(1), |_, args| {
        Ok(Value::Int(as_cidr(&args[0])?.prefix_len().into()))
    }),
    row("masked", "CIDR.():CIDR", CostRule::Fixed(1), |_, args| {
        Ok(Value::Opaque(Opaque::Cidr(as_cidr(&args[0])?.trunc())))
    }),
    row("isMask", "CIDR.():bool", CostRule::Fixed(1), is_mask),
];

fn is_mask<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let cidr = as_cidr(&args[0])?;
    Ok((cidr.trunc() == *cidr).into())
}

fn as_ip(value: &Value) -> Result<IpAddr, Error> {
    if let Value::Opaque(Opaque::Ip(ip)) = value { Ok(*ip) } else { Err(Error::no_overload()) }
}

fn as_cidr<'v>(value: &'v Value) -> Result<&'v IpNet, Error> {
    if let Value::Opaque(Opaque::Cidr(cidr)) = value { Ok(cidr) } else { Err(Error::no_overload()) }
}

fn link_unicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn link_multicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

fn ip(text: &str) -> Result<IpAddr, Error> {
    if let Some((address, _)) = text.split_once('%')
        && address.parse::<IpAddr>().is_ok()
    {
        return Err(Error::new(format!("IP address {text:?} with zone value is not allowed")));
    }
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => {
            Err(Error::new(format!("IPv4-mapped IPv6 address {text:?} is not allowed")))
        }
        Ok(ip) => Ok(ip),
        Err(_) => Err(Error::new(format!(
            "IP Address {text:?} parse error during conversion from string: unable to parse IP"
        ))),
    }
}

fn cidr(text: &str) -> Result<IpNet, Error> {
    let parsed = text.split_once('/').and_then(|(address, length)| {
        // No signs, no leading zeros.
        let plain = length.bytes().all(|digit| digit.is_ascii_digit()) && (length == "0" || !length.starts_with('0'));
        if plain { IpNet::new(ip(address).ok()?, length.parse().ok()?).ok() } else { None }
    });
    parsed.ok_or_else(|| Error::new(format!("network address parse error during conversion from string: {text:?}")))
}
