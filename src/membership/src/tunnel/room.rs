//! Who has the streams of one tunnel. Each lasts as long as its user wants, as those of `kubectl logs -f` do. So nobody has
//! more than three times of what is left after him, which is the rule for the API server's memory too; and the last ones
//! are for administrators, however many users there are.

use super::MAX_STREAMS;
use apiserver::User;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const ADMINISTRATORS: &str = "system:masters";
/// What nobody else gets.
const FOR_ADMINISTRATORS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Room {
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_user: HashMap<String, usize>,
}

impl Room {
    /// A stream's place, if there is one for this user.
    pub(super) fn place_for(self: &Arc<Self>, user: &User) -> Option<Place> {
        let mut taken = self.taken();
        let own = taken.by_user.get(&user.name).copied().unwrap_or(0) + 1;
        let left = MAX_STREAMS.checked_sub(taken.all + 1)?;
        if !user.in_group(ADMINISTRATORS) && own > left.saturating_sub(FOR_ADMINISTRATORS) * 3 {
            return None;
        }
        taken.all += 1;
        taken.by_user.insert(user.name.clone(), own);
        drop(taken);
        Some(Place { room: self.clone(), user: user.name.clone() })
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One stream's place, until it is dropped.
#[derive(Debug)]
pub(super) struct Place {
    room: Arc<Room>,
    user: String,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.room.taken();
        taken.all -= 1;
        if let Some(own) = taken.by_user.get_mut(&self.user) {
            *own -= 1;
            if *own == 0 {
                taken.by_user.remove(&self.user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_leaves_streams_to_others_and_all_of_them_some_to_administrators() {
        let room = Arc::new(Room::default());
        let all_of = |name: &str, group: &str| -> Vec<Place> {
            let user = User::new(name, [group]);
            std::iter::from_fn(|| room.place_for(&user)).collect()
        };
        let (jane, joe) = (all_of("jane", "shop"), all_of("joe", "blog"));
        assert_eq!((jane.len(), joe.len()), (720, 180));
        let others: Vec<Place> = (0..9).flat_map(|number| all_of(&format!("user-{number}"), "shop")).collect();
        let administrators = all_of("admin", ADMINISTRATORS);
        assert!(administrators.len() >= FOR_ADMINISTRATORS);
        assert_eq!(jane.len() + joe.len() + others.len() + administrators.len(), MAX_STREAMS);
        drop((jane, joe, others, administrators));
        assert_eq!(room.taken().all, 0);
        assert!(room.taken().by_user.is_empty());
    }
}
