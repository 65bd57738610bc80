//! The node's name, by which the cluster knows this machine.

use super::Finding;

const LONGEST: usize = 63;
const FIX: &str = "`hostnamectl set-hostname edge-1`, or --node-name edge-1";

pub(super) fn judge(name: &anyhow::Result<String>) -> Vec<Finding> {
    match name {
        Err(error) => vec![Finding::error(format!("{error:#}"), FIX)],
        Ok(name) if name == "localhost" || name.starts_with("localhost.") => {
            let message = format!("this machine is called {name}, as others are: only one of them can join a cluster");
            vec![Finding::warning(message, FIX)]
        }
        // Its label `kubernetes.io/hostname` holds no more, and without that there is no node.
        Ok(name) if name.len() > LONGEST => {
            let message = format!("node name {name:?} has {} characters: a node's may have {LONGEST}", name.len());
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
    fn names_that_no_node_can_have_are_errors_and_everybodys_is_a_warning() {
        let checked = |name: &str| host::machine_name::check_node_name(name).map(|()| name.to_owned());
        let level = |name: &str| judge(&checked(name)).first().map(|one| one.result);
        assert_eq!(level("edge-1.lab"), None);
        assert_eq!(level("my_box"), Some(Level::Error));
        assert_eq!(level(&format!("{}.lab", "a".repeat(59))), None);
        assert_eq!(level(&format!("{}.lab", "a".repeat(60))), Some(Level::Error));
        assert_eq!(level("localhost"), Some(Level::Warning));
        assert_eq!(level("localhost.localdomain"), Some(Level::Warning));
    }
}
