//! Sends to many sockets with one system call, through io_uring.
//!
//! Only sends use io_uring, and they are non-blocking. If a socket's buffer is full, its send fails
//! at once, and the caller waits with epoll as usual. Every send has therefore completed when the
//! call returns. The kernel never touches a buffer or a file descriptor after that.

use std::io;
use std::os::fd::BorrowedFd;

#[cfg(target_os = "linux")]
mod ring;

/// Checks that this process may use io_uring.
///
/// # Errors
/// Fails if the kernel is older than Linux 6.1, or if a sysctl or seccomp filter forbids io_uring.
/// Docker's default seccomp filter forbids it.
pub fn probe() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return ring::open().map(drop);
    #[cfg(not(target_os = "linux"))]
    Err(io::ErrorKind::Unsupported.into())
}

/// Sends each buffer to its socket without blocking, and returns the result of each `send` in
/// order. If there are fewer results than buffers, the remaining buffers were not sent. That
/// happens if this thread has no ring or the kernel is short of memory.
#[must_use]
pub fn send_all(sends: &[(BorrowedFd<'_>, &[u8])]) -> Vec<io::Result<usize>> {
    #[cfg(target_os = "linux")]
    return ring::send_all(sends);
    #[cfg(not(target_os = "linux"))]
    Vec::with_capacity(sends.len())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn with_io_uring_each_socket_gets_its_own_bytes_and_its_own_result() {
        probe().expect("this test needs io_uring, which this kernel or container forbids");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let pair = |_| {
            (
                TcpStream::connect(listener.local_addr().unwrap()).unwrap(),
                listener.accept().unwrap().0,
            )
        };
        let mut pairs: Vec<(TcpStream, TcpStream)> = (0..300).map(pair).collect();
        let full = 7;
        let closed = 200;
        pairs[closed].0.shutdown(Shutdown::Write).unwrap();
        pairs[full].0.set_nonblocking(true).unwrap();

        // The buffers grow for a while after they first fill.
        while (0..)
            .take_while(|_| pairs[full].0.write(&[0; 65_536]).is_ok())
            .count()
            > 0
        {
            std::thread::sleep(std::time::Duration::from_millis(300));
        }

        let texts: Vec<String> = (0..pairs.len())
            .map(|number| format!("to {number}"))
            .collect();
        let sends: Vec<_> = pairs
            .iter()
            .zip(&texts)
            .map(|(pair, text)| (pair.0.as_fd(), text.as_bytes()))
            .collect();
        let results = send_all(&sends);
        assert_eq!(results.len(), pairs.len());

        for (number, result) in results.into_iter().enumerate() {
            if number == full || number == closed {
                let kind = if number == full {
                    io::ErrorKind::WouldBlock
                } else {
                    io::ErrorKind::BrokenPipe
                };
                assert_eq!(result.unwrap_err().kind(), kind);
                continue;
            }

            let mut read = vec![0; result.unwrap()];
            pairs[number].1.read_exact(&mut read).unwrap();
            assert_eq!(read, texts[number].as_bytes());
        }
    }
}
