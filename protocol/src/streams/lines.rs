//! Splits a body into lines as its bytes arrive, for chunks that are sent as JSON lines.
//!
//! A line ends with LF, CR LF or CR. Splitting there is safe, because a JSON string cannot contain
//! these characters unescaped. Blank lines are counted and skipped, so a sender can use them to
//! keep its request alive.

/// The error for a line that exceeds the maximum length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineTooLong;

#[derive(Debug, Default)]
pub struct LineSplitter {
    bytes: Vec<u8>,
    /// Where the current line begins.
    start: usize,
    /// How far the current line has been searched for its end, so that no byte is searched twice.
    searched_to: usize,
    /// The number of lines before the current one.
    lines_read: u64,
    /// Whether the last line ended with a CR, which an LF may still follow.
    is_after_carriage_return: bool,
}

impl LineSplitter {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Frees the lines that were already read once they take up most of the buffer. This bounds the
    /// buffer's size without copying after every line.
    fn compact(&mut self) {
        if self.start > self.unread_bytes() {
            self.bytes = self.bytes[self.start..].to_vec();
            self.searched_to -= self.start;
            self.start = 0;
        }
    }

    /// Marks the end of the input, whose last line does not need a line break.
    pub fn end(&mut self) {
        if self.unread_bytes() > 0 {
            self.push(b"\n");
        }
    }

    /// Returns the next complete line that is not blank, with its line number, starting at 1.
    ///
    /// # Errors
    /// Fails if the line has more than `bytes_max` bytes, whether or not it is complete.
    pub fn next(&mut self, bytes_max: usize) -> Result<Option<(u64, &[u8])>, LineTooLong> {
        loop {
            self.compact();
            if self.is_after_carriage_return
                && let Some(first) = self.bytes.get(self.start)
            {
                self.is_after_carriage_return = false;
                self.start += usize::from(*first == b'\n');
                self.searched_to = self.start;
            }

            let found = memchr::memchr2(b'\n', b'\r', &self.bytes[self.searched_to..]);
            let start = self.start;
            let end = found.map_or(self.bytes.len(), |at| self.searched_to + at);
            if end - start > bytes_max {
                return Err(LineTooLong);
            }
            if found.is_none() {
                self.searched_to = end;
                return Ok(None);
            }

            self.start = end + 1;
            self.searched_to = end + 1;
            self.is_after_carriage_return = self.bytes[end] == b'\r';
            self.lines_read += 1;
            if !self.bytes[start..end].trim_ascii().is_empty() {
                return Ok(Some((self.lines_read, &self.bytes[start..end])));
            }
        }
    }

    /// The number of the line that [`Self::next`] has not returned yet.
    #[must_use]
    pub fn next_line_number(&self) -> u64 {
        self.lines_read + 1
    }

    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.bytes.len() - self.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, part_bytes: usize, bytes_max: usize) -> Result<Vec<(u64, String)>, u64> {
        let mut lines = LineSplitter::default();
        let mut found = Vec::new();
        for part in text.as_bytes().chunks(part_bytes).map(Some).chain([None]) {
            match part {
                Some(part) => lines.push(part),
                None => lines.end(),
            }

            loop {
                match lines.next(bytes_max) {
                    Ok(Some((number, line))) => {
                        found.push((number, String::from_utf8(line.to_vec()).unwrap()))
                    }
                    Ok(None) => break,
                    Err(LineTooLong) => return Err(lines.next_line_number()),
                }
            }
        }

        Ok(found)
    }

    #[test]
    fn a_long_line_leaves_no_large_buffer_behind() {
        let mut lines = LineSplitter::default();
        lines.push(&[&[b' '; 100_000][..], b"\n{"].concat());
        assert_eq!(lines.next(100_000), Ok(None));
        assert_eq!((lines.unread_bytes(), lines.bytes.capacity()), (1, 1));
    }

    #[test]
    fn lines_and_their_numbers_do_not_depend_on_how_the_bytes_arrive() {
        let text = "one\r\n\r\n two \rthree\n \t\n\nfour";
        let expected = [(1, "one"), (3, " two "), (4, "three"), (7, "four")];
        for part_bytes in 1..=text.len() {
            assert_eq!(
                read(text, part_bytes, 5),
                Ok(expected.map(|(n, line)| (n, line.into())).into())
            );
            assert_eq!(read(text, part_bytes, 4), Err(3));
        }
    }
}
