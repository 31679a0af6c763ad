//! Assertions that cost too much for a release. They are on wherever `debug_assert!` is.

pub const ARE_SLOW_ONES_ON: bool = cfg!(debug_assertions);

/// Like `assert!`, in all builds but releases.
#[macro_export]
macro_rules! slow_assert {
    ($($argument:tt)+) => {
        if $crate::assertions::ARE_SLOW_ONES_ON {
            assert!($($argument)+);
        }
    };
}

#[cfg(test)]
mod tests {
    #[test]
    fn they_fail_in_all_builds_but_releases() {
        let program = std::env::current_exe().unwrap();
        let is_release = program.parent().unwrap().ends_with("release/deps");
        let checked = std::panic::catch_unwind(|| slow_assert!(std::hint::black_box(false)));
        assert_eq!(checked.is_ok(), is_release);
    }
}
