//! Coordinates a resize of the maps with the threads that have their own handles to them.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};

/// The number of times that maps have been replaced. A thread that sees another number than before
/// must open its maps again.
#[derive(Clone, Default)]
pub(super) struct MapGeneration(Arc<RwLock<u64>>);

impl MapGeneration {
    /// Returns the current generation. No map is replaced until the guard is dropped, so no write
    /// through a handle of that generation is lost.
    pub(super) fn prevent_replacement(&self) -> RwLockReadGuard<'_, u64> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no other thread uses the maps, and keeps them all out.
    pub(super) fn lock_for_replacement(&self) -> RwLockWriteGuard<'_, u64> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether another thread uses the maps at this moment.
    pub(super) fn is_in_use(&self) -> bool {
        matches!(self.0.try_write(), Err(TryLockError::WouldBlock))
    }
}
