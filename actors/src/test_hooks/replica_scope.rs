//! Tells whether the current task belongs to a replica of a test cluster. Such a task must spawn local tasks, because
//! only those are paused and killed with the replica.

#[cfg(feature = "testing")]
tokio::task_local! {
    static IN_REPLICA: ();
}

/// Marks the future that polls all tasks of a replica.
#[cfg(feature = "testing")]
pub(crate) fn enter<F: Future>(tasks: F) -> impl Future<Output = F::Output> {
    IN_REPLICA.scope((), tasks)
}

#[cfg(feature = "testing")]
pub(crate) fn is_entered() -> bool {
    IN_REPLICA.try_with(|()| ()).is_ok()
}

#[cfg(not(feature = "testing"))]
pub(crate) fn is_entered() -> bool {
    false
}
