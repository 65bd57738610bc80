//! Counts the pods, nodes and selectors that the scheduler visits. Tests use the count to check that work does not grow
//! with the cluster. Other builds count nothing.

/// Records that this many objects were visited.
#[cfg(not(test))]
pub(crate) fn add(_objects: usize) {}

#[cfg(test)]
thread_local! {
    static VISITED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Records that this many objects were visited.
#[cfg(test)]
pub(crate) fn add(objects: usize) {
    VISITED.set(VISITED.get() + objects);
}

/// The number of objects that `work` visits.
#[cfg(test)]
pub(crate) fn measure(work: impl FnOnce()) -> usize {
    VISITED.set(0);
    work();
    VISITED.get()
}
