//! `protobuf.txt`: how each message's fields are numbered and typed, under their JSON names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::go::Go;
use super::proto::{Field, Messages};

const HEADER: &str = "\
# Protobuf field numbers of the Kubernetes API v1.37: facts only. Written by `cargo xtask gen-tables`; do not edit.
# From: k8s.io/api, apimachinery, apiextensions-apiserver and kube-aggregator of 2026-07-24, after v0.37.0-beta.0,
# and what the release has beyond them.
#
# @<definition>                     a message; its fields follow, by number
# <json name> <number> <type> [flags]
# type:  string bool int32 int64 double bytes  *<definition> message  []T repeated (never packed)  {}T map<string, T>
# json name `-`: the message is an embedded struct, its fields stand directly in the parent's JSON object
# flags: p  a pointer in Go: presence is meaningful, a zero that was sent is kept
#        o  omitempty: a zero (\"\" 0 false, empty list or map) is left out of JSON
#        neither: JSON always has the field, zero or not
# No entry says how Time, MicroTime, Duration, Quantity, IntOrString, FieldsV1, RawExtension, JSON, JSONSchemaPropsOr*
# and one-field list messages (ExtraValue, Verbs: `items` = 1) look in JSON: a codec knows them by name.
";

/// Fields of the release that the available sources lack: definition, member, number, type and flags.
const LATER: [(&str, &str, u32, &str); 6] = [
    ("io.k8s.api.core.v1.NodeSystemInfo", "runningInUserNamespace", 12, "bool p o"),
    ("io.k8s.api.resource.v1.DeviceCounterConsumption", "compatibilityGroups", 3, "[]string o"),
    ("io.k8s.api.resource.v1.DeviceDerivedAttribute", "name", 1, "string"),
    ("io.k8s.api.resource.v1.DeviceDerivedAttribute", "expression", 2, "string"),
    ("io.k8s.api.resource.v1.DeviceSubRequest", "derivedAttributes", 8, DERIVED),
    ("io.k8s.api.resource.v1.ExactDeviceRequest", "derivedAttributes", 8, DERIVED),
];
const DERIVED: &str = "[]*io.k8s.api.resource.v1.DeviceDerivedAttribute o";

pub(super) fn render(messages: &Messages, go: &Go) -> anyhow::Result<String> {
    let mut out = HEADER.to_owned();
    let later = LATER.iter().map(|(definition, ..)| *definition);
    let names: BTreeSet<&str> = messages.keys().map(String::as_str).chain(later).collect();
    for name in names {
        writeln!(out, "@{name}")?;
        let later = LATER.iter().filter(|(definition, ..)| *definition == name);
        let mut lines: BTreeMap<u32, String> =
            later.map(|(_, member, number, ty)| (*number, format!("{member} {number} {ty}"))).collect();
        let fields = messages.get(name).into_iter().flatten();
        lines.extend(fields.map(|field| (field.tag, line(name, field, go))));
        for line in lines.values() {
            writeln!(out, "{line}")?;
        }
    }
    Ok(out)
}

fn line(definition: &str, field: &Field, go: &Go) -> String {
    let known = go.by_tag(definition, field.tag);
    let json = match known {
        Some(f) if f.inline => "-",
        Some(f) if f.json != "-" => &f.json,
        _ => &field.name,
    };
    let pointer = if known.is_some_and(|f| f.pointer) { " p" } else { "" };
    let omit_empty = if known.is_some_and(|f| f.omit_empty) { " o" } else { "" };
    format!("{json} {} {}{pointer}{omit_empty}", field.tag, field.ty)
}
