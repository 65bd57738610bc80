//! CEL types. Each type carries a size bound for its values, which cost estimation uses.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The size bound of a value whose size is unknown.
pub const UNBOUNDED: u64 = u64::MAX;

#[derive(Clone, Debug)]
pub enum Type {
    /// Checked at runtime. Holds the maximum number of characters or elements.
    Dyn(u64),
    Null,
    Bool,
    Int,
    Uint,
    Double,
    /// Holds the maximum number of characters.
    String(u64),
    Bytes(u64),
    Timestamp,
    Duration,
    List(Arc<ListType>),
    Map(Arc<MapType>),
    Object(Arc<ObjectType>),
    Optional(Arc<Type>),
    /// A type itself, as `type(x)` returns it.
    Type,
    /// A library type, identified by its full name.
    Opaque(&'static str),
    /// A type parameter in a function signature.
    Parameter(u8),
}

#[derive(Clone, Debug)]
pub struct ListType {
    pub element: Type,
    pub most: u64,
    pub kind: ListKind,
}

/// `x-kubernetes-list-type`. Equality of sets and maps ignores order, and `+` merges them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListKind {
    Atomic,
    Set,
    Map(Vec<String>),
}

#[derive(Clone, Debug)]
pub struct MapType {
    pub key: Type,
    pub value: Type,
    pub most: u64,
}

/// An object's fields, keyed by their escaped names ([`crate::escape`]).
#[derive(Clone, Debug, Default)]
pub struct ObjectType {
    pub fields: BTreeMap<String, Field>,
}

#[derive(Clone, Debug)]
pub struct Field {
    /// The field's name in JSON.
    pub name: String,
    pub value: Type,
}

impl Type {
    pub const DYN: Self = Self::Dyn(UNBOUNDED);
    pub const STRING: Self = Self::String(UNBOUNDED);
    pub const BYTES: Self = Self::Bytes(UNBOUNDED);
    /// The type of the `authorizer` variable.
    pub const AUTHORIZER: Self = Self::Opaque("kubernetes.authorization.Authorizer");
    pub const QUANTITY: Self = Self::Opaque("kubernetes.Quantity");
    pub const SEMVER: Self = Self::Opaque("kubernetes.Semver");

    pub fn list(element: Self) -> Self {
        Self::List(Arc::new(ListType { element, most: UNBOUNDED, kind: ListKind::Atomic }))
    }

    pub fn map(key: Self, value: Self) -> Self {
        Self::Map(Arc::new(MapType { key, value, most: UNBOUNDED }))
    }

    pub fn optional(value: Self) -> Self {
        Self::Optional(Arc::new(value))
    }

