//! Removes images, checking whether containers use them.

use super::Runtime;
use crate::block_in_place;
use crate::images::ImageError;

impl Runtime {
    /// Removes an image by name or ID. If containers use it, this fails unless `force` is set, and its layers stay
    /// until they are removed. Returns those containers as `namespace/pod (container)`.
    pub fn remove_image(&self, name_or_id: &str, force: bool) -> Result<Vec<String>, ImageError> {
        let to_delete = self.images().image_to_delete(name_or_id)?;
        let users = to_delete.map_or_else(Vec::new, |id| self.users(&id));
        if !users.is_empty() && !force {
            return Err(ImageError::InUse { image: name_or_id.to_owned(), users });
        }
        // Removing layers may delete many files.
        block_in_place::run(|| self.images().remove(name_or_id))?;
        Ok(users)
    }

    /// The containers that use an image, in any state.
    fn users(&self, image_id: &str) -> Vec<String> {
        let mut users = Vec::new();
        for pod in self.list_pods() {
            let of_image = pod.containers.iter().filter(|container| container.image_id == image_id);
            users.extend(of_image.map(|c| format!("{}/{} ({})", pod.spec.namespace, pod.spec.name, c.spec.name)));
        }
        users.sort();
        users.dedup();
        users
    }
}
