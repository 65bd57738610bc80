//! The function library. Each table row has a name, overload signatures, a cost rule and an implementation. Functions
//! may share a name: the argument types select one, or the runtime values if the types are unknown.

mod authz;
mod conversion;
mod format;
mod list;
pub(crate) mod list_extensions;
mod named_formats;
mod network;
pub(crate) mod number;
mod operator;
mod optional;
pub(crate) mod pattern;
mod quantity;
mod semantic_version;
mod signature;
mod string;
pub(crate) mod time;
mod url;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use ipnet::IpNet;

pub use authz::{Access, Authorizer, Decision, Subject};
pub use pattern::Pattern;
pub use quantity::Quantity;
pub(crate) use signature::Signature;

use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::{Text, Value};

pub(crate) type Run = for<'a> fn(&mut Budget, &[Value<'a>]) -> Result<Value<'a>, Error>;

pub(crate) struct Function {
    pub(crate) name: &'static str,
    /// Such as `string.(string):bool | (string):int`; see [`signature`].
    forms: &'static str,
    pub(crate) cost: CostRule,
    pub(crate) run: Run,
}

impl std::fmt::Debug for Function {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

const fn row(name: &'static str, forms: &'static str, cost: CostRule, run: Run) -> Function {
    Function { name, forms, cost, run }
}

type Overloads = Vec<(&'static Function, Vec<Signature>)>;

static FUNCTIONS: LazyLock<HashMap<&'static str, Overloads>> = LazyLock::new(|| {
    let mut known: HashMap<_, Overloads> = HashMap::new();
    let tables: [&'static [Function]; 14] = [
        operator::TABLE,
        conversion::TABLE,
        string::TABLE,
        list::TABLE,
        list_extensions::TABLE,
        optional::TABLE,
        time::TABLE,
        pattern::TABLE,
        network::TABLE,
        url::TABLE,
        quantity::TABLE,
        semantic_version::TABLE,
        named_formats::TABLE,
        authz::TABLE,
    ];
    for function in tables.into_iter().flatten() {
        known.entry(function.name).or_default().push((function, signature::forms(function.forms)));
    }
    known
});

/// Returns the functions with this name and their signatures, or an empty slice.
pub(crate) fn functions(name: &str) -> &'static [(&'static Function, Vec<Signature>)] {
    FUNCTIONS.get(name).map_or(&[], Vec::as_slice)
}

/// Values of the opaque types that the libraries define.
#[derive(Clone, Debug)]
pub enum Opaque<'a> {
    Ip(IpAddr),
    Cidr(IpNet),
    Url(Arc<url::Url>),
    Quantity(Quantity),
    Semver(Arc<semver::Version>),
    Format(&'static named_formats::Format),
    Pattern(Arc<pattern::Pattern>),
    Access(Arc<Access<'a>>),
}

impl Opaque<'_> {
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Pattern(_) => "string",
            Self::Access(access) => access.type_name(),
        }
    }

    /// The size of the value in bytes.
    pub(crate) fn length(&self) -> usize {
        match self {
            Self::Url(url) => url.text.len(),
            Self::Semver(version) => version.pre.len() + version.build.len(),
            _ => 0,
        }
    }

    pub(crate) fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a), Self::Cidr(b)) => a == b,
            (Self::Url(a), Self::Url(b)) => a == b,
            (Self::Quantity(a), Self::Quantity(b)) => a.cmp(b).is_eq(),
            (Self::Semver(a), Self::Semver(b)) => a.cmp_precedence(b).is_eq(),
            (Self::Format(a), Self::Format(b)) => a.name == b.name,
            _ => false,
        }
    }

    /// The value as `string()` and JSON represent it.
    pub(crate) fn text(&self) -> Option<String> {
        match self {
            Self::Ip(ip) => Some(ip.to_string()),
            Self::Cidr(cidr) => Some(cidr.to_string()),
            Self::Url(url) => Some(url.text.clone()),
            Self::Quantity(quantity) => Some(quantity.to_string()),
            Self::Semver(version) => Some(version.to_string()),
            Self::Pattern(pattern) => Some(pattern.source.clone()),
            Self::Format(_) | Self::Access(_) => None,
        }
    }
}

/// Types that expressions may name, as in `type(x) == string`.
pub(crate) fn type_named(name: &str) -> Option<&'static str> {
    const NAMES: [&str; 17] = [
        "bool",
        "int",
        "uint",
        "double",
        "string",
        "bytes",
        "list",
        "map",
        "null_type",
        "type",
        "net.IP",
        "net.CIDR",
        "google.protobuf.Timestamp",
        "google.protobuf.Duration",
        "kubernetes.URL",
        "kubernetes.Quantity",
        "optional_type",
    ];
    NAMES.into_iter().find(|known| *known == name)
}

/// Returns a string operand. A precompiled regular expression also counts as a string.
fn text<'v>(value: &'v Value<'_>) -> Result<&'v str, Error> {
    match value {
        Value::String(text) => Ok(text),
        Value::Opaque(Opaque::Pattern(pattern)) => Ok(&pattern.source),
        _ => Err(Error::no_overload()),
    }
}

fn int(value: &Value) -> Result<i64, Error> {
    if let Value::Int(value) = value { Ok(*value) } else { Err(Error::no_overload()) }
}

fn shared<'a>(text: &str, budget: &mut Budget) -> Result<Value<'a>, Error> {
    budget.grow(text.len())?;
    Ok(Value::String(Text::Shared(text.into())))
}

/// Returns a substring of an operand, without copying if the string is borrowed.
fn part<'a>(whole: &Value<'a>, part: impl Fn(&str) -> &str, budget: &mut Budget) -> Result<Value<'a>, Error> {
    match whole {
        Value::String(Text::Borrowed(text)) => Ok(Value::from(part(text))),
        whole => shared(part(text(whole)?), budget),
    }
}
