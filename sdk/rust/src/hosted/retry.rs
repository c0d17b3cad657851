//! A helper with which a hosted agent's code can retry an operation that fails.

use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// Calls `work` until it succeeds, passing the attempt number (starting at 1). The delay between
/// attempts starts at 100 ms and doubles up to 3 s.
///
/// # Errors
///
/// Returns the last error if all `attempts` fail. If `should_retry` returns false for an error,
/// that error is returned immediately.
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    attempts: u32,
    should_retry: impl Fn(&E) -> bool,
    mut work: impl FnMut(u32) -> F,
) -> Result<T, E> {
    let mut attempt = 1;
    let mut pause = FIRST_PAUSE;
    loop {
        match work(attempt).await {
            Err(error) if attempt < attempts && should_retry(&error) => {}
            result => return result,
        }
        tokio::time::sleep(pause).await;
        attempt += 1;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}

#[cfg(test)]
mod tests {
    use super::retry;

    #[tokio::test]
    async fn it_ends_with_a_success_the_last_try_or_an_error_that_stays() {
        let third = |attempt| async move { if attempt == 3 { Ok(()) } else { Err(attempt) } };
        assert_eq!(retry(5, |_| true, third).await, Ok(()));
        assert_eq!(retry(2, |_| true, third).await, Err(2));
        assert_eq!(retry(5, |_| false, third).await, Err(1));
    }
}