    /// An object with exactly these fields, named as in JSON.
    pub fn object<'n>(fields: impl IntoIterator<Item = (&'n str, Self)>) -> Self {
        let fields = fields
            .into_iter()
            .filter_map(|(name, value)| Some((crate::escape(name)?, Field { name: name.to_owned(), value })));
        Self::Object(Arc::new(ObjectType { fields: fields.collect() }))
    }

    /// The maximum number of characters, bytes or elements, or 1 for types without a size.
    pub fn most(&self) -> u64 {
        match self {
            Self::Dyn(most) | Self::String(most) | Self::Bytes(most) => *most,
            Self::List(list) => list.most,
            Self::Map(map) => map.most,
            Self::Optional(value) => value.most(),
            Self::Object(object) => object.fields.len() as u64,
            // Addresses in bytes.
            Self::Opaque("net.IP" | "net.CIDR") => 16,
            _ => 1,
        }
    }

    /// Subtracts the number of this type's parts from `budget`: `map(string, list(int))` has four. Stops with `None`
    /// when the budget is used up.
    pub(crate) fn charge_parts(&self, budget: &mut usize) -> Option<()> {
        *budget = budget.checked_sub(1)?;
        match self {
            Self::List(list) => list.element.charge_parts(budget),
            Self::Map(map) => map.key.charge_parts(budget).and_then(|()| map.value.charge_parts(budget)),
            Self::Optional(value) => value.charge_parts(budget),
            _ => Some(()),
        }
    }

    /// Whether the types are compatible, as far as can be determined statically.
    pub(crate) fn fits(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Dyn(_) | Self::Parameter(_), _) | (_, Self::Dyn(_) | Self::Parameter(_)) => true,
            (Self::List(a), Self::List(b)) => a.element.fits(&b.element),
            (Self::Map(a), Self::Map(b)) => a.key.fits(&b.key) && a.value.fits(&b.value),
            (Self::Optional(a), Self::Optional(b)) => a.fits(b),
            (Self::Opaque(a), Self::Opaque(b)) => a == b,
            (Self::Null, other) | (other, Self::Null) => matches!(
                other,
                Self::Null | Self::Object(_) | Self::Timestamp | Self::Duration | Self::Opaque(_) | Self::Optional(_)
            ),
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }

    /// The common type of two compatible types.
    pub(crate) fn join(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::String(a), Self::String(b)) => Self::String(*a.max(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Self::Bytes(*a.max(b)),
            (Self::List(a), Self::List(b)) => Self::List(Arc::new(ListType {
                element: join_within((&a.element, a.most), (&b.element, b.most)),
                most: a.most.max(b.most),
                kind: if a.kind == b.kind { a.kind.clone() } else { ListKind::Atomic },
            })),
            (Self::Map(a), Self::Map(b)) => Self::Map(Arc::new(MapType {
                key: join_within((&a.key, a.most), (&b.key, b.most)),
                value: join_within((&a.value, a.most), (&b.value, b.most)),
                most: a.most.max(b.most),
            })),
            (Self::Optional(a), Self::Optional(b)) => Self::optional(a.join(b)),
            (Self::Null, other) | (other, Self::Null) => other.clone(),
            _ if std::mem::discriminant(self) == std::mem::discriminant(other) && self.fits(other) => self.clone(),
            _ => Self::Dyn(self.most().max(other.most())),
        }
    }
}

/// The common element type of two lists or maps, each given with its size bound. An empty literal does not affect the
/// result.
fn join_within((a, most_a): (&Type, u64), (b, most_b): (&Type, u64)) -> Type {
    match (most_a, most_b) {
        (_, 0) => a.clone(),
        (0, _) => b.clone(),
        _ => a.join(b),
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dyn(_) => f.write_str("dyn"),
            Self::Null => f.write_str("null"),
            Self::Bool => f.write_str("bool"),
            Self::Int => f.write_str("int"),
            Self::Uint => f.write_str("uint"),
            Self::Double => f.write_str("double"),
            Self::String(_) => f.write_str("string"),
            Self::Bytes(_) => f.write_str("bytes"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::Duration => f.write_str("duration"),
            Self::List(list) => write!(f, "list({})", list.element),
            Self::Map(map) => write!(f, "map({}, {})", map.key, map.value),
            Self::Object(_) => f.write_str("object"),
            Self::Optional(value) => write!(f, "optional_type({value})"),
            Self::Type => f.write_str("type"),
            Self::Opaque(name) => f.write_str(name),
            Self::Parameter(n) => write!(f, "{}", char::from(b'A' + n)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_compatible_with_objects_but_not_numbers() {
        assert!(Type::Null.fits(&Type::object([])));
        assert!(!Type::Null.fits(&Type::Int));
    }

    #[test]
    fn join_takes_the_larger_bound() {
        assert_eq!(Type::String(3).join(&Type::String(9)).most(), 9);
        assert!(matches!(Type::Int.join(&Type::String(9)), Type::Dyn(9)));
    }

    #[test]
    fn join_with_empty_list_keeps_element_bounds() {
        let list = |element, most| Type::List(Arc::new(ListType { element, most, kind: ListKind::Atomic }));
        let (names, empty) = (list(Type::String(9), 3), list(Type::DYN, 0));
        for joined in [names.join(&empty), empty.join(&names)] {
            let Type::List(joined) = joined else { panic!("{joined}") };
            assert!(matches!(joined.element, Type::String(9)) && joined.most == 3);
        }
    }
}
