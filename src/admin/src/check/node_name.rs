//! Checks the node name.

use super::Finding;

const MAX_NAME_LENGTH: usize = 63;
const FIX: &str = "`hostnamectl set-hostname edge-1`, or --node-name edge-1";

pub(super) fn evaluate(name: &anyhow::Result<String>) -> Vec<Finding> {
    match name {
        Err(error) => vec![Finding::error(format!("{error:#}"), FIX)],
        Ok(name) if name == "localhost" || name.starts_with("localhost.") => {
            let message =
                format!("the node name {name} is not unique, and only one node with this name can join a cluster");
            vec![Finding::warning(message, FIX)]
        }
        // The name must fit in the `kubernetes.io/hostname` label, or the Node cannot be created.
        Ok(name) if name.len() > MAX_NAME_LENGTH => {
            let message = format!("node name {name:?} has {} characters; the maximum is {MAX_NAME_LENGTH}", name.len());
            vec![Finding::error(message, FIX)]
        }
        Ok(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn invalid_names_are_errors_and_localhost_is_a_warning() {
        let checked = |name: &str| host::machine_name::check_node_name(name).map(|()| name.to_owned());
        let level = |name: &str| evaluate(&checked(name)).first().map(|one| one.result);
        assert_eq!(level("edge-1.lab"), None);
        assert_eq!(level("my_box"), Some(Level::Error));
        assert_eq!(level(&format!("{}.lab", "a".repeat(59))), None);
        assert_eq!(level(&format!("{}.lab", "a".repeat(60))), Some(Level::Error));
        assert_eq!(level("localhost"), Some(Level::Warning));
        assert_eq!(level("localhost.localdomain"), Some(Level::Warning));
    }
}
