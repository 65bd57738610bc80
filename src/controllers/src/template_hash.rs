//! Template hashes for object names: FNV-1a over the JSON, encoded without vowels or look-alike characters. The format
//! matches upstream's; the values do not.

use objects::names;
use objects::protobuf::JsonShape;
use serde::Serialize;
use serde_json::Value;

fn fnv32a(bytes: &[u8], start: u32) -> u32 {
    bytes.iter().fold(start, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(16_777_619))
}

/// The hash of `template`. Each `collision` count gives a different hash.
pub(crate) fn template_hash<T: Serialize>(template: &T, collision: Option<i32>) -> Result<String, serde_json::Error> {
    let mut hash = fnv32a(&serde_json::to_vec(template)?, 2_166_136_261);
    if let Some(collision) = collision {
        hash = fnv32a(&collision.to_le_bytes(), hash);
    }
    Ok(names::spell(hash.to_string().as_bytes()))
}

/// Whether two pod templates differ only in empty fields, such as `resources: {}`. A template can gain or lose them in
/// a rollback, because clients read it in upstream's JSON shape.
pub(crate) fn are_equivalent(one: &Value, other: &Value) -> bool {
    JsonShape::of("v1", "PodTemplateSpec").is_some_and(|shape| shape.is_equivalent(one, other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_templates_have_one_name_and_collisions_another() {
        let name = template_hash(&"template", None).unwrap();
        assert_eq!(name, template_hash(&"template", None).unwrap());
        assert_ne!(name, template_hash(&"other", None).unwrap());
        assert_ne!(name, template_hash(&"template", Some(1)).unwrap());
        assert_eq!(names::label_value(&name), names::Messages::new());
    }
}
