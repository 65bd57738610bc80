//! Converts schemas to CEL types, for type-checking expressions against a known kind.

use expressions::Type as Cel;

use super::{Format, Schema, Type};

impl Schema {
    /// The CEL type of this schema. Unknown and recursive definitions are dynamic.
    pub fn expression_type(&self) -> Cel {
        convert(self, &mut Vec::new())
    }
}

/// `within` lists the enclosing definitions.
fn convert(schema: &Schema, within: &mut Vec<&'static str>) -> Cel {
    let definition = schema.definition_name();
    if definition.is_some_and(|name| within.contains(&name)) {
        return Cel::DYN;
    }
    within.extend(definition);
    let of = match schema.ty() {
        Type::Any | Type::IntOrString => Cel::DYN,
        Type::Integer => Cel::Int,
        Type::Number => Cel::Double,
        Type::Boolean => Cel::Bool,
        Type::String if *schema.format() == Format::DateTime => Cel::Timestamp,
        Type::String if *schema.format() == Format::Byte => Cel::BYTES,
        // Expressions see a quantity as a string, which they can parse.
        Type::String | Type::Quantity => Cel::STRING,
        Type::List => Cel::list(schema.items().map_or(Cel::DYN, |items| convert(items, within))),
        Type::Map => Cel::map(Cel::STRING, schema.values().map_or(Cel::DYN, |values| convert(values, within))),
        Type::Object if schema.fields().is_empty() || schema.preserves_unknown() => Cel::DYN,
        Type::Object => {
            let fields = schema.fields().iter().map(|(name, field)| (&**name, convert(field, within)));
            Cel::object(fields)
        }
    };
    if definition.is_some() {
        within.pop();
    }
    of
}

#[cfg(test)]
mod tests {
    use expressions::Environment;

    use super::super::definition;

    #[test]
    fn finds_type_errors_for_built_in_kinds() {
        let deployment = definition("io.k8s.api.apps.v1.Deployment").unwrap().expression_type();
        let environment = Environment::new().variable("object", deployment);
        for (expression, expected) in [
            ("object.spec.replicas > 1 && object.metadata.name.startsWith('a')", ""),
            ("object.spec.template.spec.containers.all(c, c.image != '')", ""),
            ("object.spec.replicas > '1'", "found no matching overload for '_>_' applied to '(int, string)'"),
            ("'got ' + object.spec.replicas", "found no matching overload for '_+_' applied to '(string, int)'"),
            ("object.spec.replicsa > 1", "undefined field 'replicsa'"),
        ] {
            let found = environment.compile(expression).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{expression}: {found}");
        }
        // This definition is recursive.
        definition("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps")
            .unwrap()
            .expression_type();
    }
}
