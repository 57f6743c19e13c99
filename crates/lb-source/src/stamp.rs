//! Detects file changes from `stat` data, allowing for the limited resolution of timestamps.

use std::{
    fs::Metadata,
    os::unix::fs::MetadataExt,
    time::{Duration, SystemTime},
};

/// Time after a write during which a second write may get the same timestamps. The kernel takes
/// them from a clock with ticks of up to 10 ms.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(100);
/// Timestamp resolution assumed for file systems that store whole seconds, some in steps of two.
const COARSE_TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(3);

/// The `stat` data that identifies one version of a file. Symbolic links are followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileStat {
    device_and_inode: [u64; 2],
    len: u64,
    /// The mtime in seconds and nanoseconds. A writer can set it to any value.
    mtime: [i64; 2],
    /// The ctime in seconds and nanoseconds. Every change updates it, and a writer cannot set it.
    ctime: [i64; 2],
}

impl FileStat {
    pub(crate) fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            device_and_inode: [metadata.dev(), metadata.ino()],
            len: metadata.len(),
            mtime: [metadata.mtime(), metadata.mtime_nsec()],
            ctime: [metadata.ctime(), metadata.ctime_nsec()],
        }
    }

    /// Returns whether the file changed so recently that another write could leave its timestamps
    /// unchanged. A ctime in the future also counts as recent, because that clock cannot be
    /// trusted.
    pub(crate) fn changed_within_timestamp_resolution(&self, now: SystemTime) -> bool {
        let resolution = if self.ctime[1] == 0 {
            COARSE_TIMESTAMP_RESOLUTION
        } else {
            TIMESTAMP_RESOLUTION
        };
        self.time_since_last_change(now)
            .is_none_or(|age| age < resolution)
    }

    /// Returns whether the file has been unchanged for at least `duration`.
    pub(crate) fn is_unchanged_for(&self, duration: Duration) -> bool {
        self.time_since_last_change(SystemTime::now())
            .is_some_and(|age| age >= duration)
    }

    /// Returns whether both `stat` results have the same device and inode, which means that the
    /// file was not replaced.
    pub(crate) fn is_same_inode(&self, other: &Self) -> bool {
        self.device_and_inode == other.device_and_inode
    }

    /// Returns the time since the file last changed, or `None` if its ctime is in the future.
    fn time_since_last_change(&self, now: SystemTime) -> Option<Duration> {
        let [seconds, nanoseconds] = self.ctime;
        let since_epoch = Duration::new(
            u64::try_from(seconds).unwrap_or_default(),
            u32::try_from(nanoseconds).unwrap_or_default(),
        );
        let changed = SystemTime::UNIX_EPOCH.checked_add(since_epoch)?;
        now.duration_since(changed).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_change_counts_as_recent_until_the_file_system_timestamp_resolution_has_passed() {
        let stamp = |seconds, nanoseconds| FileStat {
            device_and_inode: [1, 2],
            len: 3,
            mtime: [0, 0],
            ctime: [seconds, nanoseconds],
        };
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        let fine = stamp(10, 500_000_000);
        let recent = [9_000, 10_499, 10_500, 10_599]
            .map(|ms| fine.changed_within_timestamp_resolution(at(ms)));
        assert_eq!(recent, [true; 4]);
        assert!(!fine.changed_within_timestamp_resolution(at(10_600)));
        assert!(
            stamp(10, 0).changed_within_timestamp_resolution(at(12_999)),
            "in whole seconds"
        );
        assert!(!stamp(10, 0).changed_within_timestamp_resolution(at(13_000)));
        assert!(
            stamp(i64::MAX, 0).changed_within_timestamp_resolution(at(0)),
            "ctime out of range"
        );
    }
}
