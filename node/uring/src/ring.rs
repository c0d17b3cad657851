//! The Linux implementation, in which each thread has its own io_uring instance (ring).

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, opcode, types};

const ENTRIES: u32 = 256;

thread_local! {
    /// This thread's ring, or `None` if the ring could not be opened or has failed.
    static RING: RefCell<Option<IoUring>> = RefCell::new(open().ok());
}

pub fn open() -> io::Result<IoUring> {
    // With these flags, completions need no locks and do not interrupt the thread. Kernels before
    // 6.1 reject the flags.
    IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_submit_all()
        .build(ENTRIES)
}

pub fn send_all(sends: &[(BorrowedFd<'_>, &[u8])]) -> Vec<io::Result<usize>> {
    let mut results = Vec::with_capacity(sends.len());
    RING.with_borrow_mut(|slot| {
        for part in sends.chunks(ENTRIES as usize) {
            // If a send does not complete, the ring may still contain entries that point to the
            // caller's buffers. Those entries must never be submitted. So take the ring out of the
            // thread-local slot, and put it back only if all sends completed. If they did not, the
            // ring is dropped.
            let Some(mut ring) = slot.take() else { return };
            if submit(&mut ring, part, &mut results) == part.len() {
                *slot = Some(ring);
            }
        }
    });
    results
}

/// Submits sends to an empty ring and appends their results. Returns the number of sends that the
/// kernel accepted, all of which have completed.
fn submit(
    ring: &mut IoUring,
    sends: &[(BorrowedFd<'_>, &[u8])],
    results: &mut Vec<io::Result<usize>>,
) -> usize {
    let first_index = results.len();
    results.resize_with(first_index + sends.len(), || Ok(0));
    let mut queued = 0;
    for (socket, bytes) in sends {
        // A buffer whose length does not fit into a `u32` results in a partial write.
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let send = opcode::Send::new(types::Fd(socket.as_raw_fd()), bytes.as_ptr(), length);
        let entry = send
            .flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
            .build()
            .user_data(queued as u64);

        #[allow(unsafe_code)]
        // SAFETY: The socket and its bytes are borrowed until this function returns. The function
        // returns only after every entry that the kernel accepted has completed, and the caller
        // closes the ring if it still contains any other entry.
        let pushed = unsafe { ring.submission().push(&entry) };
        if pushed.is_err() {
            break;
        }
        queued += 1;
    }

    let mut completed = 0;
    while completed < queued {
        let entered = ring.submit_and_wait(queued - completed);
        for completion in ring.completion() {
            let sent = usize::try_from(completion.result());
            results[first_index + completion.user_data() as usize] =
                sent.map_err(|_| io::Error::from_raw_os_error(-completion.result()));
            completed += 1;
        }

        let has_failed = entered.is_err_and(|error| error.kind() != io::ErrorKind::Interrupted);
        if has_failed && completed == queued - ring.submission().len() {
            break;
        }
    }

    // The kernel accepts entries in order, so the completed sends are the first ones.
    results.truncate(first_index + completed);
    completed
}
