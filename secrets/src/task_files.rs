//! The size limit for a native task's files.

/// Maximum total size in bytes of a native task's secrets and configs. The node keeps them in
/// memory that is never swapped out.
pub const MAX_TASK_BYTES: u64 = 64 << 20;

/// A native task's files are too large.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the native task's {files} secrets and configs total {bytes} bytes, which exceeds the limit \
     of {MAX_TASK_BYTES} bytes; split the service, or use fewer or smaller secrets and configs"
)]
pub struct TaskFilesError {
    /// Number of secrets and configs.
    pub files: usize,
    /// Total size of the secrets and configs in bytes.
    pub bytes: u64,
}

/// Checks the total size of the secrets and configs that a native task refers to.
///
/// # Errors
/// Returns [`TaskFilesError`] if the total exceeds [`MAX_TASK_BYTES`].
pub fn check_task_files(sizes: impl IntoIterator<Item = usize>) -> Result<(), TaskFilesError> {
    let (files, bytes) = sizes.into_iter().fold((0, 0u64), |(files, bytes), size| {
        let size = u64::try_from(size).unwrap_or(u64::MAX);
        (files + 1, bytes.saturating_add(size))
    });
    if bytes > MAX_TASK_BYTES {
        Err(TaskFilesError { files, bytes })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_applies_to_all_files_together() {
        let half = usize::try_from(MAX_TASK_BYTES / 2).unwrap();
        let error = check_task_files([half, 1, half]).unwrap_err();
        assert_eq!((error.files, error.bytes), (3, MAX_TASK_BYTES + 1));
        let text = error.to_string();
        assert!(
            text.contains("67108864") && text.contains("67108865"),
            "{text}"
        );
        assert!(check_task_files([usize::MAX, usize::MAX]).is_err());
        check_task_files([half, half]).unwrap();
    }
}
