//! The signature notation of the function tables. `string.(string,int):[string]` is a method on strings and
//! `({A:B},A):?B` is a function. `[T]` is a list, `{K:V}` a map, `?T` an optional, and a single capital letter a type
//! parameter. Names such as `IP` are opaque types.

use crate::types::Type;

#[derive(Debug)]
pub(crate) struct Signature {
    pub(crate) method: bool,
    /// The receiver first.
    pub(crate) params: Vec<Type>,
    pub(crate) result: Type,
}

pub(crate) fn forms(text: &'static str) -> Vec<Signature> {
    text.split(" | ").map(form).collect()
}

fn form(text: &'static str) -> Signature {
    let mut rest = text;
    let mut params = Vec::new();
    let method = !rest.starts_with('(');
    if method {
        params.push(parse_type(&mut rest));
        rest = rest.trim_start_matches('.');
    }
    rest = rest.trim_start_matches('(');
    while !rest.starts_with(')') && !rest.is_empty() {
        params.push(parse_type(&mut rest));
        rest = rest.trim_start_matches(',');
    }
    rest = rest.trim_start_matches("):");
    Signature { method, params, result: parse_type(&mut rest) }
}

fn parse_type(rest: &mut &'static str) -> Type {
    let text = *rest;
    if let Some(inner) = text.strip_prefix('?') {
        *rest = inner;
        return Type::optional(parse_type(rest));
    }
    if let Some(inner) = text.strip_prefix('[') {
        *rest = inner;
        let element = parse_type(rest);
        *rest = rest.trim_start_matches(']');
        return Type::list(element);
    }
    if let Some(inner) = text.strip_prefix('{') {
        *rest = inner;
        let key = parse_type(rest);
        *rest = rest.trim_start_matches(':');
        let value = parse_type(rest);
        *rest = rest.trim_start_matches('}');
        return Type::map(key, value);
    }
    let (name, after) = text.split_at(text.find(|end: char| !end.is_ascii_alphanumeric()).unwrap_or(text.len()));
    *rest = after;
    match name {
        "dyn" => Type::DYN,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::STRING,
        "bytes" => Type::BYTES,
        "timestamp" => Type::Timestamp,
        "duration" => Type::Duration,
        "type" => Type::Type,
        "IP" => Type::Opaque("net.IP"),
        "CIDR" => Type::Opaque("net.CIDR"),
        "URL" => Type::Opaque("kubernetes.URL"),
        "Quantity" => Type::QUANTITY,
        "Semver" => Type::SEMVER,
        "Format" => Type::Opaque("kubernetes.NamedFormat"),
        "Authorizer" => Type::AUTHORIZER,
        "PathCheck" => Type::Opaque("kubernetes.authorization.PathCheck"),
        "GroupCheck" => Type::Opaque("kubernetes.authorization.GroupCheck"),
        "ResourceCheck" => Type::Opaque("kubernetes.authorization.ResourceCheck"),
        "Decision" => Type::Opaque("kubernetes.authorization.Decision"),
        letter => Type::Parameter(letter.bytes().next().unwrap_or(b'A').saturating_sub(b'A')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_signatures() {
        let forms = forms("{A:[B]}.(A,?string):IP | ():Quantity");
        assert!(forms[0].method && !forms[1].method);
        let params: Vec<_> = forms[0].params.iter().map(ToString::to_string).collect();
        assert_eq!(params, ["map(A, list(B))", "A", "optional_type(string)"]);
        assert_eq!(forms[0].result.to_string(), "net.IP");
        assert_eq!(forms[1].result.to_string(), "kubernetes.Quantity");
    }
}
