//! A lock that keeps threads from creating lab resources while the signal handler cleans up. See
//! [`crate::interrupt`].

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

static CLEANUP_LOCK: RwLock<()> = RwLock::new(());

/// Takes the lock in shared mode. Hold the guard while creating a resource that the cleanup must
/// remove. A thread must not take the lock twice, or it may deadlock.
pub(crate) fn block_cleanup() -> RwLockReadGuard<'static, ()> {
    CLEANUP_LOCK.read().unwrap_or_else(PoisonError::into_inner)
}

/// Takes the lock exclusively: waits for resource creation in progress to finish, and blocks any
/// further creation.
pub(crate) fn block_resource_creation() -> RwLockWriteGuard<'static, ()> {
    CLEANUP_LOCK.write().unwrap_or_else(PoisonError::into_inner)
}
