//! Shares a tunnel's streams fairly between users.
//!
//! Streams can be long-lived, as with `kubectl logs -f`. A user may therefore hold at most three times as many as
//! remain free, the same rule as for the API server's memory. The last streams are reserved for administrators.

use super::MAX_STREAMS;
use apiserver::User;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

const ADMINISTRATORS: &str = "system:masters";
const RESERVED_FOR_ADMINS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct StreamLimiter {
    taken: Mutex<StreamCounts>,
}

#[derive(Debug, Default)]
struct StreamCounts {
    all: usize,
    by_user: HashMap<String, usize>,
}

impl StreamLimiter {
    /// Returns a permit unless this user is at the limit.
    pub(super) fn try_acquire(self: &Arc<Self>, user: &User) -> Option<StreamPermit> {
        let mut taken = self.taken.lock();
        let own = taken.by_user.get(&user.name).copied().unwrap_or(0) + 1;
        let left = MAX_STREAMS.checked_sub(taken.all + 1)?;
        if !user.in_group(ADMINISTRATORS) && own > left.saturating_sub(RESERVED_FOR_ADMINS) * 3 {
            return None;
        }
        taken.all += 1;
        taken.by_user.insert(user.name.clone(), own);
        drop(taken);
        Some(StreamPermit { limiter: self.clone(), user: user.name.clone() })
    }
}

/// A permit for one stream, released on drop.
#[derive(Debug)]
pub(super) struct StreamPermit {
    limiter: Arc<StreamLimiter>,
    user: String,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut taken = self.limiter.taken.lock();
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
    fn limits_each_user_and_reserves_streams_for_admins() {
        let room = Arc::new(StreamLimiter::default());
        let all_of = |name: &str, group: &str| -> Vec<StreamPermit> {
            let user = User::new(name, [group]);
            std::iter::from_fn(|| room.try_acquire(&user)).collect()
        };
        let (jane, joe) = (all_of("jane", "shop"), all_of("joe", "blog"));
        assert_eq!((jane.len(), joe.len()), (720, 180));
        let others: Vec<StreamPermit> = (0..9).flat_map(|number| all_of(&format!("user-{number}"), "shop")).collect();
        let administrators = all_of("admin", ADMINISTRATORS);
        assert!(administrators.len() >= RESERVED_FOR_ADMINS);
        assert_eq!(jane.len() + joe.len() + others.len() + administrators.len(), MAX_STREAMS);
        drop((jane, joe, others, administrators));
        assert_eq!(room.taken.lock().all, 0);
        assert!(room.taken.lock().by_user.is_empty());
    }
}
